"""The claim of retraining: exact, where nothing else carries the forgotten rows."""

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
    """Return the certificate of a network that was trained again."""
    return certify_exact(
        run,
        request,
        method="retrain",
        assumptions=(
            Assumption(
                name="training data",
                value="retained rows only",
                source="proven",
                note="started again from the initial parameters; the forgotten "
                "rows have weight 0 in every step",
            ),
            *without_leaver(run, request).conditions(request, steps=False),
            *members_assumed(run, transport),
        ),
        notes=(
            "the forgotten rows' places in the batches stay empty: how many rows "
            "each peer stores, and which of them are gone, is taken as public",
        ),
    )
