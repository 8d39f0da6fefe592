/* Scaled dot-product attention, forward and backward, for loops/attention.py.

Queries are processed a strip at a time, one per SIMD lane, so a softmax is a pass over
full vectors. The backward pass recomputes the strip's softmax; nothing is saved. */

/* Entry (b, h, i, j) is at[b row + h head + i down + j right]; `at` may be NULL. */
typedef struct {
    REAL *at;
    int64_t row, head, down, right;
} Heads;

typedef struct {
    int64_t rows, heads, queries, keys, width, causal;
    double scale;
    Heads q, k, v, mask, kept; /* `mask` adds to scores, `kept` multiplies weights */
    char *memory;
} Attention;

typedef struct {
    int64_t wide;                  /* a head's width, rounded up to full vectors */
    REAL *turned, *lying;          /* a strip, (width, STRIP) and (STRIP, wide) */
    REAL *soft, *kept, *deltas;    /* (keys, STRIP) */
    REAL *of_keys, *of_values;     /* (keys, wide) */
    int64_t *counting, *of_strips; /* offsets for `mixes` */
    int64_t *of_wide, *keys[2], *values[2]; /* the last two: {down, right} */
} Strips;

static Strips strips_of(const Attention *n, Memory *memory)
{
    Strips s = {.wide = padded(n->width, LANES)};
    memory->used = -(uintptr_t)memory->base % 64;
    TAKE(s.turned, n->width * STRIP), TAKE(s.lying, STRIP * s.wide);
    TAKE(s.soft, n->keys * STRIP), TAKE(s.kept, n->keys * STRIP);
    TAKE(s.deltas, n->keys * STRIP);
    TAKE(s.of_keys, n->keys * s.wide), TAKE(s.of_values, n->keys * s.wide);
    s.counting = multiples(memory, STRIP, 1);
    s.of_strips = multiples(memory, larger(n->keys, n->width), STRIP);
    s.of_wide = multiples(memory, n->keys, s.wide);
    s.keys[0] = multiples(memory, n->keys, n->k.down);
    s.keys[1] = multiples(memory, n->width, n->k.right);
    s.values[0] = multiples(memory, n->keys, n->v.down);
    s.values[1] = multiples(memory, n->width, n->v.right);
    return s;
}

/* Return the required bytes of `memory`, which must be zeroed. */
int64_t attention_room(const Attention *n)
{
    Memory memory = {0};
    strips_of(n, &memory);
    return memory.used + 64;
}

/* A strip of queries of one head and sample, and the number of keys they attend to */
typedef struct {
    int64_t row, head, first, count, seen;
} Strip;

static Strip strip_at(const Attention *n, int64_t head, int64_t first)
{
    const int64_t count = smaller(STRIP, n->queries - first);
    const int64_t seen = n->causal ? smaller(n->keys, first + count) : n->keys;
    return (Strip){head / n->heads, head % n->heads, first, count, seen};
}

INLINE REAL *line_of(const Heads *x, Strip t, int64_t i)
{
    return x->at + t.row * x->row + t.head * x->head + i * x->down;
}

/* to[j][i] = factor x[i][j] for the strip's queries i, and 0 beyond them */
APART void turn_in(REAL *restrict to, const Heads *x, Strip t, int64_t size,
                   REAL factor)
{
    if (t.count < STRIP)
        memset(to, 0, size * STRIP * sizeof(REAL));
    for (int64_t i = 0; i < t.count; i++) {
        const REAL *from = line_of(x, t, t.first + i);
        for (int64_t j = 0; j < size; j++)
            to[j * STRIP + i] = factor * from[j * x->right];
    }
}

APART void turn_out(const Heads *x, Strip t, const REAL *restrict from, int64_t size,
                    REAL factor)
{
    for (int64_t i = 0; i < t.count; i++) {
        REAL *to = line_of(x, t, t.first + i);
        for (int64_t j = 0; j < size; j++)
            to[j * x->right] = factor * from[j * STRIP + i];
    }
}

/* Write every key's or value's inner products with `turned`, (seen, STRIP). */
static void across(const Attention *n, const Strips *s, Strip t, const Heads *x,
                   int64_t *const *steps, REAL *out)
{
    mixes((Gathered){line_of(x, t, 0), steps[0], steps[1], t.seen, n->width}, s->turned,
          STRIP, STRIP, out, s->of_strips, 0);
}

/* Write the sums of keys or values by `weights`, (seen, STRIP), to `turned`. */
static void along(const Attention *n, const Strips *s, Strip t, const Heads *x,
                  int64_t *const *steps, const REAL *weights)
{
    mixes((Gathered){line_of(x, t, 0), steps[1], steps[0], n->width, t.seen}, weights,
          STRIP, STRIP, s->turned, s->of_strips, 0);
}

/* Add weights, (seen, STRIP), times the strip's rows of x to one row per key. */
static void spread_to_keys(const Attention *n, const Strips *s, Strip t,
                           const REAL *weights, const Heads *x, REAL *out)
{
    for (int64_t i = 0; i < t.count; i++) {
        const REAL *from = line_of(x, t, t.first + i);
        for (int64_t j = 0; j < n->width; j++)
            s->lying[i * s->wide + j] = from[j * x->right];
    }
    mixes((Gathered){weights, s->of_strips, s->counting, t.seen, t.count}, s->lying,
          s->wide, n->width, out, s->of_wide, 1);
}

