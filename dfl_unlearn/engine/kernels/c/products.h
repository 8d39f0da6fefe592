/* Matrix products over non-contiguous rows, tiled to stay in registers. */

#ifdef __AVX512F__
#define BYTES 64
#define DEEP 4 /* rows per tile of inner products; AVX-512 has twice the registers */
#else
#define BYTES 32
#define DEEP 2
#endif
#define LANES ((int64_t)(BYTES / sizeof(REAL)))
#define QUARTER ((int64_t)(16 / sizeof(REAL)))
#define LINE ((int64_t)(64 / sizeof(REAL))) /* elements per cache line */
#define MOST 6                              /* rows of a tile */
#define STRIP (2 * LANES)                   /* its columns */
#define INLINE static inline __attribute__((always_inline))
#define APART static __attribute__((noinline)) /* own register allocation */

typedef REAL vec __attribute__((vector_size(BYTES), aligned(sizeof(REAL)), may_alias));
typedef REAL quarter __attribute__((vector_size(16)));
typedef REAL *const *Rows;
#define AT(place) (*(vec *)(place))

/* Make a vector opaque to the optimizer. This keeps a product from being fused with the
   next addition. It also makes a lone running sum use FMA, which compilers avoid on
   some processors. */
#ifdef __AVX2__
#define OPAQUE(vector) __asm__("" : "+v"(vector))
#else
#define OPAQUE(vector) __asm__("" : "+m"(vector))
#endif

INLINE int64_t larger(int64_t a, int64_t b) { return a > b ? a : b; }
INLINE int64_t smaller(int64_t a, int64_t b) { return a < b ? a : b; }
INLINE int64_t padded(int64_t n, int64_t unit) { return (n + unit - 1) / unit * unit; }

/* Return the rows of the next tile; the last two tiles split the remainder. */
INLINE int64_t tile_of(int64_t left)
{
    return left <= MOST ? left : left < 2 * MOST ? left / 2 : MOST;
}

/* A tile's loops are unrolled only where its size is a constant. */
#define BY_SIZE(n, tile)                                                               \
    switch (n) {                                                                       \
    case 1: tile(1); break;                                                            \
    case 2: tile(2); break;                                                            \
    case 3: tile(3); break;                                                            \
    case 4: tile(4); break;                                                            \
    case 5: tile(5); break;                                                            \
    case 6: tile(6); break;                                                            \
    }

INLINE REAL total(vec v)
{
    union {
        vec whole;
        quarter parts[BYTES / 16];
    } u = {v};
    quarter s = u.parts[0];
    for (int i = 1; i < BYTES / 16; i++)
        s += u.parts[i];
    REAL sum = s[0];
    for (int i = 1; i < (int)(16 / sizeof(REAL)); i++)
        sum += s[i];
    return sum;
}

#if defined(__AVX512F__) && defined(__has_builtin)
#if __has_builtin(__builtin_shufflevector)
#define SIDE_BY_SIDE
typedef float sixteen __attribute__((vector_size(64)));

/* Return the `total` of four vectors of floats, at a third of the work. */
INLINE quarter totals(vec a, vec b, vec c, vec d)
{
#define TAKEN(x, y, i, j, k, l)                                                        \
    __builtin_shufflevector(x, y, i, i + 1, i + 2, i + 3, j, j + 1, j + 2, j + 3, k,   \
                            k + 1, k + 2, k + 3, l, l + 1, l + 2, l + 3)
    const sixteen ab = TAKEN((sixteen)a, (sixteen)b, 0, 4, 16, 20);
    const sixteen cd = TAKEN((sixteen)c, (sixteen)d, 0, 4, 16, 20);
    const sixteen ba = TAKEN((sixteen)a, (sixteen)b, 8, 12, 24, 28);
    const sixteen dc = TAKEN((sixteen)c, (sixteen)d, 8, 12, 24, 28);
    const sixteen s = TAKEN(ab, cd, 0, 8, 16, 24) + TAKEN(ab, cd, 4, 12, 20, 28) +
                      TAKEN(ba, dc, 0, 8, 16, 24) + TAKEN(ba, dc, 4, 12, 20, 28);
#define LANE(i) __builtin_shufflevector(s, s, i, i + 4, i + 8, i + 12)
    return (quarter)(LANE(0) + LANE(1) + LANE(2) + LANE(3));
}
#endif
#endif

