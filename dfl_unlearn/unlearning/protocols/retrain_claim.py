"""Certificate of retraining: exact, unless other state depends on the forget set."""

from dfl_unlearn._base.assumption import Assumption
from dfl_unlearn.accounting.certificate import Certificate
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.messages.transport import Transport
from dfl_unlearn.engine.run import TrainedRun
from dfl_unlearn.unlearning.certificates.exact import certify_exact
from dfl_unlearn.unlearning.requests.departure import without_leaver
from dfl_unlearn.unlearning.requests.membership import members_assumed


def retraining_certificate(
    run: TrainedRun, request: ForgetRequest, transport: Transport
) -> Certificate:
    """Return the certificate of retraining from scratch."""
    return certify_exact(
        run,
        request,
        method="retrain",
        assumptions=(
            Assumption(
                name="training data",
                value="retain set only",
                source="proven",
                note="restarted from the initial parameters; the forgotten samples "
                "have weight 0 in every step",
            ),
            *without_leaver(run, request).conditions(request, steps=False),
            *members_assumed(run, transport),
        ),
        notes=(
            "the forgotten samples' positions in the batches stay empty: their "
            "indices and the number of samples at each peer are treated as public",
        ),
    )