/* A query whose keys are all masked gets zeros, as in torch. */
APART void softmax_down(REAL *restrict z, int64_t keys)
{
    REAL top[STRIP], sum[STRIP];
    for (int i = 0; i < STRIP; i++)
        top[i] = -INFINITY, sum[i] = 0;
    for (int64_t j = 0; j < keys; j++)
#pragma GCC unroll 1
        for (int i = 0; i < STRIP; i++)
            top[i] = z[j * STRIP + i] > top[i] ? z[j * STRIP + i] : top[i];
    for (int i = 0; i < STRIP; i++)
        top[i] = top[i] == -INFINITY ? 0 : top[i];
    for (int64_t j = 0; j < keys; j++)
#pragma GCC unroll 1
        for (int i = 0; i < STRIP; i++)
            sum[i] += z[j * STRIP + i] = decayed(z[j * STRIP + i] - top[i], 0);
    for (int i = 0; i < STRIP; i++)
        sum[i] = sum[i] == 0 ? 0 : 1 / sum[i];
    for (int64_t j = 0; j < keys * STRIP; j += STRIP)
        AT(z + j) *= AT(sum), AT(z + j + LANES) *= AT(sum + LANES);
}

APART void multiply(REAL *restrict to, const REAL *restrict by, int64_t count)
{
    for (int64_t i = 0; i < count; i++)
        to[i] *= by[i];
}

/* Write the strip's `soft`, and with dropout its `kept`. */
static void attend(const Attention *n, const Strips *s, Strip t)
{
    turn_in(s->turned, &n->q, t, n->width, n->scale);
    across(n, s, t, &n->k, s->keys, s->soft);
    if (n->mask.at) {
        turn_in(s->kept, &n->mask, t, t.seen, 1);
        add(s->soft, s->kept, t.seen * STRIP);
    }
    for (int64_t j = t.first + 1; n->causal && j < t.seen; j++)
        for (int64_t i = 0; i < j - t.first; i++)
            s->soft[j * STRIP + i] = -INFINITY;
    softmax_down(s->soft, t.seen);
    if (n->kept.at)
        turn_in(s->kept, &n->kept, t, t.seen, 1);
}

void attention_forth(const Attention *n, const Heads *out)
{
    const Strips s = strips_of(n, &(Memory){n->memory});
    for (int64_t head = 0; head < n->rows * n->heads; head++)
        for (int64_t first = 0; first < n->queries; first += STRIP) {
            const Strip t = strip_at(n, head, first);
            attend(n, &s, t);
            if (n->kept.at)
                multiply(s.soft, s.kept, t.seen * STRIP);
            along(n, &s, t, &n->v, s.values, s.soft);
            turn_out(out, t, s.turned, n->width, 1);
        }
}

/* Convert the deltas of a softmax's output to those of its scores. */
APART void softmax_up(REAL *restrict deltas, const REAL *restrict soft, int64_t keys)
{
    for (int64_t at = 0; at < STRIP; at += LANES) {
        vec sum = {0};
        for (int64_t j = at; j < keys * STRIP; j += STRIP)
            sum += AT(soft + j) * AT(deltas + j);
        for (int64_t j = at; j < keys * STRIP; j += STRIP)
            AT(deltas + j) = AT(soft + j) * (AT(deltas + j) - sum);
    }
}

/* Write a head's deltas of keys or values, and reset the sums for the next head. */
APART void hand_over(const Attention *n, const Heads *x, Strip t, REAL *restrict sums,
                     int64_t wide, REAL factor)
{
    for (int64_t i = 0; i < n->keys; i++) {
        REAL *to = line_of(x, t, i);
        for (int64_t j = 0; j < n->width; j++)
            to[j * x->right] = factor * sums[i * wide + j];
    }
    memset(sums, 0, n->keys * wide * sizeof(REAL));
}

void attention_back(const Attention *n, const Heads *of_out, const Heads *of_q,
                    const Heads *of_k, const Heads *of_v)
{
    const Strips s = strips_of(n, &(Memory){n->memory});
    for (int64_t head = 0; head < n->rows * n->heads; head++) {
        for (int64_t first = 0; first < n->queries; first += STRIP) {
            const Strip t = strip_at(n, head, first);
            attend(n, &s, t);
            turn_in(s.turned, of_out, t, n->width, 1);
            across(n, &s, t, &n->v, s.values, s.deltas);
            if (n->kept.at) {
                multiply(s.deltas, s.kept, t.seen * STRIP);
                multiply(s.kept, s.soft, t.seen * STRIP);
            }
            spread_to_keys(n, &s, t, n->kept.at ? s.kept : s.soft, of_out, s.of_values);
            softmax_up(s.deltas, s.soft, t.seen);
            spread_to_keys(n, &s, t, s.deltas, &n->q, s.of_keys);
            along(n, &s, t, &n->k, s.keys, s.deltas);
            turn_out(of_q, t, s.turned, n->width, n->scale);
        }
        hand_over(n, of_k, strip_at(n, head, 0), s.of_keys, s.wide, n->scale);
        hand_over(n, of_v, strip_at(n, head, 0), s.of_values, s.wide, 1);
    }
}
