/* Local steps and predictions of peers, for a model given as a list of layers.

compiler.py builds this file with REAL as float or double. Images are channels-last. A
delta is the gradient of the loss with respect to a layer's output.

Every sum has a fixed order, on which bitwise reproduction of stored runs depends, so a
faster loop must preserve it. BLOCK may change, up to 64; IMAGES and the lanes of inner
products may not. */

#include <stdint.h>
#include <string.h>
#include <tgmath.h>

#include "products.h" /* each depends on those before it */
#include "layer.h"
#include "descent.h"
#include "functions.h"
#include "linear.h"
#include "pooled.h"
#include "tiny.h"
#include "winograd.h"
#include "convolution.h"
#include "pixels.h"
#include "lstm.h"
#include "attention.h"
#include "tokens.h"
#include "masks.h"
#include "mixing.h"

/* The layers and all samples. An input element has 8 or 4 `bytes`, or 1 for images,
   which are scaled so that 255 becomes 1. */
typedef struct {
    int64_t size, loss, count, bytes;
    const Operation *operations;
    char *inputs;
    const double *labels;
} Model;

/* A step's sample indices and weights, (peers, slots), for the first `peers` peers.
   Dropout masks are (peers, slots, masked), concatenated over layers. */
typedef struct {
    const int64_t *index;
    const double *weights;
    REAL *masks;
    int64_t peers, slots, masked;
} Batch;

typedef struct {
    Slot theta, velocity, squares, taken; /* the last two are Adam's */
    const double *rates, *scale, *idle;
    double *losses, *norms; /* of the first batch; summed over the steps */
} Peers;

/* One thread's workspace. The first layer holds the inputs. */
typedef struct {
    Layer *layers, *last;
    int64_t together; /* samples that pass through the layers at a time */
    REAL *theta;      /* a peer's parameters, aligned to a cache line */
    Coming next;
} Work;

#define LAYERS for (Layer *l = w->layers + 1; l <= w->last; l++)

INLINE int convolves(const Layer *l)
{
    return l->op.kind == CONVOLUTION || l->op.kind == POOLED_CONVOLUTION;
}

/* Whether a layer's gradient accumulates during the backward pass, not per block. */
INLINE int gathers(const Layer *l) { return l->op.weight >= 0 && l->op.kind != LINEAR; }

/* ---- memory ---- */

static void layer_memory(Memory *memory, const Model *m, const Work *w, Layer *l)
{
    const Operation *op = &l->op;
    int64_t held = w->together;
    for (const Operation *o = m->operations; o < m->operations + m->count; o++)
        if (o->kind == LINEAR && w->layers + o->source == l)
            held = BLOCK;
    if (op->kind != INPUT || m->bytes != sizeof(REAL))
        take_rows(memory, l->out, op->kind == INPUT ? BLOCK : held, l->size);
    if (l->learns)
        take_rows(memory, l->delta, op->kind == LINEAR ? BLOCK : w->together, l->size);
    if (op->kind == LINEAR)
        linear_memory(memory, l, w->theta);
    else if (convolves(l))
        convolution_memory(memory, l);
    else if (op->kind == MAX_POOL)
        TAKE(l->places, IMAGES * l->size);
    else if (op->kind == NORM) {
        take_rows(memory, l->kept, w->together, l->size + 3 * op->channels);
        TAKE(l->scratch, (3 + op->width) * op->channels);
        take_gradient(memory, l, 1, op->channels, op->channels);
    } else if (op->kind >= RELU)
        take_rows(memory, l->kept, w->together, l->size);
}

/* Return the bytes of a `Work` with its layers. */
int64_t room(const Model *m) { return sizeof(Work) + m->count * sizeof(Layer); }

