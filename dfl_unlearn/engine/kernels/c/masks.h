/* Vectorized dropout masks identical to torch's, for loops/masks.py.

Source of the generator: Matsumoto and Nishimura (1998), Mersenne twister. */

#define WORDS 624
#define SHIFT 397

/* The leading bytes of torch's `get_rng_state`; `left` is the remaining words + 1. */
typedef struct {
    uint64_t seed;
    int32_t left, seeded;
    uint64_t next, words[WORDS];
} Twister;

INLINE uint32_t twisted(uint32_t word, uint32_t following, uint32_t far)
{
    const uint32_t joined = (word & 0x80000000) | (following & 0x7fffffff);
    return far ^ joined >> 1 ^ (-(joined & 1) & 0x9908b0df);
}

APART void twist(uint32_t *w)
{
    for (int i = 0; i < WORDS - SHIFT; i++)
        w[i] = twisted(w[i], w[i + 1], w[i + SHIFT]);
    for (int i = WORDS - SHIFT; i < WORDS - 1; i++)
        w[i] = twisted(w[i], w[i + 1], w[i + SHIFT - WORDS]);
    w[WORDS - 1] = twisted(w[WORDS - 1], w[0], w[SHIFT - 1]);
}

INLINE uint32_t tempered(uint32_t y)
{
    y ^= y >> 11;
    y ^= y << 7 & 0x9d2c5680;
    y ^= y << 15 & 0xefc60000;
    return y ^ y >> 18;
}

/* Write 1 / share if the low 53 bits of two words, as a fraction, are below `share`,
   else 0. */
void draw_mask(Twister *state, double share, REAL *restrict out, int64_t count)
{
    const uint64_t bound = ceil(share * 0x1p53);
    const uint32_t high = bound >> 32, low = bound;
    const REAL boost = 1 / (REAL)share;
    uint32_t held[1 + WORDS], *const w = held + 1; /* a pair may begin before a twist */
    for (int i = 0; i < WORDS; i++)
        w[i] = state->words[i];
    int64_t next = WORDS + 1 - state->left;
    while (count) {
        if (next >= WORDS - 1)
            w[-1] = w[WORDS - 1], next -= WORDS, twist(w);
        const int64_t pairs = smaller(count, (WORDS - next) / 2);
        for (int64_t i = 0; i < pairs; i++) {
            const uint32_t a = tempered(w[next + 2 * i]) & 0x1fffff;
            const uint32_t b = tempered(w[next + 2 * i + 1]);
            out[i] = (a < high) | ((a == high) & (b < low)) ? boost : 0;
        }
        out += pairs, count -= pairs, next += 2 * pairs;
        state->next = next, state->left = WORDS + 1 - next;
    }
    for (int i = 0; i < WORDS; i++)
        state->words[i] = w[i];
}
