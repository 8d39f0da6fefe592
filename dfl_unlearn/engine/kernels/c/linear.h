/* Linear layers. SGD updates weights while their gradient is in registers. */

#define BAND 8 /* input vectors multiplied by the nonzero deltas at a time */

/* Bytes that have not been prefetched yet */
typedef struct {
    const char *at, *end;
} Span;

/* The data needed next, prefetched incrementally between sums. */
typedef struct {
    const char *rows[BLOCK];
    int64_t count, bytes, row, at;
    Span theta, velocity; /* of the next peer; of this one */
} Coming;

INLINE void fetch_from(Span *span, int lines)
{
    for (int i = 0; i < lines && span->at < span->end; i++, span->at += 64)
        __builtin_prefetch(span->at, 0, 1);
}

INLINE void fetch(Coming *next, int64_t lines)
{
    if (next->velocity.at < next->velocity.end)
        fetch_from(&next->velocity, 8);
    else
        fetch_from(&next->theta, next->velocity.end ? 8 : 2);
    for (; lines > 0 && next->row < next->count; next->row += !next->at) {
        const int64_t end = smaller(next->at + 64 * lines, next->bytes);
        for (int64_t at = next->at; at < end; at += 64, lines--)
            __builtin_prefetch(next->rows[next->row] + at, 0, 2);
        next->at = end < next->bytes ? end : 0;
    }
}

static void linear_memory(Memory *memory, Layer *l, REAL *theta)
{
    const int64_t inputs = l->source->size, wide = padded(inputs, STRIP);
    take_gradient(memory, l, l->size, wide, inputs);
    TAKE(l->scratch, BLOCK * larger(l->source->learns * wide, BAND * LANES));
    TAKE(l->active, l->size);
    if (l->source->op.kind == INPUT) /* images often have a black background */
        TAKE(l->nonzero, BLOCK / DEEP * (inputs / LANES + 1));
    l->counting = multiples(memory, l->size, 1);
    l->of_delta = multiples(memory, BLOCK, l->size);
    l->of_scratch = multiples(memory, BLOCK, wide);
    TAKE(l->weights, l->size);
    for (int64_t o = 0; theta && o < l->size; o++)
        l->weights[o] = theta + l->op.weight + o * inputs;
}

static void linear(Layer *l, const REAL *theta, int64_t first, int64_t count)
{
    dots(count, l->size, l->source->out + first, theta + l->op.weight, l->used,
         l->out + first, l->nonzero);
    for (int64_t b = first; l->op.bias >= 0 && b < first + count; b++)
        add(l->out[b], theta + l->op.bias, l->size);
}

static void linear_back(Layer *l, int64_t first, int64_t count)
{
    const Gathered deltas = {l->delta[first], l->of_delta, l->counting, count, l->size};
    if (l->used < STRIP) {
        memset(l->scratch, 0, count * l->wide * sizeof(REAL));
        mixes_narrow(count, l->size, deltas.at, l->size, 1, l->weights, l->used,
                     l->scratch, l->wide);
    } else
        mixes(deltas, l->weights[0], l->used, l->used, l->scratch, l->of_scratch, 0);
    for (int64_t b = 0; b < count; b++)
        add(l->source->delta[first + b], l->scratch + b * l->wide, l->used);
}

static double wide_square(const REAL *x, int64_t count, double square)
{
    for (int64_t i = 0; i < count; i++)
        square += (double)x[i] * x[i];
    return square;
}

/* Return the squared norm of one sample's gradient, which is an outer product. */
static double linear_square(const Layer *l, int64_t b)
{
    REAL inputs, outputs;
    dots(1, 1, l->source->out + b, l->source->out[b], l->used, (REAL *[]){&inputs}, 0);
    dots(1, 1, l->delta + b, l->delta[b], l->size, (REAL *[]){&outputs}, 0);
    if (isfinite(inputs) && isfinite(outputs))
        return (inputs + (l->op.bias >= 0)) * (double)outputs;
    return wide_square(l->source->out[b], l->used, l->op.bias >= 0) *
           wide_square(l->delta[b], l->size, 0);
}