/* Lay out the layers' memory in `zeros`, unless that is NULL; return its bytes. */
int64_t arrange(const Model *m, Work *w, char *zeros)
{
    Memory all = {zeros, -(uintptr_t)zeros % 64}, *memory = &all;
    w->layers = (Layer *)(w + 1), w->last = w->layers + m->count - 1;
    w->together = BLOCK;
    for (int64_t i = 0; i < m->count; i++)
        if (m->operations[i].window.down)
            w->together = IMAGES;
    TAKE(w->theta, m->size);
    for (int64_t i = 0; i < m->count; i++) {
        const Operation op = m->operations[i];
        Layer *l = w->layers + i;
        *l = (Layer){.op = op,
                     .source = w->layers + larger(op.source, 0),
                     .other = w->layers + larger(op.other, 0)};
        l->pixels = op.height * op.width, l->size = l->pixels * op.channels;
        l->learns = op.weight >= 0 || l->source->learns || l->other->learns;
        layer_memory(memory, m, w, l);
    }
    return all.used + 64;
}

/* ---- forward and backward passes of a block ---- */

static void forth(Layer *l, const REAL *theta, int64_t b)
{
    REAL *in = l->source->out[b], *out = l->out[b];
    const int64_t bytes = l->size * sizeof(REAL);
    switch (l->op.kind) {
    case CONVOLUTION:
    case POOLED_CONVOLUTION: convolution(l, theta, b); break;
    case MAX_POOL: max_pool(l, b); break;
    case MEAN_POOL: mean_pool(l, in, memset(out, 0, bytes), 0); break;
    case NORM: norm(l, theta, b); break;
    case ADD: add(memcpy(out, in, bytes), l->other->out[b], l->size); break;
    case TRANSPOSE:
        transpose(memset(out, 0, bytes), in, l->op.groups, l->size / l->op.groups);
        break;
    case WIDEN: widen(l, in, memset(out, 0, bytes), 0); break;
    case LOG_SOFTMAX: log_softmax(in, out, l->size); break;
    case DROPOUT: add_products(memset(out, 0, bytes), in, l->kept[b], l->size); break;
    default: activate(&l->op, in, out, l->kept[b], l->size);
    }
}

/* Add to the deltas of a layer's inputs, and save what its own gradient needs. */
static void back(Layer *l, const REAL *theta, int64_t b)
{
    REAL *delta = l->delta[b], *below = l->source->delta[b];
    if (l->patches.listed)
        list_deltas(l, b);
    if (l->op.kind == NORM) {
        channel_sums(l, delta, l->kept[b], of_channels(l, b, WEIGHT));
        channel_sums(l, delta, 0, of_channels(l, b, BIAS));
    }
    if (l->other->learns)
        add(l->other->delta[b], delta, l->size);
    if (!l->source->learns)
        return;
    switch (l->op.kind) {
    case CONVOLUTION:
    case POOLED_CONVOLUTION: convolution_back(l, b); break;
    case MAX_POOL: max_pool_back(l, b); break;
    case MEAN_POOL: mean_pool(l, below, delta, 1); break;
    case NORM: norm_back(l, theta, b); break;
    case ADD: add(below, delta, l->size); break;
    case TRANSPOSE:
        transpose(below, delta, l->size / l->op.groups, l->op.groups);
        break;
    case WIDEN: widen(l, below, delta, 1); break;
    case LOG_SOFTMAX: log_softmax_back(below, delta, l->out[b], l->size); break;
    default: add_products(below, delta, l->kept[b], l->size);
    }
}

static void all_forth(Work *w, int64_t first, int64_t count)
{
    LAYERS {
        if (l->op.kind == LINEAR)
            linear(l, w->theta, first, count);
        else
            for (int64_t b = first; b < first + count; b++)
                forth(l, w->theta, b);
    }
}

static void all_back(Work *w, int64_t first, int64_t count)
{
    for (Layer *l = w->last; l > w->layers; l--)
        if (l->op.kind != LINEAR)
            for (int64_t b = first; l->learns && b < first + count; b++)
                back(l, w->theta, b);
        else if (l->source->learns)
            linear_back(l, first, count);
}

static void gather(Layer *l, int64_t first, int64_t count, REAL *gradient)
{
    if (convolves(l))
        convolution_gradient(l, first, count, gradient);
    else
        for (int64_t b = first; b < first + count; b++)
            add(gradient, of_channels(l, b, WEIGHT),
                l->op.bias < 0 ? l->used : l->whole);
}

