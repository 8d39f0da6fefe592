import pytest

from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.accounting.mechanisms import SampledGaussianMechanism
from dfl_unlearn.errors import InvalidArgumentError, InvalidPrivacyParameterError

SOUND = {"rate": 0.1, "noise_multiplier": 2.0, "steps": 50}


def test_poisson_samples_with_noise_at_every_step_are_charged_less():
    mechanism = SampledGaussianMechanism(**SOUND)
    ledger = PrivacyLedger()
    ledger.charge("less", "peer:1", ("public",), mechanism)
    full = SampledGaussianMechanism(rate=1.0, noise_multiplier=2.0, steps=50)
    ledger.charge("full", "peer:2", ("public",), full)
    less, more = (ledger.epsilon(f"peer:{i}", "public", 1e-5) for i in (1, 2))
    assert less < more / 5


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"rate": 2.0}, InvalidPrivacyParameterError),
        ({"adjacency": "replace_one"}, InvalidArgumentError),
    ],
)
def test_the_arguments_are_checked(change, error):
    with pytest.raises(error, match=f"{next(iter(change))}: must be"):
        SampledGaussianMechanism(**(SOUND | change))