/* Sum a tile of the gradient over a block whose strip of inputs is in `scratch`. Store
   it or, given `how`, apply the update and add to `squares`. */
INLINE void gradient_tile(const int rows, const Layer *l, int64_t o, int64_t at,
                          int64_t count, int begun, const Motion *how, vec *squares)
{
    const int64_t wide = l->wide, used = l->used;
    REAL *gradient = l->gradient + o * wide + at, *theta = l->weights[o] + at;
    const REAL *delta = l->delta[0] + o, *x = l->scratch;
    vec sum[MOST][2];
#pragma GCC unroll 6
    for (int i = 0; i < rows; i++) {
        __builtin_prefetch(how ? theta + i * used : gradient + i * wide, 1);
        for (int v = 0; v < 2; v++)
            if (begun)
                sum[i][v] = AT(gradient + i * wide + v * LANES);
            else
                sum[i][v] = (vec){0};
    }
    for (int64_t k = 0; k < count; k++, x += STRIP, delta += l->size)
        for (int i = 0; i < rows; i++)
            for (int v = 0; v < 2; v++)
                sum[i][v] += delta[i] * AT(x + v * LANES);
    if (!how) {
        for (int i = 0; i < rows; i++)
            for (int v = 0; v < 2; v++)
                AT(gradient + i * wide + v * LANES) = sum[i][v];
        return;
    }
    const REAL step = how->step, decay = how->decay;
    vec square = {0};
#pragma GCC unroll 6
    for (int i = 0; i < rows; i++) {
        for (int v = 0; v < 2; v++) {
            REAL *to = theta + i * used + v * LANES;
            AT(to) = AT(to) * (1 - step * decay) - step * sum[i][v];
        }
        square += sum[i][0] * sum[i][0] + sum[i][1] * sum[i][1];
    }
    *squares += square;
}

APART REAL gradient_strip(Layer *l, int64_t at, int64_t count, int begun,
                          const Motion *how, Coming *next, int64_t lines)
{
    Rows inputs = l->source->out;
    REAL *strip = l->scratch;
    const int64_t left = l->used - at;
    for (int64_t k = 0; k < count; k++, strip += STRIP)
        if (left >= STRIP) {
            const REAL *from = inputs[k] + at;
            AT(strip) = AT(from), AT(strip + LANES) = AT(from + LANES);
        } else /* do not read past the end of the store */
            memcpy(strip, inputs[k] + at, left * sizeof(REAL));
    vec squares = {0};
    for (int64_t o = 0, n; (n = tile_of(l->size - o)); o += n) {
        fetch(next, lines);
#define GRADIENT(n) gradient_tile(n, l, o, at, count, begun, how, &squares)
        BY_SIZE(n, GRADIENT)
    }
    return total(squares);
}

/* Mark a block's nonzero deltas, or return 0 if they exceed `percent` of all. */
APART int mark_active(Layer *l, int64_t count, int percent)
{
    int64_t all = 0;
    for (int64_t i = 0; i < count * l->size; i++)
        all += l->delta[0][i] != 0;
    if (100 * all > percent * count * l->size)
        return 0;
    const int64_t size = l->size;
    uint64_t *active = memset(l->active, 0, size * sizeof *active);
    for (int64_t b = 0; b < count; b++)
        for (int64_t o = 0; o < size; o++)
            active[o] |= (uint64_t)(l->delta[b][o] != 0) << b;
    return 1;
}

/* Like `gradient_strip`, but for a band of inputs. It skips zero inputs and the zero
   deltas that ReLU leaves, and its update may have momentum. */