APART void add(REAL *restrict to, const REAL *restrict from, int64_t count)
{
    for (int64_t i = 0; i < count; i++)
        to[i] += from[i];
}

APART double squared(const REAL *x, int64_t count)
{
    double square = 0;
    int64_t i = 0;
    while (i + 4 * LANES <= count) {
        vec sums[4] = {{0}}; /* independent sums hide the latency */
        for (int n = 0; n < 32 && i + 4 * LANES <= count; n++)
            for (int j = 0; j < 4; j++, i += LANES)
                sums[j] += AT(x + i) * AT(x + i);
        square += total((sums[0] + sums[1]) + (sums[2] + sums[3]));
    }
    for (; i < count; i++)
        square += x[i] * x[i];
    return square;
}

/* ---- inner products of rows ---- */

/* Return whether any bit of a vector is set. */
INLINE int any_set(const REAL *x)
{
    typedef uint64_t pair __attribute__((vector_size(16), aligned(4), may_alias));
    pair bits = {0};
    for (int i = 0; i < BYTES / 16; i++)
        bits |= ((const pair *)x)[i];
    return (bits[0] | bits[1]) != 0;
}

/* For each tile of DEEP rows, list the offsets of the vectors that are not zero in all
   of its rows, followed by `size`. Return 0 if the first tile has too few zeros. */
APART int list_nonzero(int64_t rows, Rows a, int64_t size, int32_t *lists)
{
    for (int64_t i = 0; i + DEEP <= rows; i += DEEP, lists += size / LANES + 1) {
        int64_t count = 0;
        for (int64_t f = 0; f + LANES <= size; f += LANES) {
            int set = 0;
            for (int k = 0; k < DEEP; k++)
                set |= any_set(a[i + k] + f);
            lists[count] = f, count += set;
        }
        lists[count] = size;
        if (!i && 4 * count >= 3 * (size / LANES))
            return 0;
    }
    return 1;
}

INLINE void dots_tile(const int rows, const int columns, Rows a, const REAL *b,
                      int64_t size, Rows out, int64_t at, const int32_t *list)
{
    vec sum[DEEP][MOST], x[DEEP];
    for (int j = 0; j < columns; j++)
        for (int i = 0; i < rows; i++)
            sum[i][j] = (vec){0};
    for (int64_t f = list ? *list : 0; f <= size - LANES;
         f = list ? *++list : f + LANES) {
        for (int i = 0; i < rows; i++)
            x[i] = AT(a[i] + f);
        for (int j = 0; j < columns; j++) {
            vec y = AT(b + j * size + f);
#ifdef __AVX2__
            __asm__("" : "+v"(y)); /* prevents a reload for each product */
#endif
            for (int i = 0; i < rows; i++)
                sum[i][j] += x[i] * y;
        }
    }
#pragma GCC unroll 6
    for (int j = 0; j < columns; j++) {
#ifdef SIDE_BY_SIDE
        if (rows == 4 && QUARTER == 4) {
            const quarter four = totals(sum[0][j], sum[1][j], sum[2][j], sum[3][j]);
            for (int i = 0; i < rows; i++)
                out[i][at + j] = four[i];
            continue;
        }
#endif
        for (int i = 0; i < rows; i++)
            out[i][at + j] = total(sum[i][j]);
    }
}

/* out[i][j] = <a[i], row j of b>; faster if b's rows are aligned to cache lines. Given
   room for `lists`, zero vectors of a are skipped, which changes no finite result. */
