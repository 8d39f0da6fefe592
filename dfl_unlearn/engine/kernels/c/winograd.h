/* Winograd's algorithm for predictions of 3 x 3 convolutions with stride 1.

A 2 x 2 tile of outputs takes 16 products per channel and filter instead of 36. In one
dimension, inputs d and weights g give

    m0 = (d0 - d2) g0                  m1 = (d1 + d2) (g0 + g1 + g2) / 2
    m3 = (d1 - d3) g2                  m2 = (d2 - d1) (g0 - g1 + g2) / 2

and the outputs m0 + m1 + m2 and m1 - m2 - m3. This rounds differently from the direct
sums, so training does not use it. */

#define TILES MOST /* tiles transformed at a time */

static void winograd_memory(Memory *memory, Layer *l)
{
    const Operation *op = &l->op;
    const int64_t depth = l->source->op.channels;
    Patches *p = &l->patches;
    if (op->window.down != 3 || op->window.across != 3 || op->stride.down != 1 ||
        op->stride.across != 1 || p->across % 2 || p->count / p->across % 2 ||
        depth % LANES || op->channels % LANES)
        return;
    TAKE(p->tile_weights, 16 * depth * p->filters);
    TAKE(p->tile_inputs, 16 * depth * TILES);
    TAKE(p->tile_products, 16 * TILES * p->filters);
}

INLINE void expand_weights(vec *g, int apart)
{
    const vec ends = g[0] + g[2 * apart], middle = g[apart];
    g[3 * apart] = g[2 * apart];
    g[apart] = (ends + middle) / 2, g[2 * apart] = (ends - middle) / 2;
}

INLINE void combine_inputs(vec *d, int apart)
{
    const vec d1 = d[apart], d2 = d[2 * apart];
    d[0] -= d2, d[apart] = d1 + d2, d[2 * apart] = d2 - d1;
    d[3 * apart] = d1 - d[3 * apart];
}

INLINE void combine_products(vec *m, int apart)
{
    m[0] += m[apart] + m[2 * apart];
    m[apart] -= m[2 * apart] + m[3 * apart];
}

/* Transform the weights in `by_tap`. */
APART void winograd_weights(const Patches *p)
{
    const int64_t depth = p->taps / 9;
    for (int64_t c = 0; c < depth; c++)
        for (int64_t o = 0; o < p->filters; o += LANES) {
            const REAL *taps = p->by_tap + o / STRIP * STRIP * p->taps + o % STRIP;
            vec g[16];
            for (int k = 0; k < 9; k++)
                g[k / 3 * 4 + k % 3] = AT(taps + (9 * c + k) * STRIP);
            for (int i = 0; i < 3; i++)
                expand_weights(g + 4 * i, 1);
            for (int i = 0; i < 4; i++)
                expand_weights(g + i, 4);
            for (int k = 0; k < 16; k++)
                AT(p->tile_weights + (k * depth + c) * p->filters + o) = g[k];
        }
}

/* Sum over the channels at position k of all tiles, for the filters from o. */
INLINE void tile_products(const int vectors, const Patches *p, int64_t k, int64_t o)
{
    const int64_t depth = p->taps / 9, filters = p->filters;
    const REAL *g = p->tile_weights + k * depth * filters + o;
    const REAL *d = p->tile_inputs + k * TILES * LANES;
    REAL *m = p->tile_products + (16 * o + k * LANES) * TILES;
    vec sum[TILES][2];
    for (int t = 0; t < TILES; t++)
        sum[t][0] = sum[t][1] = (vec){0};
    for (int64_t c = 0; c < depth; c += LANES, d += 16 * TILES * LANES)
#pragma GCC unroll 1
        for (int i = 0; i < LANES; i++, g += filters)
            for (int t = 0; t < TILES; t++)
                for (int v = 0; v < vectors; v++)
                    sum[t][v] += d[t * LANES + i] * AT(g + v * LANES);
#pragma GCC unroll 6
    for (int t = 0; t < TILES; t++)
        for (int v = 0; v < vectors; v++)
            AT(m + (v * 16 * TILES + t) * LANES) = sum[t][v];
}

INLINE void read_tile(const REAL *from, int64_t row, int64_t depth, REAL *to)
{
    for (int64_t c = 0; c < depth; c += LANES, to += 16 * TILES * LANES) {
        vec d[16];
        for (int k = 0; k < 16; k++)
            d[k] = AT(from + k / 4 * row + k % 4 * depth + c);
        for (int i = 0; i < 4; i++)
            combine_inputs(d + 4 * i, 1);
        for (int i = 0; i < 4; i++)
            combine_inputs(d + i, 4);
        for (int k = 0; k < 16; k++)
            AT(to + k * TILES * LANES) = d[k];
    }
}

INLINE void write_tile(const REAL *from, int64_t row, int64_t filters, REAL *to)
{
    for (int64_t o = 0; o < filters; o += LANES, from += 16 * TILES * LANES) {
        vec m[16];
        for (int k = 0; k < 16; k++)
            m[k] = AT(from + k * TILES * LANES);
        for (int i = 0; i < 4; i++)
            combine_products(m + 4 * i, 1);
        for (int i = 0; i < 2; i++) {
            combine_products(m + i, 4);
            AT(to + i * filters + o) = m[i], AT(to + row + i * filters + o) = m[4 + i];
        }
    }
}

/* Write the convolution of a zero-padded image to `sums`, (count, filters). */
APART void winograd(const Patches *p, const REAL *image, REAL *sums)
{
    const int64_t depth = p->taps / 9, filters = p->filters, across = p->across / 2;
    for (int64_t first = 0; first < p->count / 4; first += TILES) {
        const int64_t count = smaller(TILES, p->count / 4 - first);
        int64_t pixels[TILES]; /* the top left output of each tile */
        for (int64_t t = 0, n = first; t < count; t++, n++) {
            pixels[t] = 2 * (n + n / across * across);
            read_tile(image + p->corners[pixels[t]], p->wide * depth, depth,
                      p->tile_inputs + t * LANES);
        }
        for (int64_t k = 0; k < 16; k++)
            for (int64_t o = 0; o < filters; o += STRIP)
                if (filters - o > LANES)
                    tile_products(2, p, k, o);
                else
                    tile_products(1, p, k, o);
        for (int64_t t = 0; t < count; t++)
            write_tile(p->tile_products + t * LANES, p->across * filters, filters,
                       sums + pixels[t] * filters);
    }
}
