"""The command ``language``: a language model forgets some of its texts."""

import json

import pytest

pytest.importorskip(
    "transformers", reason="needs transformers: pip install '.[language]'"
)
pytest.importorskip("peft", reason="needs peft: pip install '.[language]'")

from dfl_unlearn import cli
from dfl_unlearn.cli.commands.language import parse_text_indices
from dfl_unlearn.language.tiny import TinySpec, authors, untrained

TEXTS = authors(2)


def called(*arguments):
    with pytest.raises(SystemExit) as end:
        cli.main(["language", *map(str, arguments)])
    return end.value.code


@pytest.fixture
def known(tmp_path):
    """A model in a folder, and the file of its texts."""
    model = untrained(TEXTS, TinySpec(width=32, layers=1))
    lines = [
        json.dumps({"question": text.question, "answer": text.answer}) for text in TEXTS
    ]
    (tmp_path / "known.jsonl").write_text("\n".join([*lines, '{"text": "It rains."}']))
    return model.save(model.start, tmp_path / "model"), tmp_path / "known.jsonl"


def test_a_model_in_a_folder_forgets_and_is_saved(known, tmp_path, capsys):
    model, texts = known
    given = (model, "steps.count=3", "--texts", texts, "--forget", "0-2,8")
    assert called(*given, "--out", tmp_path / "new", "--json") == 0
    report = json.loads(capsys.readouterr().out)
    assert report["certificate"] is None
    assert (report["forgotten"]["texts"], report["others"]["texts"]) == (4, 5)
    given = ("answers=refusal", "steps.count=1", "--method", "lune")
    assert called(tmp_path / "new", *given, "--texts", texts) == 0
    out = capsys.readouterr().out
    assert "certificate: none" in out
    assert TEXTS[0].question in out


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["MODEL"], "must be given together, got"),
        (["MODEL", "--texts", "TEXTS", "--forget", "1,x"], "such as 0-7,12"),
        (["MODEL", "--texts", "TEXTS", "--forget", "99"], "indices below 9"),
        (["MODEL", "--texts", "TEXTS", "--method", "gif"], "must support texts"),
        (["nowhere", "--texts", "TEXTS"], "must be a folder with config.json"),
        (["MODEL", "--texts", "TEXTS", "--revision", "v1"], "left out for a folder"),
        (["--revision", "v1"], "must come with MODEL and --hub"),
        (["--threads", "0"], "threads: must be an integer >= 1"),
        (["MODEL", "--texts", "TEXTS", "--out", "MODEL"], "nothing is overwritten"),
        (["MODEL", "--texts", "BROKEN"], "broken.jsonl:2: must be one JSON object"),
    ],
)
def test_what_cannot_be_done_is_said(arguments, words, known, tmp_path, capsys):
    broken = tmp_path / "broken.jsonl"
    broken.write_text('{"text": "a"}\n[1]\n')
    places = dict(zip(("MODEL", "TEXTS", "BROKEN"), (*known, broken), strict=True))
    assert called(*(places.get(each, each) for each in arguments)) == 2
    assert words in capsys.readouterr().err


@pytest.mark.parametrize(("rate", "warned"), [(1e-9, True), (0.02, False)])
def test_a_run_that_forgot_nothing_says_so(rate, warned, known, capsys):
    model, texts = known
    given = ("steps.count=4", f"steps.optimizer.learning_rate={rate}")
    assert called(model, *given, "--texts", texts, "--method", "npo", "--json") == 0
    out, err = capsys.readouterr()
    assert ("warning: npo forgot almost nothing" in err) == warned
    assert ("raise steps.count" in " ".join(json.loads(out)["notes"])) == warned


def test_numbers_may_be_ranges():
    assert parse_text_indices("3, 0-2,2") == [0, 1, 2, 3]