/* Add one sample's gradient, clipped to norm `most`. */
APART void clip(Work *w, int64_t b, double most)
{
    double square = 0;
    LAYERS if (gathers(l)) {
        gather(l, b, 1, memset(l->single, 0, l->whole * sizeof(REAL)));
        for (int64_t i = 0; l->used < l->wide && i < l->lines; i++)
            memset(l->single + i * l->wide + l->used, 0,
                   (l->wide - l->used) * sizeof(REAL));
        square += squared(l->single, l->whole);
    } else if (l->op.kind == LINEAR)
        square += linear_square(l, b);
    const double length = isnan(square) ? INFINITY : sqrt(square); /* after overflow */
    const double share = length > most ? most / length : 1;
    LAYERS if (gathers(l))
        add_share(l->gradient, l->single, share, l->whole);
    else if (l->op.kind == LINEAR)
        for (int64_t o = 0; o < l->size; o++)
            l->delta[b][o] *= share;
}

/* ---- one peer ---- */

/* Return one peer's part of a batch, without trailing padding. */
static Batch of_peer(Batch all, int64_t peer)
{
    if (peer >= all.peers)
        return (Batch){0};
    all.index += peer * all.slots, all.weights += peer * all.slots;
    if (all.masks)
        all.masks += peer * all.slots * all.masked;
    while (all.slots && all.weights[all.slots - 1] == 0)
        all.slots--;
    return all;
}

/* Locate or convert a block's samples, and locate their dropout masks. */
APART void read_rows(const Model *m, Work *w, Batch batch, int64_t from, int64_t count)
{
    const int64_t features = w->layers->size;
    for (int64_t b = 0; b < count; b++) {
        void *stored = m->inputs + batch.index[from + b] * features * m->bytes;
        REAL *restrict row = w->layers->out[b];
        if (m->bytes == sizeof(REAL))
            w->layers->out[b] = stored;
        else if (m->bytes == 1)
            for (int64_t f = 0; f < features; f++)
                row[f] = ((uint8_t *)stored)[f] * (REAL)(1.0 / 255);
        else
            for (int64_t f = 0; f < features; f++)
                row[f] = SINGLE ? ((double *)stored)[f] : ((float *)stored)[f];
        int64_t mask = (from + b) * batch.masked;
        LAYERS if (l->op.kind == DROPOUT)
            l->kept[b] = batch.masks + mask, mask += l->size;
    }
}

static void expect(const Model *m, Work *w, Batch batch, int64_t from)
{
    Coming *next = &w->next;
    next->bytes = w->layers->size * m->bytes;
    next->count = smaller(BLOCK, batch.slots - from), next->row = next->at = 0;
    for (int64_t b = 0; b < next->count; b++) {
        next->rows[b] = m->inputs + batch.index[from + b] * next->bytes;
        __builtin_prefetch(m->labels + batch.index[from + b], 0, 2);
    }
}

/* Run a block forward and backward; return `loss` plus the loss of its samples. */
APART double pass(const Model *m, Work *w, const int64_t *index, const double *weights,
                  int64_t rows, double scale, double norm, double loss)
{
    const Layer *last = w->last;
    for (int64_t first = 0; first < rows; first += w->together) {
        const int64_t count = smaller(w->together, rows - first), end = first + count;
        all_forth(w, first, count);
        LAYERS if (l->learns)
            memset(l->delta[first], 0, count * l->size * sizeof(REAL));
        memcpy(last->delta[first], last->out[first], count * last->size * sizeof(REAL));
        for (int64_t b = first; b < end; b++)
            loss += weights[b] *
                    loss_and_delta(m->loss, last->size, last->delta[b],
                                   m->labels[index[b]], weights[b] * scale);
        all_back(w, first, count);
        for (int64_t b = first; norm > 0 && b < end; b++)
            clip(w, b, norm * weights[b] * scale);
        LAYERS if (norm == 0 && gathers(l))
            gather(l, first, count, l->gradient);
    }
    return loss;
}

