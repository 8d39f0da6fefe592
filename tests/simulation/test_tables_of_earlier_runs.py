"""A run on a table finds its file and its rows after both have moved."""

from pathlib import Path

import numpy as np
import pytest

from dfl_unlearn import PeerData, load_run, simulate
from dfl_unlearn.data.record_lookup import locate_records, record_warnings
from dfl_unlearn.data.source_row_positions import (
    Encoding,
    SourceLayout,
    restored_candidates,
)
from dfl_unlearn.errors import DflUnlearnError


def visits(file, deleted=()):
    """Write and read a table whose first feature is the row's original position."""
    rows = [f"{'aabcd'[k % 5]},{k},{k % 2}\n" for k in range(80) if k not in deleted]
    Path(file).write_text("clinic,x,ill\n" + "".join(rows))
    return PeerData.from_table(
        file, "ill", peer="clinic", features="x", statistics="none"
    )


@pytest.mark.parametrize("file", ["v.csv", "data/v.csv", "../v.csv"])
def test_a_run_opens_after_its_project_has_moved(tmp_path, monkeypatch, file):
    (tmp_path / "old/work/data").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "old/work")
    run = simulate("ring", visits(file), "logistic", rounds=2, folder="runs/a")
    monkeypatch.chdir(tmp_path)
    Path("old").rename("new")
    assert load_run("new/work/runs/a").digest == run.digest
    visits(f"new/work/{file}", deleted=[3])
    with pytest.raises(DflUnlearnError, match=r"new/.*v\.csv has changed"):
        load_run("new/work/runs/a")


def test_a_request_says_that_a_layout_of_format_3_renumbers_the_rows(tmp_path):
    data = visits(tmp_path / "v.csv")
    dropped = np.isin(np.arange(len(data.store)), [0, 1, 2])
    deleted = data.origin[dropped].tolist()
    encoding = Encoding(peer_names=data.peer_names, num_classes=2, classes=None)

    def reopened(layout):
        source = visits(tmp_path / "v.csv", deleted)
        return next(restored_candidates(source, layout, encoding, [dropped]))

    present = SourceLayout.of(data)
    assert "as they were before" in record_warnings(reopened(present), ["50"])[0]
    kept = "offsets", "test_owner", "held_out", "own_tests"
    layout = SourceLayout(
        origin=np.searchsorted(np.flatnonzero(~data.held_out), data.origin),
        **{name: getattr(present, name) for name in kept},
    )
    for _ in ("as stored", "after the next commit"):
        earlier, row = reopened(layout), int(data.origin.max())
        named = [str(row - len(deleted))]
        assert earlier.store.inputs[locate_records(earlier, named)[0]].item() == row
        assert "as in the source today" in record_warnings(earlier, named)[0]
        layout = SourceLayout.of(earlier)
