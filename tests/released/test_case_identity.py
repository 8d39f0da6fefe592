"""A case's identity comes from what the user gave, and from nothing private of ours."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import dfl_unlearn as dfl
from dfl_unlearn.experiment.sweeps import case_input_digests
from dfl_unlearn.experiment.sweeps.case_input_digests import input_digests
from tests.released.user_objects import MODELS, PROGRAM, identities, objects

DRAWN = f"{MODELS}OBJECTS = DRAWN"
INTERNAL = (
    "TextLossModule GraphNet GraphAttention CustomLoss SingleOutput LinearizationPoint "
    "TablePreprocessing _PairedUnits _ResidualBlock _FloatTargetLoss _LinearizedModule "
    "_initial_state_hook _as_tokens _identity_loss _averages_labels"
)


def changed(program, old, new):
    """Return the objects that get another digest if a program is edited."""
    before, after = (
        input_digests({"case": objects(text)})["case"]
        for text in (program, program.replace(old, new))
    )
    return {key for key in before if before[key] != after[key]}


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
    assert changed(DRAWN, old, new) == keys


def test_an_edited_layer_of_a_model_of_the_zoo_is_noticed():
    model = dfl.zoo.build("mlp", input_shape=(4,), num_classes=3)
    before = case_input_digests.input_digest(model)
    *_, (_, last) = model.modules()
    last.register_forward_hook(lambda layer, inputs, outputs: 2 * outputs)
    assert case_input_digests.input_digest(model) != before


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("old", "new", "keys"),
    [
        ("0.25", "0.35", {"protocol"}),
        ("float = 0.5", "float = 0.6", {"protocol"}),
        ("0.75", "0.85", {"subclass"}),
        ("factory=tuple", "factory=list", {"subclass"}),
        ("[0, 2]", "[0, 3]", {"metric"}),
        ("/ 32", "/ 16", {"module", "model"}),
        ("0.125", "0.0", {"model"}),
        ("range(60)", "range(1, 61)", {"table"}),
    ],
)
def test_a_changed_program_is_noticed(old, new, keys):
    assert changed(PROGRAM, old, new) == keys