APART void dots(int64_t rows, int64_t columns, Rows a, const REAL *b, int64_t size,
                Rows out, int32_t *lists)
{
    const int sparse = lists && list_nonzero(rows, a, size, lists);
    for (int64_t j = 0, n; (n = tile_of(columns - j)); j += n)
        for (int64_t i = 0; i < rows; i += i + DEEP <= rows ? DEEP : 1) {
#define LISTED(n) dots_tile(DEEP, n, a + i, b + j * size, size, out + i, j, list)
#define FULL(n) dots_tile(DEEP, n, a + i, b + j * size, size, out + i, j, 0)
#define LAST(n) dots_tile(1, n, a + i, b + j * size, size, out + i, j, 0)
            const int32_t *list = sparse ? lists + i / DEEP * (size / LANES + 1) : 0;
            if (i + DEEP <= rows && list)
                BY_SIZE(n, LISTED)
            else if (i + DEEP <= rows)
                BY_SIZE(n, FULL)
            else
                BY_SIZE(n, LAST)
        }
    const int64_t whole = size / LANES * LANES;
    for (int64_t i = 0; whole < size && i < rows; i++)
        for (int64_t j = 0; j < columns; j++) {
            REAL s = out[i][j];
            for (int64_t f = whole; f < size; f++)
                s += a[i][f] * b[j * size + f];
            out[i][j] = s;
        }
}

/* ---- weighted sums of rows ---- */

/* A matrix whose entry (i, k) is at[rows[i] + columns[k]], such as patches of images */
typedef struct {
    const REAL *at;
    const int64_t *rows, *columns;
    int64_t high, wide;
} Gathered;

INLINE void mixes_tile(const int rows, const int vectors, Gathered a, const REAL *x,
                       int64_t stride, REAL *out, const int64_t *places, int adding)
{
    vec sum[MOST][2];
    const REAL *row[MOST];
    for (int i = 0; i < rows; i++)
        sum[i][0] = sum[i][1] = (vec){0}, row[i] = a.at + a.rows[i];
    for (int64_t k = 0; k < a.wide; k++, x += stride)
        for (int i = 0; i < rows; i++)
            for (int v = 0; v < vectors; v++) {
                sum[i][v] += row[i][a.columns[k]] * AT(x + v * LANES);
                if (rows * vectors == 1)
                    OPAQUE(sum[0][0]);
            }
#pragma GCC unroll 6
    for (int i = 0; i < rows; i++) {
        REAL *to = out + places[i];
        for (int v = 0; v < vectors; v++, to += LANES)
            if (adding)
                AT(to) += sum[i][v];
            else
                AT(to) = sum[i][v];
    }
}

/* Write or add row i of `a x` at out + places[i]. Rows of x are `stride` apart and have
   `size` elements, rounded up to full vectors in both x and out. */
APART void mixes(Gathered a, const REAL *x, int64_t stride, int64_t size, REAL *out,
                 const int64_t *places, int adding)
{
    for (int64_t at = 0; at < size; at += STRIP) {
        Gathered part = a;
        for (int64_t i = 0, n; (n = tile_of(a.high - i)); i += n, part.rows += n) {
#define TWO(n) mixes_tile(n, 2, part, x + at, stride, out + at, places + i, adding)
#define ONE(n) mixes_tile(n, 1, part, x + at, stride, out + at, places + i, adding)
            if (size - at > LANES)
                BY_SIZE(n, TWO)
            else
                BY_SIZE(n, ONE)
        }
    }
}

/* Accumulate out += a x, where x has fewer than STRIP columns. Entry (i, k) of a is at
   a[i down + k right]. */
INLINE void mixes_narrow(int64_t rows, int64_t count, const REAL *a, int64_t down,
                         int64_t right, Rows x, int64_t size, REAL *out, int64_t stride)
{
    for (int64_t i = 0; i < rows; i++)
        for (int64_t f = 0; f < size; f++) {
            REAL s = out[i * stride + f];
            for (int64_t k = 0; k < count; k++)
                s += a[k * right + i * down] * x[k][f];
            out[i * stride + f] = s;
        }
}
