"""What the certificate of a user's protocol assumes, and that it rests on a release.

``second_world`` checks that its models follow from that release.
"""

from dfl_unlearn._core.assumption import Assumption
from dfl_unlearn.accounting.certificate import CLAIMED, Certificate
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.errors import SensitivityUnprovenError
from dfl_unlearn.unlearning.contracts import UnlearningProtocol, label_of
from dfl_unlearn.unlearning.protocol_json import has_plain_settings

MISSING_RELEASE = (
    "certificate: must cover a release, got one whose noise was never added; call "
    "release(value, certificate), and adopt() the result at every peer"
)
_PUBLIC_FIELDS = Assumption(
    name="fields of the protocol",
    value="objects such as models or functions",
    source="assumed",
    note="assumed not to depend on the forget set, as a trained model does; keep only "
    "numbers and texts in the fields, and take the rest from the ProtocolContext",
)


def stated_assumptions(
    protocol: UnlearningProtocol, sensitivity: float, proof: str
) -> tuple[Assumption, ...]:
    """Return what a certificate takes on the word of a protocol's author."""
    bound = Assumption(
        name="sensitivity",
        value=sensitivity,
        source="proven" if proof else "assumed",
        note=f"stated by {label_of(protocol)}: {proof or 'no proof is given'}",
    )
    # The second world cannot tell a public model in a field from a trained one.
    return (bound,) if has_plain_settings(protocol) else (bound, _PUBLIC_FIELDS)


def relies_on_noise(certificate: Certificate) -> bool:
    """Return whether a certificate states a guarantee that needs noise."""
    return certificate.status in CLAIMED and certificate.noise_std > 0


def check_released(certificate: Certificate | None, ledger: PrivacyLedger) -> None:
    """Reject a certificate of ``ProtocolContext.certify`` that has no release.

    Raises:
        SensitivityUnprovenError: If the ledger has no entry for its request.
    """
    if certificate is None or not relies_on_noise(certificate):
        return
    charged = {entry.request_id for entry in ledger.entries}
    if certificate.bound == "stated" and certificate.request_id not in charged:
        raise SensitivityUnprovenError(MISSING_RELEASE)