/* Take a step; return the batch's loss, and add the gradient's norm to `norms`. */
static double step(const Model *m, Work *w, const Motion *how, Batch batch, Batch next,
                   double scale, double *norms)
{
    double loss = 0, square = 0;
    LAYERS if (gathers(l)) {
        memset(l->gradient, 0, l->whole * sizeof(REAL));
        if (convolves(l))
            convolution_weights(l, w->theta);
    }
    for (int64_t from = 0; from == 0 || from < batch.slots; from += BLOCK) {
        const int64_t rows = smaller(BLOCK, batch.slots - from);
        const int ends = from + rows == batch.slots;
        read_rows(m, w, batch, from, rows);
        expect(m, w, ends ? next : batch, ends ? 0 : from + BLOCK);
        loss = pass(m, w, batch.index + from, batch.weights + from, rows, scale,
                    how->rule->clip, loss);
        LAYERS if (l->op.kind == LINEAR)
            square += linear_gradient(l, rows, from > 0, ends ? how : 0, &w->next);
    }
    LAYERS if (gathers(l)) {
        square += convolves(l) ? convolution_step(l, how)
                               : descend(how, l->op.weight, l->gradient, l->used);
        square +=
            descend(how, l->op.bias, l->gradient + l->lines * l->wide, l->op.channels);
    }
    *norms += sqrt(square);
    return loss;
}

INLINE REAL *row_of(Slot slot, int64_t i)
{
    return slot.at ? slot.at + i * slot.stride : 0;
}

INLINE Span span_of(const Model *m, const REAL *row)
{
    return (Span){(const char *)row, row ? (const char *)(row + m->size) : 0};
}

/* Run all steps of peers `thread`, `thread + threads`, ..., one peer at a time. */
void train(const Model *m, Work *w, const Rule *rule, const Peers *peers,
           const Batch *batches, int64_t count, int64_t thread, int64_t threads)
{
    for (int64_t i = thread; i < batches[0].peers; i += threads) {
        if (peers->idle[i])
            continue;
        const double scale = peers->scale[i], rate = peers->rates[i];
        Motion how = {.rule = rule,
                      .rate = rate,
                      .step = rate,
                      .decay = scale * rule->l2 + rule->weight_decay,
                      .theta = w->theta,
                      .velocity = row_of(peers->velocity, i),
                      .squares = scale > 0 ? row_of(peers->squares, i) : 0};
        memcpy(w->theta, row_of(peers->theta, i), m->size * sizeof(REAL));
        const int last = i + threads >= batches[0].peers;
        w->next.theta = span_of(m, last ? 0 : row_of(peers->theta, i + threads));
        w->next.velocity = span_of(m, how.velocity);
        for (int64_t s = 0; s < count && i < batches[s].peers; s++) {
            const Batch next = s + 1 < count && i < batches[s + 1].peers
                                   ? of_peer(batches[s + 1], i)
                                   : of_peer(batches[0], i + threads);
            if (how.squares) {
                const double taken = ++*row_of(peers->taken, i);
                how.corrected = rate / (1 - pow(rule->beta1, taken));
                how.root = sqrt(1 - pow(rule->beta2, taken));
            }
            const double loss =
                step(m, w, &how, of_peer(batches[s], i), next, scale, peers->norms + i);
            if (s == 0)
                peers->losses[i] = loss;
        }
        memcpy(row_of(peers->theta, i), w->theta, m->size * sizeof(REAL));
    }
}

/* Write the outputs of each peer's model for the first `rows` samples to `out`, which
   is (peers, rows, outputs). `ones` replaces the dropout masks. */
void predict(const Model *m, Work *w, const Slot *theta, int64_t peers, int64_t rows,
             REAL *ones, REAL *out)
{
    const int64_t size = w->last->size;
    int64_t index[BLOCK];
    LAYERS l->learns = 0;
    for (int64_t i = 0; i < peers; i++) {
        memcpy(w->theta, row_of(*theta, i), m->size * sizeof(REAL));
        LAYERS if (convolves(l))
            convolution_weights(l, w->theta);
        for (int64_t from = 0; from < rows; from += BLOCK) {
            const int64_t block = smaller(BLOCK, rows - from);
            for (int64_t b = 0; b < block; b++)
                index[b] = from + b;
            read_rows(m, w, (Batch){.index = index, .masks = ones}, 0, block);
            for (int64_t first = 0; first < block; first += w->together) {
                const int64_t count = smaller(w->together, block - first);
                all_forth(w, first, count);
                memcpy(out, w->last->out[first], count * size * sizeof(REAL));
                out += count * size;
            }
        }
    }
}