APART REAL gradient_band(Layer *l, int64_t at, int64_t count, int begun,
                         const Motion *how, Coming *next, int64_t lines)
{
    REAL *const band = l->scratch;
    uint64_t nonzero = 0; /* one bit per sample */
    for (int64_t k = 0; k < count; k++) {
        typedef uint64_t words __attribute__((vector_size(BYTES)));
        const REAL *x = l->source->out[k] + at;
        words bits = {0};
        for (int v = 0; v < BAND; v++)
            bits |= (words)(AT(band + (k * BAND + v) * LANES) = AT(x + v * LANES));
        nonzero |= (uint64_t)any_set((const REAL *)&bits) << k;
    }
    const REAL step = how ? how->step : 0, decay = how ? how->decay : 0;
    const REAL keep = how ? how->rule->momentum : 0;
    vec squares[2] = {{0}};
    for (int64_t o = 0; o < l->size; o++) {
        REAL *gradient = l->gradient + o * l->wide + at, *theta = l->weights[o] + at;
        vec sum[BAND];
        fetch(next, lines);
        for (int v = 0; v < BAND; v++)
            if (begun)
                sum[v] = AT(gradient + v * LANES);
            else
                sum[v] = (vec){0};
        for (uint64_t left = l->active[o] & nonzero; left; left &= left - 1) {
            const int64_t b = __builtin_ctzll(left);
            const REAL delta = l->delta[0][b * l->size + o];
            const REAL *x = band + b * BAND * LANES;
            __asm__("" : "+r"(x)); /* prevents one address register per vector */
            for (int v = 0; v < BAND; v++)
                sum[v] += delta * AT(x + v * LANES);
        }
        if (how && how->velocity) {
            REAL *velocity = how->velocity + (theta - how->theta);
            for (int i = 0; i <= BAND * LANES; i += LINE) /* for the next band */
                __builtin_prefetch(velocity + BAND * LANES + i, 1, 2);
#pragma GCC unroll 8
            for (int v = 0; v < BAND; v++, theta += LANES, velocity += LANES) {
                const vec old = AT(theta);
                AT(velocity) = keep * AT(velocity) + (sum[v] + decay * old);
                AT(theta) = old - step * AT(velocity);
                squares[v % 2] += sum[v] * sum[v];
            }
        } else if (how)
#pragma GCC unroll 8
            for (int v = 0; v < BAND; v++) {
                REAL *to = theta + v * LANES;
                AT(to) = AT(to) * (1 - step * decay) - step * sum[v];
                squares[v % 2] += sum[v] * sum[v];
            }
        else
            for (int v = 0; v < BAND; v++)
                AT(gradient + v * LANES) = sum[v];
    }
    return total(squares[0] + squares[1]);
}

/* Add a block to the gradient. `how` is given with the last block: then take the step
   and return the squared gradient norm. */
APART double linear_gradient(Layer *l, int64_t count, int begun, const Motion *how,
                             Coming *next)
{
    const Motion *sgd = how && how->step > 0 && !how->squares ? how : 0;
    const int momentum = sgd && sgd->velocity;
    int64_t moved = sgd && !momentum ? l->used / STRIP * STRIP : 0;
    const int64_t tiles = l->wide / STRIP * ((l->size + MOST - 1) / MOST);
    const int64_t lines = next->count * next->bytes / 64 / tiles + 2;
    REAL *bias = l->gradient + l->lines * l->wide;
    double square = 0;
    if (!begun)
        memset(bias, 0, l->size * sizeof(REAL));
    for (int64_t b = 0; b < count; b++)
        add(bias, l->delta[b], l->size);
    if (l->used < STRIP) {
        if (!begun)
            memset(l->gradient, 0, l->lines * l->wide * sizeof(REAL));
        mixes_narrow(l->size, count, l->delta[0], 1, l->size, l->source->out, l->used,
                     l->gradient, l->wide);
    } else {
        const int64_t band = BAND * LANES, bands = l->used / band;
        int64_t at = 0;
        if (bands && mark_active(l, count, momentum ? 90 : 70)) {
            const int64_t each = next->count * next->bytes / 64 / (bands * l->size) + 1;
            if (momentum) /* the bands prefetch and update it */
                moved = bands * band, next->velocity = (Span){0};
            for (; at < bands * band; at += band)
                square += gradient_band(l, at, count, begun, sgd, next, each);
        }
        for (; at < l->used; at += STRIP)
            square +=
                gradient_strip(l, at, count, begun, at < moved ? how : 0, next, lines);
    }
    if (!how)
        return 0;
    for (int64_t o = 0; moved < l->used && o < l->size; o++)
        square += descend(how, l->op.weight + o * l->used + moved,
                          l->gradient + o * l->wide + moved, l->used - moved);
    return square + descend(how, l->op.bias, bias, l->size);
}
