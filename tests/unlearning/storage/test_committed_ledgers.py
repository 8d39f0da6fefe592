"""A committed attempt keeps one line of its ledger, and the run has the others."""

import pytest
from networks import blobs

import dfl_unlearn as dfl
from dfl_unlearn.accounting.ledger.privacy_ledger import PrivacyLedger
from dfl_unlearn.errors import LedgerCorruptError


@pytest.fixture
def heads(tmp_path):
    """Commit three requests; return each attempt's file with its ledger's head."""
    run = dfl.simulate("path", blobs([12, 7, 9]), "logistic", rounds=3, folder=tmp_path)
    found = {}
    for peer in range(3):
        outcome = dfl.unlearn(
            run, dfl.ForgetRequest.samples(peer, [0]), "newton-fisher"
        )
        run = dfl.commit_outcome(outcome)
        found[tmp_path / f"outcomes/r{peer}.newton-fisher/ledger.jsonl"] = (
            run.ledger.head
        )
    return found


@pytest.mark.parametrize("is_erased", [False, True])
def test_one_line_stands_for_the_whole_ledger(heads, tmp_path, is_erased):
    if is_erased:
        dfl.load_run(tmp_path, data=blobs([12, 7, 9])).erase()
    for count, (file, head) in enumerate(heads.items(), start=1):
        ledger = PrivacyLedger.load(file)
        assert (ledger.verify(), len(ledger.entries)) == (head, count)
        assert len(file.read_bytes().splitlines()) == 1


@pytest.mark.parametrize("damaged", ["run", "attempt"])
def test_a_change_is_found_although_the_lines_were_read_before(
    heads, tmp_path, damaged
):
    last = [*heads][-1]
    PrivacyLedger.load(last)
    file = tmp_path / "ledger.jsonl" if damaged == "run" else last
    file.write_bytes(file.read_bytes().replace(b'"round":', b'"round":1', 1))
    with pytest.raises(LedgerCorruptError, match="the line was changed"):
        PrivacyLedger.load(last)
