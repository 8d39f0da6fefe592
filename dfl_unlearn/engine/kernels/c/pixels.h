/* Layers that pool, normalize or rearrange the activations of one sample. */

INLINE void keep_largest(const REAL *restrict in, REAL *restrict out,
                         int32_t *restrict places, int32_t at, int64_t count)
{
    for (int64_t c = 0; c < count; c++) {
        const int wins = (in[c] > out[c]) | (in[c] != in[c]);
        places[c] = wins ? at : places[c];
        out[c] = wins ? in[c] : out[c];
    }
}

INLINE void add_share(REAL *restrict to, const REAL *restrict from, REAL share,
                      int64_t count)
{
    for (int64_t i = 0; i < count; i++)
        to[i] += share * from[i];
}

/* Loop over output pixels: n indexes the channels, corner the start of the window */
#define WINDOWS                                                                        \
    for (int64_t y = 0, n = 0; y < op->height; y++)                                    \
        for (int64_t x = 0, corner = y * op->stride.down * row; x < op->width;         \
             x++, n += depth, corner += op->stride.across * depth)

APART void max_pool(Layer *l, int64_t b)
{
    const Operation *op = &l->op;
    const int64_t depth = op->channels, row = l->source->op.width * depth;
    int32_t *places = l->places + b % IMAGES * l->size;
    WINDOWS {
        for (int64_t c = n; c < n + depth; c++)
            l->out[b][c] = -INFINITY, places[c] = corner;
        for (int64_t i = 0; i < op->window.down; i++)
            for (int64_t j = 0; j < op->window.across; j++) {
                const int64_t at = corner + i * row + j * depth;
                keep_largest(l->source->out[b] + at, l->out[b] + n, places + n, at,
                             depth);
            }
    }
}

APART void max_pool_back(Layer *l, int64_t b)
{
    const int32_t *places = l->places + b % IMAGES * l->size;
    for (int64_t n = 0; n < l->size; n += l->op.channels)
        for (int64_t c = 0; c < l->op.channels; c++)
            l->source->delta[b][places[n + c] + c] += l->delta[b][n + c];
}

/* Add the window means to `small` or, in the backward pass, the deltas to `large`. */
APART void mean_pool(const Layer *l, REAL *large, REAL *small, int back)
{
    const Operation *op = &l->op;
    const int64_t depth = op->channels, row = l->source->op.width * depth;
    const REAL share = (REAL)1 / (op->window.down * op->window.across);
    WINDOWS {
        for (int64_t i = 0; i < op->window.down; i++)
            for (int64_t j = 0; j < op->window.across; j++) {
                REAL *one = large + corner + i * row + j * depth;
                add_share(back ? one : small + n, back ? small + n : one, share, depth);
            }
    }
}

/* Add the transpose of a matrix. */
APART void transpose(REAL *restrict to, const REAL *restrict from, int64_t rows,
                     int64_t columns)
{
    const int64_t whole = rows / LANES * LANES;
    for (int64_t i = 0; i < whole; i += LANES)
        for (int64_t j = 0; j < columns; j++) {
            vec column;
#pragma GCC unroll 16
            for (int k = 0; k < LANES; k++)
                column[k] = from[(i + k) * columns + j];
            OPAQUE(column);
            AT(to + j * rows + i) += column;
        }
    for (int64_t i = whole; i < rows; i++)
        for (int64_t j = 0; j < columns; j++)
            to[j * rows + i] += from[i * columns + j];
}

/* Add `narrow` to the first channels of `wide`; the reverse in the backward pass. */
static void widen(const Layer *l, REAL *narrow, REAL *wide, int back)
{
    const int64_t depth = l->source->op.channels;
    for (int64_t n = 0; n < l->pixels; n++, narrow += depth, wide += l->op.channels)
        add(back ? narrow : wide, back ? wide : narrow, depth);
}

/* ---- group normalization ----

`kept` holds the normalized inputs, followed by three values per channel. */

enum { INVERSE, WEIGHT, BIAS }; /* 1 / std; the weight and bias gradients */

INLINE REAL *of_channels(const Layer *l, int64_t b, int which)
{
    return l->kept[b] + l->size + which * l->op.channels;
}

/* Sum x, or x y, over the pixels, for each channel. */
APART void channel_sums(const Layer *l, const REAL *x, const REAL *y, REAL *sums)
{
    const int64_t depth = l->op.channels, row = l->op.width * depth;
    REAL *columns = l->scratch + 3 * depth;
    memset(columns, 0, row * sizeof(REAL));
    memset(sums, 0, depth * sizeof(REAL));
    for (int64_t at = 0; at < l->size; at += row)
        y ? add_products(columns, x + at, y + at, row) : add(columns, x + at, row);
    for (int64_t at = 0; at < row; at += depth)
        add(sums, columns + at, depth);
}

/* Replace each channel's sum by the mean over the elements of its group. */
APART void group_means(const Layer *l, REAL *sums)
{
    const int64_t members = l->op.channels / l->op.groups;
    for (int64_t g = 0; g < l->op.groups; g++, sums += members) {
        double sum = 0;
        for (int64_t c = 0; c < members; c++)
            sum += sums[c];
        for (int64_t c = 0; c < members; c++)
            sums[c] = sum / (members * l->pixels);
    }
}

/* Write a normalization layer's weights or biases, or `none` if it has none. */
APART void affine(const Layer *l, const REAL *theta, int64_t at, REAL none, REAL *out)
{
    for (int64_t c = 0; c < l->op.channels; c++)
        out[c] = at < 0 ? none : theta[at + c];
}

/* Loop over the elements i of a sample, with channel c */
#define NUMBERS                                                                        \
    for (int64_t n = 0; n < l->size; n += depth)                                       \
        _Pragma("GCC ivdep") for (int64_t c = 0, i = n; c < depth; c++, i++)

APART void norm(Layer *l, const REAL *theta, int64_t b)
{
    const int64_t depth = l->op.channels;
    const REAL *in = l->source->out[b];
    REAL *mean = l->scratch, *weight = mean + depth, *bias = weight + depth;
    REAL *x = l->kept[b], *out = l->out[b], *inverse = of_channels(l, b, INVERSE);
    affine(l, theta, l->op.weight, 1, weight), affine(l, theta, l->op.bias, 0, bias);
    channel_sums(l, in, 0, mean), group_means(l, mean);
    NUMBERS x[i] = in[i] - mean[c];
    channel_sums(l, x, x, inverse), group_means(l, inverse);
    for (int64_t c = 0; c < depth; c++)
        inverse[c] = 1 / sqrt(inverse[c] + (REAL)l->op.a);
    NUMBERS out[i] = (x[i] *= inverse[c]) * weight[c] + bias[c];
}

APART void norm_back(Layer *l, const REAL *theta, int64_t b)
{
    const int64_t depth = l->op.channels;
    const REAL *x = l->kept[b], *delta = l->delta[b];
    const REAL *inverse = of_channels(l, b, INVERSE);
    REAL *mean = l->scratch, *weight = mean + depth, *along = weight + depth;
    REAL *below = l->source->delta[b];
    affine(l, theta, l->op.weight, 1, weight);
    for (int64_t c = 0; c < depth; c++) {
        mean[c] = weight[c] * of_channels(l, b, BIAS)[c];
        along[c] = weight[c] * of_channels(l, b, WEIGHT)[c];
    }
    group_means(l, mean), group_means(l, along);
    NUMBERS below[i] += inverse[c] * (weight[c] * delta[i] - mean[c] - x[i] * along[c]);
}
