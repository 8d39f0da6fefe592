/* Convolutions as matrix products with patches that are read in place. */

static void convolution_memory(Memory *memory, Layer *l)
{
    const Operation *op = &l->op, *in = &l->source->op;
    const int64_t pooled = op->kind == POOLED_CONVOLUTION, depth = in->channels;
    const int64_t down = op->window.down, across = op->window.across;
    Patches *p = &l->patches;
    p->wide = padded(in->width + 2 * op->padding.across, 2);
    p->image = padded((in->height + 2 * op->padding.down) * p->wide * depth, LINE);
    p->across = op->width << pooled, p->count = l->pixels << 2 * pooled;
    p->taps = depth * down * across, p->run = padded(across * depth, LANES);
    p->filters = padded(op->channels, LANES);
    p->lines = multiples(memory, larger(p->count, p->taps), p->filters);
    l->counting = multiples(memory, op->channels, 1);
    l->of_delta = multiples(memory, p->count, op->channels);
    TAKE(p->corners, p->count), TAKE(p->inside, p->taps), TAKE(p->in_runs, p->taps);
    TAKE(p->vectors, down * p->run / LANES);
    TAKE(p->by_tap, padded(op->channels, STRIP) * p->taps);
    TAKE(p->by_filter, op->channels * down * p->run);
    TAKE(p->inputs, IMAGES * p->image), TAKE(p->sums, p->count * p->filters);
    TAKE(l->scratch, larger(p->image, p->taps));
    TAKE(l->places, pooled * IMAGES * l->size);
    p->listed = pooled && (l->source->learns || p->taps > FEW_TAPS);
    if (p->listed) {
        TAKE(p->entries, IMAGES * l->size + op->width); /* entire rows are copied */
        TAKE(p->sorted, LANES * IMAGES * l->pixels);
        TAKE(p->found, IMAGES * op->channels);
        take_gradient(memory, l, op->channels * down, p->run, across * depth);
    } else
        take_gradient(memory, l, p->taps, p->filters, op->channels);
    if (pooled && !p->listed)
        order_by_lane(memory, l);
    winograd_memory(memory, l);
    if (!memory->base)
        return;
    if (pooled)
        find_rounding(l);
    for (int64_t n = 0; n < p->count; n++)
        p->corners[n] = depth * (n / p->across * op->stride.down * p->wide +
                                 n % p->across * op->stride.across);
    for (int64_t k = 0; k < p->taps; k++) {
        const int64_t row = k / across % down;
        const int64_t in_run = k % across * depth + k / across / down;
        p->inside[k] = row * p->wide * depth + in_run;
        p->in_runs[k] = row * p->run + in_run;
    }
    for (int64_t at = 0; at < down * p->run; at += LANES)
        p->vectors[at / LANES] = at / p->run * p->wide * depth + at % p->run;
}

/* Repack a step's weights into the layouts that the products read. */
APART void convolution_weights(Layer *l, const REAL *theta)
{
    const Patches *p = &l->patches;
    for (int64_t o = 0; o < l->op.channels; o++) {
        const REAL *filter = theta + l->op.weight + o * p->taps;
        REAL *column = p->by_tap + o / STRIP * STRIP * p->taps + o % STRIP;
        REAL *runs = p->by_filter + o * l->op.window.down * p->run;
        for (int64_t k = 0; k < p->taps; k++)
            column[k * STRIP] = runs[p->in_runs[k]] = filter[k];
    }
    if (!l->learns && p->tile_weights)
        winograd_weights(p);
}

/* Return the offset of input row y in the zero-padded image. */
INLINE int64_t framed(const Layer *l, int64_t y)
{
    const Pair rim = l->op.padding;
    return ((y + rim.down) * l->patches.wide + rim.across) * l->source->op.channels;
}

/* For every filter, take the first maximum of four sums. */
INLINE void pool_pixel(const REAL *restrict up, const REAL *restrict low, int64_t right,
                       int64_t count, int32_t corner, int32_t wide, REAL *restrict out,
                       int32_t *restrict places)
{
    for (int64_t o = 0; o < count; o++) {
        const REAL a = up[o], b = up[right + o], c = low[o], d = low[right + o];
        const REAL upper = b > a ? b : a, lower = d > c ? d : c;
        const int32_t above = b > a, below = wide + (d > c);
        out[o] = lower > upper ? lower : upper;
        places[o] = corner + (lower > upper ? below : above);
    }
}

/* Pool full vectors of filters and add the bias; no backward pass can follow. */
static void pool_only(const Layer *l, const REAL *bias, REAL *out)
{
    const Patches *p = &l->patches;
    const int64_t right = p->filters, down = p->across * right;
    for (int64_t y = 0; y < l->op.height; y++)
        for (int64_t x = 0; x < l->op.width; x++)
            for (int64_t o = 0; o < right; o += LANES, out += LANES) {
                const REAL *up = p->sums + 2 * (y * down + x * right) + o;
                vec top;
                for (int i = 0; i < LANES; i++) {
                    const REAL a = up[i], b = up[right + i];
                    const REAL c = up[down + i], d = up[down + right + i];
                    const REAL upper = b > a ? b : a, lower = d > c ? d : c;
                    top[i] = lower > upper ? lower : upper;
                }
                AT(out) = top + AT(bias + o);
            }
}

