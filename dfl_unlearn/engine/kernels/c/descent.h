/* Parameter updates: SGD with or without momentum, and Adam. */

/* Mirrors `_Rule` in compiled.py; `clip` is 0 for none, `shrink` is AdamW's decay. */
typedef struct {
    double l2, weight_decay, momentum, clip, beta1, beta2, eps, shrink;
} Rule;

/* One peer's step; `velocity` is NULL for vanilla SGD, `squares` unless Adam. */
typedef struct {
    const Rule *rule;
    double rate;
    REAL step, decay;
    REAL *theta, *velocity, *squares;
    REAL corrected, root; /* Adam's bias-corrected learning rate and divisor */
} Motion;

static void adam(const Motion *how, REAL *restrict theta, REAL *restrict means,
                 REAL *restrict squares, const REAL *restrict gradient, int64_t count)
{
    const Rule *r = how->rule;
    const REAL fresh = 1 - r->beta1, keep = r->beta2, rest = 1 - r->beta2, eps = r->eps;
    const REAL left = 1 - how->rate * r->shrink, decay = how->decay;
    const REAL step = how->corrected, root = how->root;
    for (int64_t i = 0; i < count; i++) {
        const REAL g = gradient[i] + decay * theta[i];
        means[i] += fresh * (g - means[i]);
        squares[i] = rest * g * g + keep * squares[i];
        theta[i] = theta[i] * left - step * means[i] / (sqrt(squares[i]) / root + eps);
    }
}

/* Update `count` parameters from `at` (none if -1); return the squared gradient
   norm. */
APART double descend(const Motion *how, int64_t at, const REAL *restrict gradient,
                     int64_t count)
{
    if (at < 0)
        return 0;
    REAL *restrict theta = how->theta + at;
    REAL *restrict velocity = how->velocity ? how->velocity + at : 0;
    const REAL step = how->step, decay = how->decay, keep = how->rule->momentum;
    if (how->squares)
        adam(how, theta, velocity, how->squares + at, gradient, count);
    else if (step > 0 && velocity)
        for (int64_t i = 0; i < count; i++) {
            velocity[i] = keep * velocity[i] + (gradient[i] + decay * theta[i]);
            theta[i] -= step * velocity[i];
        }
    else if (step > 0)
        for (int64_t i = 0; i < count; i++)
            theta[i] = theta[i] * (1 - step * decay) - step * gradient[i];
    return squared(gradient, count);
}
