/* A layer and its workspace. */

#define BLOCK 64 /* samples of a batch that linear layers process together */
#define IMAGES 4 /* images per forward and backward pass, so they stay in cache */

/* Mirrors `LayerKind` and its operations in models/sequential/layer_list.py. */
enum {
    INPUT, LINEAR, CONVOLUTION, POOLED_CONVOLUTION, MAX_POOL, MEAN_POOL, NORM, ADD,
    TRANSPOSE, WIDEN, LOG_SOFTMAX, DROPOUT, RELU, LEAKY_RELU, CLAMP, SMELU, ELU, TANH,
    SIGMOID, SILU, SOFTPLUS, GELU, GELU_TANH, MISH
};

typedef struct {
    int64_t down, across;
} Pair;

typedef struct {
    int64_t kind, source, other, weight, bias; /* -1 for none */
    int64_t channels, height, width;
    Pair window, stride, padding;
    int64_t groups;
    double a, b;
} Operation;

/* A nonzero delta and the pixel at which its patch starts */
typedef struct {
    REAL delta;
    int32_t pixel;
} Entry;

/* A patch is the receptive field of one output pixel; each of its rows is a contiguous
   run. Sizes "in vectors" are rounded up to a multiple of LANES. */
typedef struct {
    int64_t wide, image;   /* pixels per row and elements per input, with padding */
    int64_t across, count; /* patches per row and in total */
    int64_t taps, run;     /* elements per patch; per run, in vectors */
    int64_t filters;       /* number of filters, in vectors */
    int64_t *corners;      /* offsets of the patches in an input */
    int64_t *inside;       /* offsets within a patch, in the order of torch's weights */
    int64_t *in_runs;      /* the same offsets if the runs are packed contiguously */
    int64_t *vectors;      /* offsets of the runs' vectors in a patch */
    int64_t *lines;        /* multiples of `filters` */
    REAL *by_tap;          /* weights, (filters / STRIP, taps, STRIP) */
    REAL *by_filter;       /* the same, (filters, window.down, run) */
    REAL *inputs, *sums;   /* (IMAGES, image), (count, filters) */
    int64_t rounded;       /* unfused products per sum; see tiny.h */
    int rounds_back;       /* whether no product is fused in the backward pass */
    /* With pooling, the nonzero deltas are either listed, */
    int listed;
    Entry *entries, *sorted;
    int64_t *found; /* entry counts, (IMAGES, filters) */
    /* or scattered into zeros, with the patches of all images ordered by lane. */
    int64_t before[LANES + 1]; /* patches of one image in earlier lanes */
    int64_t *ordered;          /* their corners */
    int32_t *ranks;            /* offset in `zeros`, (IMAGES, pixel of the corner) */
    REAL *zeros, *partial;
    /* For winograd.h; NULL if it does not apply */
    REAL *tile_weights;  /* (16, channels, filters) */
    REAL *tile_inputs;   /* (channels / LANES, 16, TILES, LANES) */
    REAL *tile_products; /* (filters / LANES, 16, TILES, LANES) */
} Patches;

typedef struct Layer {
    Operation op;
    struct Layer *source, *other;
    int64_t pixels, size; /* of one sample's output */
    int learns;           /* whether its output depends on a parameter */
    REAL *out[BLOCK], *delta[BLOCK];
    REAL *kept[BLOCK]; /* for the backward pass: derivatives or normalized inputs */
    int32_t *places;   /* argmax positions, (IMAGES, size) */
    REAL *scratch;
    REAL **weights;                            /* weight rows of a linear layer */
    uint64_t *active;                          /* per output: a bit per nonzero delta */
    int32_t *nonzero;                          /* lists for `dots`, or NULL */
    int64_t *counting, *of_delta, *of_scratch; /* offsets for `mixes` */
    /* The gradient is `lines` rows of `wide` elements, `used` of them valid, followed
       by the bias gradient: `whole` elements in all. `single` is the same for one
       sample. */
    int64_t lines, wide, used, whole;
    REAL *gradient, *single;
    Patches patches;
} Layer;

/* A bump allocator of zeroed memory; if `base` is NULL it only counts bytes */
typedef struct {
    char *base;
    int64_t used;
} Memory;

/* Vector loads may read past an allocation; those lanes never reach a result. */
APART void *take(Memory *memory, int64_t bytes)
{
    void *here = memory->base ? memory->base + memory->used : 0;
    memory->used += padded(bytes, 64) + 2 * BYTES;
    return here;
}

#define TAKE(pointer, count) (pointer = take(memory, (count) * sizeof *(pointer)))

APART int64_t *multiples(Memory *memory, int64_t count, int64_t of)
{
    int64_t *found = TAKE(found, count);
    for (int64_t i = 0; found && i < count; i++)
        found[i] = i * of;
    return found;
}

/* Allocate buffers for `held` samples, which the samples of a block reuse in turn. */
APART void take_rows(Memory *memory, REAL **rows, int64_t held, int64_t size)
{
    REAL *all = TAKE(all, held * size);
    for (int64_t b = 0; all && b < BLOCK; b++)
        rows[b] = all + b % held * size;
}

APART void take_gradient(Memory *memory, Layer *l, int64_t lines, int64_t wide,
                         int64_t used)
{
    l->lines = lines, l->wide = wide, l->used = used;
    l->whole = lines * wide + l->op.channels;
    TAKE(l->gradient, l->whole);
    TAKE(l->single, l->op.kind == LINEAR ? 0 : l->whole);
}
