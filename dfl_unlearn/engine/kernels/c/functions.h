/* Activations and losses with their derivatives.

The C library's exp is scalar. For float, activations therefore use a polynomial that
compilers can vectorize. */

#define SINGLE (sizeof(REAL) == sizeof(float))

/* exp(x) - less for x <= 0, where `less` is 0 or 1; NaN propagates */
INLINE REAL decayed(REAL x, const int less)
{
    if (!SINGLE)
        return less ? expm1(x) : exp(x);
    /* x = n log 2 + r. Adding 1.5 * 2^23 rounds, and leaves n in the last bits. */
    const float held = x < -87 ? -87 : x;
    union {
        float real;
        uint32_t bits;
    } power = {held * 1.44269504f + 12582912};
    const float n = power.real - 12582912;
    const float r = held - n * 0.693359375f + n * 2.12194440e-4f;
    power.bits = (power.bits + 127) << 23;
    const float tail = 1.f / 24 + r * (1.f / 120 + r * (1.f / 720 + r * (1.f / 5040)));
    const float taylor = r + r * r * (0.5f + r * (1.f / 6 + r * tail));
    return x < -87 ? -less : power.real * taylor + (power.real - less);
}

INLINE REAL sigmoid(REAL x)
{
    const REAL small = decayed(-fabs(x), 0);
    return (x >= 0 ? 1 : small) / (1 + small);
}

INLINE REAL hyperbolic(REAL x) /* tanh */
{
    const REAL less = decayed(-2 * fabs(x), 1);
    return copysign(less / (2 + less), x);
}

INLINE REAL soft_hyperbolic(REAL x) /* tanh(log(1 + exp(x))) */
{
    const REAL small = decayed(-fabs(x), 0);
    const REAL above = x >= 0 ? 1 + 2 * small : small * (small + 2);
    return above / (above + (x >= 0 ? 2 * small * small : 2));
}

/* The normal distribution function, given exp(-x^2 / 2). For float it is within 1e-7,
   by Abramowitz and Stegun (1964), Handbook of mathematical functions, 26.2.17. */
INLINE REAL normal(REAL x, REAL bell)
{
    if (!SINGLE)
        return erfc(-x * 0.7071067811865476) / 2;
    const REAL t = 1 / (1 + 0.2316419f * fabs(x));
    const REAL higher = 1.781477937f + t * (-1.821255978f + t * 1.330274429f);
    const REAL tail =
        0.39894228f * bell * t * (0.319381530f + t * (-0.356563782f + t * higher));
    return x >= 0 ? 1 - tail : tail;
}

/* For every x, compute an intermediate t, the output y and the derivative */
#define EACH(term, output, derivative)                                                 \
    for (int64_t i = 0; i < count; i++) {                                              \
        const REAL x = in[i], t = term, y = output;                                    \
        out[i] = y, slope[i] = derivative;                                             \
    }                                                                                  \
    break

APART void activate(const Operation *op, const REAL *restrict in, REAL *restrict out,
                    REAL *restrict slope, int64_t count)
{
    const REAL a = op->a, b = op->b, cubic = 0.044715;
    const REAL density = 0.3989422804014327; /* 1 / sqrt(2 pi) */
    switch (op->kind) {
    case RELU: EACH(x > 0 ? 1 : 0, x < 0 ? 0 : x, t);
    case LEAKY_RELU: EACH(x > 0 ? 1 : a, t * x, t);
    case CLAMP: EACH(x < a ? a : x, t > b ? b : t, (x > a) & (x < b) ? 1 : 0);
    case SMELU:
        EACH(x < -a ? 0 : (x + a) / (2 * a), x >= a ? x : a * t * t, x >= a ? 1 : t);
    case ELU: EACH(a * decayed(-fabs(x), 1), x > 0 ? x : t, x > 0 ? 1 : t + a);
    case TANH: EACH(hyperbolic(x), t, 1 - y * y);
    case SIGMOID: EACH(sigmoid(x), t, y * (1 - y));
    case SILU: EACH(sigmoid(x), x * t, t + y * (1 - t));
    case SOFTPLUS:
        EACH(a * x, t > b ? x : log1p(exp(t)) / a, t > b ? 1 : sigmoid(t));
    case GELU:
        EACH(decayed(-x * x / 2, 0), x * normal(x, t), normal(x, t) + density * x * t);
    case GELU_TANH:
        EACH(sigmoid(4 * density * x * (1 + cubic * x * x)), x * t,
             t + y * (1 - t) * 4 * density * (1 + 3 * cubic * x * x));
    case MISH: EACH(soft_hyperbolic(x), x * t, t + x * (1 - t * t) * sigmoid(x));
    }
}

APART void add_products(REAL *restrict to, const REAL *restrict x,
                        const REAL *restrict y, int64_t count)
{
    for (int64_t i = 0; i < count; i++)
        to[i] += x[i] * y[i];
}

static void log_softmax(const REAL *in, REAL *out, int64_t count)
{
    REAL top = in[0], sum = 0;
    for (int64_t i = 1; i < count; i++)
        top = in[i] > top ? in[i] : top;
    for (int64_t i = 0; i < count; i++)
        sum += exp(in[i] - top);
    for (int64_t i = 0; i < count; i++)
        out[i] = in[i] - top - log(sum);
}

static void log_softmax_back(REAL *to, const REAL *delta, const REAL *out,
                             int64_t count)
{
    REAL sum = 0;
    for (int64_t i = 0; i < count; i++)
        sum += delta[i];
    for (int64_t i = 0; i < count; i++)
        to[i] += delta[i] - exp(out[i]) * sum;
}

enum { CROSS_ENTROPY, BINARY_LOGISTIC, SQUARED };

/* Return a sample's loss; overwrite its outputs with their deltas times `weight`. */
static double loss_and_delta(int64_t loss, int64_t outputs, REAL *z, double label,
                             REAL weight)
{
    if (loss == CROSS_ENTROPY) {
        REAL top = z[0], sum = 0;
        for (int64_t o = 1; o < outputs; o++)
            top = z[o] > top ? z[o] : top;
        const REAL right = z[(int64_t)label] - top;
        for (int64_t o = 0; o < outputs; o++)
            sum += z[o] = exp(z[o] - top);
        for (int64_t o = 0; o < outputs; o++)
            z[o] *= weight / sum;
        z[(int64_t)label] -= weight;
        return log(sum) - right;
    }
    const REAL y = label, x = z[0];
    if (loss == SQUARED) {
        z[0] = weight * (x - y);
        return (x - y) * (x - y) / 2;
    }
    const REAL small = exp(-fabs(x));
    z[0] = weight * ((x >= 0 ? 1 : small) / (1 + small) - y);
    return (x > 0 ? x : 0) + log1p(small) - y * x;
}
