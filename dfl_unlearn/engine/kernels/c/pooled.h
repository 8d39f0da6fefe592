/* The backward pass of a convolution with 2 x 2 max-pooling.

Three of four deltas are 0, and after ReLU so are half of the rest, so the nonzero ones
are listed. Dense products are faster only in a first layer with small patches. */

#define FEW_TAPS 80

/* List an image's nonzero deltas for each filter, in pixel order. */
APART void list_deltas(Layer *l, int64_t b)
{
    const Patches *p = &l->patches;
    const int64_t filters = l->op.channels, width = l->op.width;
    for (int64_t o = 0; o < filters; o++) {
        const int64_t list = b % IMAGES * filters + o;
        Entry *const begin = p->entries + list * l->pixels, *end = begin;
        const REAL *delta = l->delta[b] + o;
        const int32_t *place = l->places + b % IMAGES * l->size + o;
        for (int64_t y = 0; y < l->op.height; y++) {
            const int32_t border = (2 * y + 1) * p->wide;
            Entry *lower = p->sorted;
            for (int64_t x = 0; x < width; x++, delta += filters, place += filters) {
                const Entry e = {*delta, *place};
                const int counts = e.delta != 0, above = counts & (e.pixel < border);
                *end = *lower = e; /* branchless: it would be unpredictable */
                end += above, lower += counts - above;
            }
            memcpy(end, p->sorted, width * sizeof(Entry));
            end += lower - p->sorted;
        }
        p->found[list] = end - begin;
    }
}

INLINE void spread_tile(const int vectors, const int rounds, const REAL *filter,
                        const Entry *entries, int64_t count, int64_t depth, REAL *image)
{
    vec weights[MOST];
    for (int v = 0; v < vectors; v++)
        weights[v] = AT(filter + v * LANES);
    while (count--) {
        const Entry e = entries[count];
        for (int v = 0; v < vectors; v++) {
            vec product = e.delta * weights[v];
            if (rounds)
                OPAQUE(product);
            AT(image + e.pixel * depth + v * LANES) += product;
        }
    }
}

/* Add each listed delta, times its filter, to its patch in `scratch`. */
APART void spread(Layer *l, int64_t b)
{
    const Patches *p = &l->patches;
    const int64_t depth = l->source->op.channels, vectors = p->run / LANES;
    const REAL *filter = p->by_filter;
    for (int64_t o = 0; o < l->op.channels; o++) {
        const int64_t list = b % IMAGES * l->op.channels + o, count = p->found[list];
        const Entry *entries = p->entries + list * l->pixels;
        for (int64_t i = 0; i < l->op.window.down; i++)
            for (int64_t v = 0, n; (n = tile_of(vectors - v)); v += n) {
                REAL *to = l->scratch + i * p->wide * depth + v * LANES;
#define FUSED(n) spread_tile(n, 0, filter, entries, count, depth, to)
#define UNFUSED(n) spread_tile(n, 1, filter, entries, count, depth, to)
                if (p->rounds_back)
                    BY_SIZE(n, UNFUSED)
                else
                    BY_SIZE(n, FUSED)
                filter += n * LANES;
            }
    }
}

/* Add some vectors of the listed patches, times their deltas. The `lists` partial sums
   are added in the order in which `total` adds lanes. */
INLINE void collect_tile(const int vectors, const REAL *images, const int64_t *offsets,
                         int64_t lists, Entry **begins, Entry **ends, REAL *gradient)
{
    vec all[MOST] = {{0}};
    for (int64_t q = 0; q < smaller(lists, QUARTER); q++) {
        vec part[MOST] = {{0}};
        for (int64_t list = q; list < lists; list += QUARTER) {
            vec sum[MOST] = {{0}};
            for (const Entry *e = begins[list]; e < ends[list]; e++)
                for (int v = 0; v < vectors; v++) {
                    sum[v] += e->delta * AT(images + offsets[v] + e->pixel);
                    if (vectors == 1)
                        OPAQUE(sum[0]);
                }
            for (int v = 0; v < vectors; v++)
                part[v] += sum[v];
        }
        for (int v = 0; v < vectors; v++)
            all[v] += part[v];
    }
    for (int v = 0; v < vectors; v++)
        AT(gradient + v * LANES) += all[v];
}

