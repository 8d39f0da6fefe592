/* One LSTM layer in one direction, forward and backward, for loops/recurrent.py.

A time step reads a sample's input, its previous hidden state and a constant 1, whose
weight is the bias. Gates are in torch's order: input, forget, cell, output. Sequences
have shape (steps, rows, ...). */

typedef struct {
    int64_t steps, rows, inputs, hidden;
    const REAL *of_input, *of_state, *bias; /* weights; the last may be NULL */
    char *memory;                           /* preserved for the backward pass */
} Lstm;

typedef struct {
    int64_t read, wide; /* elements read per sample; rounded up to full strips */
    int64_t apart;      /* row stride of the gates; not a power of 2 */
    int64_t held;       /* steps whose deltas are added to the gradient together */
    REAL *reads, *gates, *cells, *shown; /* of all steps; the last is the cells' tanh */
    REAL *strips;                        /* the weights, repacked for the products */
    REAL *deltas, *below;                /* of the gates; of a step's inputs */
    int64_t *counting, *of_reads, *of_gates;
} Unrolled;

static Unrolled unrolled(const Lstm *n, Memory *memory)
{
    const int64_t gates = 4 * n->hidden, all = n->steps * n->rows;
    Unrolled u = {.read = n->inputs + n->hidden + 1};
    u.held = larger(1, BLOCK / n->rows);
    u.wide = padded(u.read, STRIP), u.apart = padded(gates, STRIP) + LANES;
    memory->used = -(uintptr_t)memory->base % 64;
    TAKE(u.reads, all * u.wide), TAKE(u.gates, all * u.apart);
    TAKE(u.cells, (all + n->rows) * n->hidden), TAKE(u.shown, all * n->hidden);
    TAKE(u.strips, u.apart * u.wide);
    TAKE(u.deltas, u.held * n->rows * u.apart), TAKE(u.below, n->rows * u.wide);
    u.counting = multiples(memory, larger(gates, u.read), 1);
    u.of_reads = multiples(memory, larger(gates, n->rows), u.wide);
    u.of_gates = multiples(memory, u.held * n->rows, u.apart);
    return u;
}

/* Return the bytes of `memory`. */
int64_t lstm_room(const Lstm *n)
{
    Memory memory = {0};
    unrolled(n, &memory);
    return memory.used + 64;
}

/* Multiply by a matrix stored strip by strip, each with `a.wide` rows. */
static void by_strips(Gathered a, const REAL *strips, int64_t size, REAL *out,
                      const int64_t *places)
{
    for (int64_t at = 0; at < size; at += STRIP)
        mixes(a, strips + at * a.wide, STRIP, smaller(STRIP, size - at), out + at,
              places, 0);
}

INLINE void copy(REAL *to, const REAL *from, int64_t count)
{
    memcpy(to, from, count * sizeof(REAL));
}

APART void open_gates(int64_t hidden, REAL *restrict i, REAL *restrict f,
                      REAL *restrict g, REAL *restrict o, const REAL *restrict old,
                      REAL *restrict cell, REAL *restrict shown, REAL *restrict state)
{
    for (int64_t j = 0; j < hidden; j++) {
        i[j] = sigmoid(i[j]), f[j] = sigmoid(f[j]);
        g[j] = hyperbolic(g[j]), o[j] = sigmoid(o[j]);
        cell[j] = f[j] * old[j] + i[j] * g[j];
        shown[j] = hyperbolic(cell[j]);
        state[j] = o[j] * shown[j];
    }
}

/* From the initial `h` and `c`, write all hidden states and the last cell state. */
void lstm_forth(const Lstm *n, const REAL *x, const REAL *h, const REAL *c, REAL *y,
                REAL *last)
{
    const Unrolled u = unrolled(n, &(Memory){n->memory});
    const int64_t rows = n->rows, inputs = n->inputs, hidden = n->hidden;
    const int64_t gates = 4 * hidden, layer = rows * hidden;
    memset(u.strips, 0, padded(gates, STRIP) * u.read * sizeof(REAL));
    for (int64_t o = 0; o < gates; o++) {
        REAL *column = u.strips + o / STRIP * STRIP * u.read + o % STRIP;
        for (int64_t k = 0; k < inputs; k++, column += STRIP)
            *column = n->of_input[o * inputs + k];
        for (int64_t k = 0; k < hidden; k++, column += STRIP)
            *column = n->of_state[o * hidden + k];
        *column = n->bias ? n->bias[o] : 0;
    }
    copy(u.cells, c, layer);
    for (int64_t t = 0; t < n->steps; h = y + t++ * layer) {
        REAL *reads = u.reads + t * rows * u.wide, *z = u.gates + t * rows * u.apart;
        memset(reads, 0, rows * u.wide * sizeof(REAL));
        for (int64_t b = 0; b < rows; b++, x += inputs) {
            copy(reads + b * u.wide, x, inputs);
            copy(reads + b * u.wide + inputs, h + b * hidden, hidden);
            reads[b * u.wide + u.read - 1] = 1;
        }
        by_strips((Gathered){reads, u.of_reads, u.counting, rows, u.read}, u.strips,
                  gates, z, u.of_gates);
        for (int64_t at = t * layer; at < (t + 1) * layer; at += hidden, z += u.apart)
            open_gates(hidden, z, z + hidden, z + 2 * hidden, z + 3 * hidden,
                       u.cells + at, u.cells + at + layer, u.shown + at, y + at);
    }
    copy(last, u.cells + n->steps * layer, layer);
}

