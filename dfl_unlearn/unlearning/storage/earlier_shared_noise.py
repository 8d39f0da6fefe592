"""Detection of attempts that share a noise vector, in run folders of version 0.1.0.

Such folders key noise by request rather than by attempt, and must keep doing so for
replays to match. Two protocols tried on one request can then draw the same vector at
two scales. An observer of both releases can cancel the noise, so the later guarantee
holds only against observers of one of them.
"""

from dataclasses import replace

from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.simulation.folder.run_folder import RunFolder
from dfl_unlearn.simulation.folder.run_io import LEDGER
from dfl_unlearn.unlearning.contracts import Outcome
from dfl_unlearn.unlearning.storage.attempt_folders import ATTEMPT


def downgrade_if_noise_shared(outcome: Outcome, folder: RunFolder, at: str) -> Outcome:
    """Downgrade a certificate whose noise another attempt in the folder also drew.

    ``certified`` becomes conditional and names the other attempts. ``outcome`` must
    not have been written yet.
    """
    certificate = outcome.certificate
    if certificate is None or certificate.status != "certified":
        return outcome
    own = _noise_streams(outcome.ledger, outcome.run.ledger)
    others = []
    for place in sorted(folder.path("outcomes").glob(f"*/{LEDGER}")):
        name = place.parent.name
        if _stored_protocol(folder, f"outcomes/{name}") == _stored_protocol(folder, at):
            continue  # this attempt, or a repetition of the same release
        if own & _noise_streams(PrivacyLedger.load(place), outcome.run.ledger):
            others.append(name)
    if not others:
        return outcome
    reason = (
        f"noise of its own: shared with {', '.join(others)}, as in all folders of "
        "version 0.1.0; the guarantee holds only against observers who do not see "
        "both"
    )
    lowered = replace(certificate, status="certified_conditional", reasons=(reason,))
    return replace(outcome, certificate=lowered)


def _noise_streams(ledger: PrivacyLedger, before: PrivacyLedger) -> set[str]:
    """Return the random streams from which an attempt's releases drew noise."""
    new = ledger.entries[len(before.entries) :]
    return {e.stream for e in new if e.noise_drawn and e.noise_mode == "simulated"}


def _stored_protocol(folder: RunFolder, at: str) -> object:
    """Return the stored protocol and hyperparameters of an attempt."""
    place = f"{at}/{ATTEMPT}"
    return folder.read_json(place)["protocol"] if folder.path(place).is_file() else at