/* Add the weight gradient from the listed deltas, in the summation order of an inner
   product over pixels with `lanes` lanes (a power of 2). */
APART void collect(Layer *l, int64_t count, int64_t slot, int64_t lanes, REAL *gradient)
{
    const Patches *p = &l->patches;
    const int64_t vectors = l->op.window.down * p->run / LANES;
    const int64_t depth = l->source->op.channels;
    for (int64_t o = 0; o < l->op.channels; o++) {
        Entry *begins[LANES], *ends[LANES];
        for (int64_t lane = 0; lane < lanes; lane++)
            begins[lane] = ends[lane] = p->sorted + lane * IMAGES * l->pixels;
        for (int64_t b = slot; b < slot + count; b++) {
            const int64_t list = b * l->op.channels + o, image = b * p->image;
            const Entry *e = p->entries + list * l->pixels, *end = e + p->found[list];
            for (; e < end; e++)
                *ends[e->pixel & (lanes - 1)]++ =
                    (Entry){e->delta, image + e->pixel * depth};
        }
        for (int64_t v = 0, n; (n = tile_of(vectors - v)); v += n) {
            const int64_t *offsets = p->vectors + v;
#define SOME(n) collect_tile(n, p->inputs, offsets, lanes, begins, ends, gradient)
            BY_SIZE(n, SOME)
            gradient += n * LANES;
        }
    }
}

static void order_by_lane(Memory *memory, Layer *l)
{
    Patches *p = &l->patches;
    const int64_t pixels = 2 * l->op.height * p->wide;
    TAKE(p->ordered, IMAGES * p->count), TAKE(p->ranks, IMAGES * pixels);
    TAKE(p->zeros, IMAGES * p->count * p->filters);
    TAKE(p->partial, 2 * p->taps * p->filters);
    for (int64_t lane = 0, n = 0; memory->base && lane < LANES; lane++) {
        for (int64_t b = 0; b < IMAGES; b++)
            for (int64_t pixel = lane; pixel < pixels; pixel += LANES)
                if (pixel % p->wide < p->across) {
                    p->ranks[b * pixels + pixel] = n * p->filters;
                    p->ordered[n++] = b * p->image + pixel * l->source->op.channels;
                }
        p->before[lane + 1] = n / IMAGES;
    }
}

/* Like `collect`, with the same summation order, but using dense products. */
APART void collect_all(Layer *l, int64_t count, int64_t first, REAL *gradient)
{
    const Patches *p = &l->patches;
    const int64_t filters = l->op.channels, size = p->taps * p->filters;
    for (int64_t b = first; b < first + count; b++) {
        const int32_t *ranks = p->ranks + b % IMAGES * 2 * l->op.height * p->wide;
        const int32_t *places = l->places + b % IMAGES * l->size;
        for (int64_t n = 0; n < l->size; n += filters)
            for (int64_t o = 0; o < filters; o++)
                p->zeros[ranks[places[n + o]] + o] = l->delta[b][n + o];
    }
    REAL *all = memset(p->partial, 0, size * sizeof(REAL)), *part = all + size;
    for (int64_t q = 0; q < QUARTER; q++) {
        for (int64_t lane = q; lane < LANES; lane += QUARTER) {
            const int64_t each = p->before[lane + 1] - p->before[lane];
            const int64_t n = IMAGES * p->before[lane] + first % IMAGES * each;
            const Gathered patches = {p->inputs, p->inside, p->ordered + n, p->taps,
                                      count * each};
            REAL *deltas = p->zeros + n * p->filters;
            mixes(patches, deltas, p->filters, filters, part, p->lines, lane > q);
            memset(deltas, 0, count * each * p->filters * sizeof(REAL));
        }
        add(all, part, size);
    }
    add(gradient, all, size);
}
