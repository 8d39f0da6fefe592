/* A layer, and the memory that it works in. */

#define BLOCK 64 /* rows of a batch that linear layers take together */
#define IMAGES 4 /* of them that go forth and back together, while they are in cache */

/* As `Kind` and `Operation` in models/stacks/program.py, which explains the fields. */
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

/* A delta that is not 0, and the pixel at which its patch begins */
typedef struct {
    REAL delta;
    int32_t pixel; /* or in a linear layer the row's offset */
} Entry;

/* A patch is what one output pixel reads. Each of its rows is a run of numbers. */
typedef struct {
    int64_t wide, image;   /* pixels of a row and numbers of an input, with its zeros */
    int64_t across, count; /* patches in a row, and all */
    int64_t taps, run;     /* numbers of a patch; of a run, in whole vectors */
    int64_t filters;       /* in whole vectors */
    int64_t *corners;      /* of patches in an input */
    int64_t *inside;       /* of numbers in a patch, in the order of torch's weights */
    int64_t *in_runs;      /* of the same numbers where the runs follow one another */
    int64_t *vectors;      /* of the runs' vectors in a patch */
    int64_t *lines;        /* multiples of `filters` */
    REAL *by_tap;          /* weights, (filters / STRIP, taps, STRIP) */
    REAL *by_filter;       /* the same, (filters, window.down, run) */
    REAL *inputs, *sums;   /* (IMAGES, image), (count, filters) */
    int64_t rounded;       /* products that are not fused, of a sum; see tiny.h */
    int rounds_back;       /* whether none is, on the way back */
    /* Behind pooling the deltas are either listed, */
    int listed;
    Entry *entries, *sorted;
    int64_t *found; /* how many entries, (IMAGES, filters) */
    /* or written among zeros, where the patches of all images are ordered by lane. */
    int64_t before[LANES + 1]; /* patches of one image in earlier lanes */
    int64_t *ordered;          /* their corners */
    int32_t *ranks;            /* offset in `zeros`, (IMAGES, pixel of the corner) */
    REAL *zeros, *partial;
} Patches;

typedef struct Layer {
    Operation op;
    struct Layer *source, *other;
    int64_t pixels, size; /* of one row's outputs */
    int learns;           /* whether a parameter comes before its outputs */
    REAL *out[BLOCK], *delta[BLOCK];
    REAL *kept[BLOCK]; /* for the way back: slopes, or normalized inputs */
    int32_t *places;   /* where maxima came from, (IMAGES, size) */
    REAL *scratch;
    REAL **weights;                            /* rows of a linear layer */
    Entry *listed;                             /* its deltas but 0, (size, BLOCK) */
    int64_t *found;                            /* how many, for each output */
    int64_t *counting, *of_delta, *of_scratch; /* offsets for `mixes` */
    /* The gradient is `lines` lines of `wide` numbers, of which `used` count, and then
       the bias's; `whole` in all. `single` is the same for one row. */
    int64_t lines, wide, used, whole;
    REAL *gradient, *single;
    Patches patches;
} Layer;

/* Zeros that are handed out from `base` on, or with NULL only counted */
typedef struct {
    char *base;
    int64_t used;
} Memory;

/* Vectors may read past the end of what is taken; such lanes never reach a result. */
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

/* Let the rows of a block take turns in the memory of `held` of them. */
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
