"""A case's identity comes from what the user gave, and from nothing private of ours."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from dfl_unlearn.experiment.sweeps.earlier_digests import StructureDigester
from dfl_unlearn.unlearning.algorithm_release import VERSION_0_4, algorithms_of

import dfl_unlearn as dfl
from dfl_unlearn.errors import ConfigMismatchError
from dfl_unlearn.experiment.sweeps import case_input_digests
from dfl_unlearn.experiment.sweeps.case_input_digests import input_digests
from dfl_unlearn.graph import load_graph, partition_graph, peers_of
from tests.released.user_objects import MODELS, identities, objects

REQUEST = dfl.ForgetRequest.samples(1, [0, 2])
DRAWN = f"{MODELS}OBJECTS = DRAWN"
INTERNAL = (
    "TextLossModule GraphNet GraphAttention CustomLoss SingleOutput LinearizationPoint "
    "TablePreprocessing _PairedUnits _ResidualBlock _FloatTargetLoss _LinearizedModule "
    "_initial_state_hook _as_tokens _identity_loss _averages_labels"
)


def finished(folder):
    return {x: x.stat().st_mtime_ns for x in folder.glob("*/*/case.json")}


@pytest.mark.long
def test_renamed_classes_new_attributes_and_other_rounding_change_no_case(tmp_path):
    pytest.importorskip("peft")
    package = Path(dfl.__file__).parent
    later = shutil.copytree(package, tmp_path / "dfl_unlearn")
    names = re.compile(rf"""(?<!["\w])({INTERNAL.replace(" ", "|")})\b""")
    constructors = re.compile(r"^( +)(super\(\).__init__\(\)|self.l2 = .*)$", re.M)
    renamed = set()
    for file in later.rglob("*.py"):
        source = file.read_text()
        renamed.update(names.findall(source))
        changed = names.sub(r"\1Later", source)
        changed = constructors.sub(r"\1\2; self.added_later = [7]", changed)
        if changed != source:
            file.write_text(changed)
    assert renamed == set(INTERNAL.split())
    script = (
        "import json, user_objects as u\n"
        "assert u.objects()['model'].added_later\n"
        "print(json.dumps(u.identities()))"
    )
    rounding = {"ATEN_CPU_CAPABILITY": "default", "MKL_CBWR": "COMPATIBLE"}
    shutil.copy(Path(__file__).with_name("user_objects.py"), tmp_path)
    printed = subprocess.check_output(
        [sys.executable, "-c", script], cwd=tmp_path, env=os.environ | rounding
    )
    assert json.loads(printed) == identities()


@pytest.mark.parametrize(
    ("old", "new", "keys"),
    [
        ("smooth=True", "smooth=False", {"smooth", "linearized"}),
        ("width=6", "width=8", {"huber"}),
        ("beta=0.75", "beta=0.5", {"tokens"}),
        ("1.5", "2.5", {"gain"}),  # no layer draws this parameter
        ("factor=2", "factor=3", {"own"}),
        ("peers=1", "peers=2", {"gat"}),
        ('"gat")', '"gcn")', {"gat"}),
        ("seed=4", "seed=5", {"linearized"}),
    ],
)
def test_a_changed_argument_of_a_model_is_noticed(old, new, keys):
    before, after = (
        input_digests({"case": objects(program)})["case"]
        for program in (DRAWN, DRAWN.replace(old, new))
    )
    assert {key for key in before if before[key] != after[key]} == keys


@pytest.mark.long
@pytest.mark.parametrize(("factor", "kept"), [(1 + 2**-23, True), (1.01, False)])
def test_a_sweep_of_0_5_keeps_its_cases_if_a_draw_rounds_differently(
    factor, kept, tmp_path, monkeypatch
):
    data, model = peers_of(partition_graph(load_graph("karate"), peers=3), "gcn")
    base = {"topology": {"use": "path", "n": 3}, "data": data, "model": model}
    sweep = dfl.Sweep(base=base, axes={"training.rounds": [2]}, seeds=[1, 0])
    digest, draw = case_input_digests.input_digest, dfl.FlatModel.init
    with monkeypatch.context() as patch:
        patch.setattr(
            case_input_digests, "input_digest", lambda x: digest(x, StructureDigester)
        )
        patch.setattr(dfl.FlatModel, "init", lambda *given: draw(*given) * factor)
        dfl.run_sweep(sweep, tmp_path)
    before = finished(tmp_path)
    dfl.run_sweep(sweep, tmp_path)
    assert (finished(tmp_path) == before) == kept


@pytest.mark.long
@pytest.mark.parametrize("wrapped", [lambda method: method, dfl.AtPeer.for_network])
def test_a_sweep_of_0_4_keeps_the_case_of_a_stated_default(wrapped, tmp_path, caplog):
    def program(ratio=0.5):
        base = {
            "topology": {"use": "path", "n": 3},
            "data": "gaussian-classes",
            "forget": REQUEST,
            "unlearning": wrapped(dfl.methods.get("salun")(ratio=ratio)),
            "evaluation": {"metrics": ["test-accuracy"]},
        }
        dfl.run_sweep(dfl.Sweep(base=base, axes={"training.rounds": [2]}), tmp_path)
        return finished(tmp_path)

    with algorithms_of(VERSION_0_4):
        before = program()
    assert program() == before != {}
    assert "keeps the settings of its name" in caplog.text
    with pytest.raises(ConfigMismatchError):
        program(ratio=0.25)


@pytest.mark.long
def test_a_language_model_keeps_the_name_that_0_4_gave_it(tmp_path, monkeypatch):
    pytest.importorskip("transformers")
    from dfl_unlearn import language
    from dfl_unlearn.language.tiny import TinySpec, authors, untrained

    model = untrained(authors(2), TinySpec(width=16, layers=1))
    data = language.peers_of(model, [range(2), range(2, 5)])
    base = {"topology": {"use": "path", "n": 2}, "data": data, "model": model}

    def program(rounds):
        dfl.run_sweep(dfl.Sweep(base=base, axes={"training.rounds": rounds}), tmp_path)
        return finished(tmp_path)

    with monkeypatch.context() as patch, algorithms_of(VERSION_0_4):
        patch.setattr(type(model), "name_in_sweeps", "_TextLossModule")
        before = program([1])
    after = program([1, 2])
    assert (len(after), before.items() < after.items()) == (2, True)
    for case in after:  # like that version's, they begin at drawn weights
        params = dfl.load_run(case.parent, data=data, model=model).state.params[0]
        drawn = model.init(dfl.RngTree(0))
        assert torch.dist(params, drawn) < torch.dist(params, model.start)


def test_an_edited_layer_of_a_model_of_the_zoo_is_noticed():
    model = dfl.zoo.build("mlp", input_shape=(4,), num_classes=3)
    before = case_input_digests.input_digest(model)
    *_, (_, last) = model.modules()
    last.register_forward_hook(lambda layer, inputs, outputs: 2 * outputs)
    assert case_input_digests.input_digest(model) != before
