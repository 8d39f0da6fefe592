"""A name that a release adds leaves earlier programs as they were."""

import json
from dataclasses import dataclass
from pathlib import Path

import pandas as pd
import pytest

import dfl_unlearn as dfl
from dfl_unlearn.data.datasets import datasets
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.evaluation.audits.references.experiment_interface import audits
from dfl_unlearn.experiment.sweeps.objects_to_config import REGISTRIES
from dfl_unlearn.registry import ADDED_NAMES
from dfl_unlearn.reporting.plots.registry import plots
from dfl_unlearn.unlearning.contracts import unlearners
from dfl_unlearn.unlearning.protocol_json import form_of, protocol_of

ALL = {**REGISTRIES, "plots": plots, "audits": audits}
RESERVED = json.loads(
    (Path(dfl.__file__).parent / "_core/reserved_names.json").read_text()
)
DATA = {"use": "gaussian-classes", "per_class": 20, "dim": 4}
REQUEST = dfl.ForgetRequest.samples(1, [0, 2, 5])


@pytest.fixture(autouse=True)
def own_registries(monkeypatch):
    for registry in (*ALL.values(), unlearners):
        registry.names()
        for table in ("_entries", "_built_in", "_names"):
            monkeypatch.setattr(registry, table, dict(getattr(registry, table)))
    added = set(ADDED_NAMES)
    yield
    ADDED_NAMES.intersection_update(added)


def entry_of(module):
    def entry():
        """Do nothing."""

    entry.__module__ = module
    return entry


@dataclass(frozen=True, kw_only=True)
class TrainOn:
    def unlearn(self, run, request, rng):
        peers = dfl.ProtocolContext(self, run, request)
        peers.train(1)
        return peers.outcome()


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("kind", ALL)
def test_a_new_built_in_name_yields_to_the_user(kind, order):
    registry = ALL[kind]
    for module in ["script", "dfl_unlearn.later"][::order]:
        registry.register("new")(entry_of(module))
    assert registry.get("new").__module__ == "script"
    assert registry.get("builtin-new").__module__ == "dfl_unlearn.later"
    with pytest.raises(InvalidArgumentError, match="unique"):
        registry.register("new")(entry_of("another_script"))


@pytest.mark.parametrize("kind", ALL)
def test_only_the_names_of_the_first_release_are_refused(kind):
    registry, refused = ALL[kind], set()
    for name in filter(registry.is_built_in, registry.names()):
        try:
            registry.register(name)(entry_of("script"))
        except InvalidArgumentError:
            refused.add(name)
    assert refused == set(RESERVED.get(kind, "").split())


@pytest.mark.parametrize("name", ["fast-retrain", "fed-osd"])
def test_both_protocols_of_one_name_are_stored_as_themselves(name):
    built_in = unlearners.build(name)
    dfl.protocols.register(name)(TrainOn)
    assert unlearners.build(name) == TrainOn()
    for protocol in (built_in, TrainOn()):
        assert protocol_of(form_of(protocol)) == protocol


@pytest.mark.long
def test_a_study_never_calls_a_user_s_entry_in_place_of_ours(tmp_path):
    for kind, registry in ALL.items():
        later = set(registry.names()) - set(RESERVED.get(kind, "").split())
        for name in filter(registry.is_built_in, later):
            # It takes no argument, so any call fails.
            registry.register(name)(dfl.measures(default=False)(entry_of("script")))
    pd.DataFrame({"x": [0.5, 2, 3] * 30, "y": [0, 1] * 45}).to_csv(
        tmp_path / "rows.csv"
    )
    data = dfl.PeerData.from_table(tmp_path / "rows.csv", "y", peers=3)
    dfl.simulate("path", data, "logistic", rounds=3, folder=tmp_path / "run")
    run = dfl.load_run(tmp_path / "run")
    result = dfl.compare(run, REQUEST, ["newton-fisher", dfl.FastRetrain()])
    assert "builtin-fast-retrain" in str(result)
    assert result.plot().axes
    assert result.write_report(tmp_path / "report.html").is_file()


@pytest.mark.long
def test_a_user_s_dataset_called_table_gets_none_of_our_options(tmp_path):
    @datasets.register("table")
    def table(size: int = 20):
        return datasets.build("gaussian-classes", per_class=size)

    base = {"data": {"use": "table"}, "topology": {"use": "ring", "n": 3}}
    sweep = dfl.Sweep(base=base, axes={"training.rounds": [2]})
    for _ in range(2):
        dfl.run_sweep(sweep, tmp_path, jobs=1)
    (case,) = (tmp_path / "cases").iterdir()
    assert dfl.load_run(case).state.round == 2