/* Write a sample's gate deltas, and propagate its cell deltas one step back. */
APART void gates_back(int64_t hidden, const REAL *restrict gates,
                      const REAL *restrict old, const REAL *restrict shown,
                      const REAL *restrict of_y, const REAL *restrict of_h,
                      REAL *restrict of_c, REAL *restrict of_i, REAL *restrict of_f,
                      REAL *restrict of_g, REAL *restrict of_o)
{
    for (int64_t j = 0; j < hidden; j++) {
        const REAL i = gates[j], f = gates[hidden + j], g = gates[2 * hidden + j];
        const REAL o = gates[3 * hidden + j], state = of_y[j] + of_h[j];
        const REAL cell = of_c[j] + state * o * (1 - shown[j] * shown[j]);
        of_i[j] = cell * g * i * (1 - i), of_f[j] = cell * old[j] * f * (1 - f);
        of_g[j] = cell * i * (1 - g * g), of_o[j] = state * shown[j] * o * (1 - o);
        of_c[j] = cell * f;
    }
}

/* From the deltas of `y` and of the last cell state (in `of_c`), write the gradients of
   all inputs of `lstm_forth`; `of_x` may be NULL. Weight gradients are in the order
   that a step reads, in rows of `lstm_wide` elements. */
void lstm_back(const Lstm *n, const REAL *of_y, REAL *of_x, REAL *of_h, REAL *of_c,
               REAL *of_weights)
{
    const Unrolled u = unrolled(n, &(Memory){n->memory});
    const int64_t rows = n->rows, hidden = n->hidden, gates = 4 * hidden;
    const int64_t inputs = of_x ? n->inputs : 0, size = inputs + hidden;
    memset(u.below, 0, u.wide * sizeof(REAL));
    for (int64_t o = 0; o < gates; o++) {
        copy(u.below, n->of_input + o * inputs, inputs);
        copy(u.below + inputs, n->of_state + o * hidden, hidden);
        for (int64_t at = 0; at < size; at += STRIP)
            copy(u.strips + at * gates + o * STRIP, u.below + at, STRIP);
    }
    memset(u.below, 0, rows * u.wide * sizeof(REAL));
    for (int64_t t = n->steps - 1; t >= 0; t--) {
        REAL *deltas = u.deltas + t % u.held * rows * u.apart;
        for (int64_t b = 0; b < rows; b++) {
            const int64_t row = t * rows + b, at = row * hidden;
            REAL *z = deltas + b * u.apart;
            gates_back(hidden, u.gates + row * u.apart, u.cells + at, u.shown + at,
                       of_y + at, u.below + b * u.wide + inputs, of_c + b * hidden, z,
                       z + hidden, z + 2 * hidden, z + 3 * hidden);
        }
        by_strips((Gathered){deltas, u.of_gates, u.counting, rows, gates}, u.strips,
                  size, u.below, u.of_reads);
        for (int64_t b = 0; of_x && b < rows; b++)
            copy(of_x + (t * rows + b) * inputs, u.below + b * u.wide, inputs);
        const int64_t count = smaller(u.held, n->steps - t) * rows;
        if (t % u.held == 0)
            mixes((Gathered){u.deltas, u.counting, u.of_gates, gates, count},
                  u.reads + t * rows * u.wide, u.wide, u.read, of_weights, u.of_reads,
                  t + u.held < n->steps);
    }
    for (int64_t b = 0; b < rows; b++)
        copy(of_h + b * hidden, u.below + b * u.wide + inputs, hidden);
}

int64_t lstm_wide(const Lstm *n) { return unrolled(n, &(Memory){0}).wide; }
