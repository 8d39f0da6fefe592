/* Pooled convolutions of images with fewer than STRIP pixels.

Stored runs of this case are bitwise identical to a plain loop over the terms of each
sum. Compilers fuse only some products of such a loop with their additions, and which
ones depends on the processor. The loop is therefore probed, and the vector code
reproduces its rounding. */

/* Return how many leading products a plain loop rounds separately (unfused). Its
   factors have stride 1 or 2; a stride known to be 1 compiles to a different loop. */
INLINE int64_t rounded_terms(int64_t count, int64_t right)
{
    volatile REAL given = 1 + (SINGLE ? 0x1p-13 : 0x1p-30), square = given * given;
    volatile int64_t one = 1;
    const REAL odd = given; /* its square is not exactly representable */
    const int64_t tried = smaller(count, BLOCK + count % BLOCK); /* same remainder */
    REAL a[4 * BLOCK], unit = 1, other = odd, sum, *x[2 * BLOCK];
    for (int64_t last = tried - 1; last > 0; last--) {
        memset(a, 0, sizeof a);
        for (int64_t k = 0; k < tried; k++)
            x[k] = k == last ? &other : &unit;
        a[0] = -square, a[last * right] = odd, sum = 0;
        mixes_narrow(1, tried, a, 0, right, x, one, &sum, 0);
        if (sum == 0)
            return count - tried + last + 1;
    }
    return 0;
}

APART void find_rounding(Layer *l)
{
    const Operation *op = &l->op, *in = &l->source->op;
    Patches *p = &l->patches;
    volatile int64_t right = 2, count = BLOCK;
    if ((in->height + 2 * op->padding.down - op->window.down + 1) * p->wide < STRIP)
        p->rounded = rounded_terms(p->taps, 1);
    if ((in->height - 1) * p->wide + in->width < STRIP)
        p->rounds_back = rounded_terms(count, right) > 0;
}

/* Write an image's sums, as `mixes` does. There are four for each output pixel. */
APART void tiny_sums(const Patches *p, const REAL *image)
{
    for (int64_t n = 0; n < p->count; n += 4)
        for (int64_t o = 0; o < p->filters; o += LANES) {
            const REAL *weights = p->by_tap + o / STRIP * STRIP * p->taps + o % STRIP;
            vec sum[4] = {{0}};
            int64_t k = 0;
#define TERM (image[p->corners[n + i] + p->inside[k]] * AT(weights + k * STRIP))
            for (; k < p->rounded; k++)
                for (int i = 0; i < 4; i++) {
                    vec product = TERM;
                    OPAQUE(product);
                    sum[i] += product;
                }
            for (; k < p->taps; k++)
                for (int i = 0; i < 4; i++)
                    sum[i] += TERM;
            for (int i = 0; i < 4; i++)
                AT(p->sums + p->lines[n + i] + o) = sum[i];
        }
}
