"""Without the libraries of the extra, every entrance says how to install them."""

import sys

import pytest
from torch import nn

from dfl_unlearn import cli
from dfl_unlearn.errors import DependencyError
from dfl_unlearn.language import metrics, tiny
from dfl_unlearn.language.dependencies import check_installed
from dfl_unlearn.language.models import LoraModel, ModelSpec, load_network
from dfl_unlearn.language.multimodal import tiny as visual
from dfl_unlearn.language.multimodal.loading import load_visual_network

for needed in ("transformers", "peft", "rouge_score"):  # each test hides only one
    pytest.importorskip(needed, reason="needs pip install '.[language]'")

REMEDY = r"run pip install '\.\[language\]'"
SPEC = ModelSpec(name="nowhere")
ENTRANCES = [
    ("transformers", lambda: tiny.untrained(tiny.authors(1))),
    ("tokenizers", lambda: tiny.untrained(tiny.authors(1))),
    ("transformers", lambda: tiny.tokenizer(tiny.authors(1))),
    ("transformers", lambda: load_network(SPEC)),
    ("transformers", visual.untrained),
    ("transformers", lambda: load_visual_network(SPEC)),
    ("peft", lambda: LoraModel(nn.Linear(2, 2), None)),
    ("rouge_score", lambda: metrics.rouge_l("one", "two")),
]


@pytest.mark.parametrize(("library", "enter"), ENTRANCES)
def test_each_entrance_names_the_library_and_the_command(library, enter, monkeypatch):
    monkeypatch.setitem(sys.modules, library, None)
    name = library.replace("_", "-")
    with pytest.raises(DependencyError, match=f"{name}: must be .* got none; {REMEDY}"):
        enter()


@pytest.mark.parametrize(
    ("library", "arguments"),
    [("transformers", []), ("tokenizers", []), ("peft", ["--method", "lune"])],
)
def test_the_command_ends_before_anything_is_computed(
    library, arguments, monkeypatch, capsys
):
    if library == "peft":
        pytest.importorskip("transformers")
    monkeypatch.setitem(sys.modules, library, None)
    with pytest.raises(SystemExit) as end:
        cli.main(["language", *arguments])
    assert end.value.code == DependencyError.exit_code == 2
    said = capsys.readouterr()
    assert said.err.splitlines() == [
        f"DependencyError: {library}: must be installed for language models, got none; "
        "run pip install '.[language]' in a checkout of dfl_unlearn"
    ]
    assert not said.out


def test_a_library_that_does_not_start_is_told_from_one_that_is_not_there(
    tmp_path, monkeypatch
):
    (tmp_path / "half_installed.py").write_text("import nothing_of_this_name")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(DependencyError, match="got No module named 'nothing_of_this"):
        check_installed("half_installed")