APART void convolution(Layer *l, const REAL *theta, int64_t b)
{
    const Operation *op = &l->op, *in = &l->source->op;
    const Patches *p = &l->patches;
    const int64_t row = in->width * in->channels, filters = op->channels;
    const int direct = op->kind == CONVOLUTION && filters == p->filters;
    REAL *image = p->inputs + b % IMAGES * p->image;
    REAL *sums = direct ? l->out[b] : p->sums;
    for (int64_t y = 0; y < in->height; y++)
        memcpy(image + framed(l, y), l->source->out[b] + y * row, row * sizeof(REAL));
    const Gathered patches = {image, p->corners, p->inside, p->count, p->taps};
    if (!l->learns && p->tile_weights)
        winograd(p, image, sums);
    else if (p->rounded)
        tiny_sums(p, image);
    else
        for (int64_t o = 0; o < filters; o += STRIP)
            mixes(patches, p->by_tap + o * p->taps, STRIP, smaller(STRIP, filters - o),
                  sums + o, p->lines, 0);
    if (!l->learns && op->kind == POOLED_CONVOLUTION && filters == p->filters &&
        op->bias >= 0) {
        pool_only(l, theta + op->bias, l->out[b]);
        return;
    }
    for (int64_t y = 0, n = 0; y < op->height; y++)
        for (int64_t x = 0; x < op->width; x++, n++) {
            REAL *out = l->out[b] + n * filters;
            if (op->kind == POOLED_CONVOLUTION) {
                const REAL *up = sums + 2 * (y * p->across + x) * p->filters;
                pool_pixel(up, up + p->across * p->filters, p->filters, filters,
                           2 * (y * p->wide + x), p->wide, out,
                           l->places + b % IMAGES * l->size + n * filters);
            } else if (!direct)
                memcpy(out, sums + n * p->filters, filters * sizeof(REAL));
            if (op->bias >= 0)
                add(out, theta + op->bias, filters);
        }
}

APART void convolution_back(Layer *l, int64_t b)
{
    const Operation *op = &l->op, *in = &l->source->op;
    const Patches *p = &l->patches;
    const Gathered deltas = {l->delta[b], l->of_delta, l->counting, p->count,
                             op->channels};
    const int64_t row = in->width * in->channels;
    memset(l->scratch, 0, p->image * sizeof(REAL));
    if (p->listed)
        spread(l, b);
    else
        for (int64_t i = 0; i < op->window.down; i++)
            mixes(deltas, p->by_filter + i * p->run, op->window.down * p->run, p->run,
                  l->scratch + i * p->wide * in->channels, p->corners, 1);
    for (int64_t y = 0; y < in->height; y++)
        add(l->source->delta[b] + y * row, l->scratch + framed(l, y), row);
}

/* Add the gradient of the images of one backward pass. */
APART void convolution_gradient(Layer *l, int64_t first, int64_t count, REAL *gradient)
{
    const Patches *p = &l->patches;
    const int64_t filters = l->op.channels;
    if (p->listed)
        collect(l, count, first % IMAGES, gradient == l->single ? 1 : LANES, gradient);
    else if (l->op.kind == POOLED_CONVOLUTION)
        collect_all(l, count, first, gradient);
    for (int64_t b = first; b < first + count; b++) {
        const REAL *image = p->inputs + b % IMAGES * p->image;
        for (int64_t n = 0; l->op.kind == CONVOLUTION && n < p->count; n += 2 * BLOCK) {
            const int64_t some = smaller(2 * BLOCK, p->count - n);
            mixes((Gathered){image, p->inside, p->corners + n, p->taps, some},
                  l->delta[b] + n * filters, filters, filters, gradient, p->lines, 1);
        }
        if (l->op.bias < 0)
            continue;
        for (int64_t o = 0; o < filters; o += LANES) {
            vec sum = {0};
            for (int64_t n = 0; n < l->pixels; n++)
                sum += AT(l->delta[b] + n * filters + o);
            AT(p->sums + o) = sum;
        }
        add(gradient + l->lines * l->wide, p->sums, filters);
    }
}

/* Update the weights; return their squared gradient norm. */
APART double convolution_step(Layer *l, const Motion *how)
{
    const Patches *p = &l->patches;
    const int64_t *places = p->listed ? p->in_runs : p->lines;
    const int64_t apart = p->listed ? l->op.window.down * p->run : 1;
    double square = 0;
    for (int64_t o = 0; o < l->op.channels; o++) {
        for (int64_t k = 0; k < p->taps; k++)
            l->scratch[k] = l->gradient[o * apart + places[k]];
        square += descend(how, l->op.weight + o * p->taps, l->scratch, p->taps);
    }
    return square;
}
