/* Gossip averaging: the product of a sparse matrix with the peers' rows. */

#define SLAB (1 << 19) /* bytes of all rows that are mixed at a time; fits in cache */

/* One row per peer, `stride` elements apart; NULL if absent */
typedef struct {
    REAL *at;
    int64_t stride;
} Slot;

/* A matrix in compressed sparse row format */
typedef struct {
    int64_t rows, columns;
    const int64_t *starts, *neighbours;
    const REAL *weights;
} Sparse;

INLINE void mix_vectors(const int count, const int fused, const Sparse *w, int64_t i,
                        const Slot *from, int64_t at, REAL *to)
{
    vec sum[4] = {{0}};
    for (int64_t k = w->starts[i]; k < w->starts[i + 1]; k++) {
        const REAL *x = from->at + w->neighbours[k] * from->stride + at;
        for (int v = 0; v < count; v++) {
            vec product = w->weights[k] * AT(x + v * LANES);
            if (!fused)
                OPAQUE(product);
            sum[v] += product;
            OPAQUE(sum[v]);
        }
    }
    for (int v = 0; v < count; v++)
        AT(to + at + v * LANES) = sum[v];
}

INLINE void mix_slab(const int fused, const Sparse *w, const Slot *from, const Slot *to,
                     int64_t first, int64_t end)
{
    for (int64_t i = 0; i < w->rows; i++) {
        REAL *row = to->at + i * to->stride;
        int64_t at = first;
        for (; at + 4 * LANES <= end; at += 4 * LANES)
            mix_vectors(4, fused, w, i, from, at, row);
        for (; at < end; at += LANES) /* the last vector overlaps the one before it */
            mix_vectors(1, fused, w, i, from, smaller(at, end - LANES), row);
    }
}

/* Write `w from` to `to`, whose rows have `size` >= LANES elements. Each sum starts at
   0 and follows the order of the neighbours. */
void mix(const Sparse *w, const Slot *from, const Slot *to, int64_t size, int64_t fused)
{
    const int64_t bytes = larger(SLAB / w->columns, 4096);
    const int64_t width = padded(bytes / sizeof(REAL), 4 * LANES);
    for (int64_t at = 0; at < size; at += width)
        if (fused)
            mix_slab(1, w, from, to, at, smaller(at + width, size));
        else
            mix_slab(0, w, from, to, at, smaller(at + width, size));
}
