/* A linear layer over many rows, such as all tokens of a batch, for loops/tokens.py.

Output rows must be a multiple of the vector width, and so must input rows if their
gradient is needed. */

typedef struct {
    int64_t rows, inputs, outputs;
    const REAL *x, *weight;
    char *memory;
} Tokens;

typedef struct {
    REAL *strips; /* the weights, repacked for `by_strips` */
    REAL *turned; /* their gradient, (inputs, outputs) */
    int64_t *counting, *of_inputs, *of_outputs;
} Packed;

static Packed packed(const Tokens *n, Memory *memory)
{
    Packed p;
    memory->used = -(uintptr_t)memory->base % 64;
    TAKE(p.strips, padded(n->inputs, STRIP) * padded(n->outputs, STRIP));
    TAKE(p.turned, n->inputs * n->outputs);
    p.counting = multiples(memory, larger(n->inputs, n->outputs), 1);
    p.of_inputs = multiples(memory, BLOCK, n->inputs);
    p.of_outputs = multiples(memory, larger(BLOCK, n->inputs), n->outputs);
    return p;
}

/* Return the bytes of `memory`. */
int64_t tokens_room(const Tokens *n)
{
    Memory memory = {0};
    packed(n, &memory);
    return memory.used + 64;
}

/* `bias` may be NULL. */
void tokens_forth(const Tokens *n, const REAL *bias, REAL *y)
{
    const Packed p = packed(n, &(Memory){n->memory});
    const int64_t inputs = n->inputs, outputs = n->outputs;
    for (int64_t o = 0; o < outputs; o++)
        for (int64_t k = 0; k < inputs; k++)
            p.strips[(o / STRIP * inputs + k) * STRIP + o % STRIP] =
                n->weight[o * inputs + k];
    for (int64_t first = 0; first < n->rows; first += BLOCK) {
        const int64_t count = smaller(BLOCK, n->rows - first);
        const REAL *x = n->x + first * inputs;
        by_strips((Gathered){x, p.of_inputs, p.counting, count, inputs}, p.strips,
                  outputs, y + first * outputs, p.of_outputs);
        for (int64_t i = first; bias && i < first + count; i++)
            for (int64_t o = 0; o < outputs; o += LANES)
                AT(y + i * outputs + o) += AT(bias + o);
    }
}

/* `of_x` may be NULL. */
void tokens_back(const Tokens *n, const REAL *of_y, REAL *of_x, REAL *of_weight,
                 REAL *of_bias)
{
    const Packed p = packed(n, &(Memory){n->memory});
    const int64_t inputs = n->inputs, outputs = n->outputs;
    for (int64_t o = 0; of_x && o < outputs; o++)
        for (int64_t k = 0; k < inputs; k += LANES)
            AT(p.strips + (k / STRIP * outputs + o) * STRIP + k % STRIP) =
                AT(n->weight + o * inputs + k);
    memset(of_bias, 0, outputs * sizeof(REAL));
    for (int64_t first = 0; first < n->rows; first += BLOCK) {
        const int64_t count = smaller(BLOCK, n->rows - first);
        const REAL *deltas = of_y + first * outputs;
        if (of_x)
            by_strips((Gathered){deltas, p.of_outputs, p.counting, count, outputs},
                      p.strips, inputs, of_x + first * inputs, p.of_inputs);
        mixes((Gathered){n->x + first * inputs, p.counting, p.of_inputs, inputs, count},
              deltas, outputs, outputs, p.turned, p.of_outputs, first > 0);
        for (int64_t o = 0; o < outputs; o += LANES) {
            vec sum = {0};
            for (int64_t i = 0; i < count; i++)
                sum += AT(deltas + i * outputs + o);
            AT(of_bias + o) += sum;
        }
    }
    for (int64_t at = 0; at < outputs; at += LANES)
        for (int64_t k = 0; k < inputs; k++)
            for (int64_t o = at; o < at + LANES; o++)
                of_weight[o * inputs + k] = p.turned[k * outputs + o];
}
