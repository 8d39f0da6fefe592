"""Texts and pictures have ids, checked contents and a complete erasure."""

from dataclasses import replace

import pytest

from dfl_unlearn import (
    ForgetRequest,
    SimulationConfig,
    commit_outcome,
    load_run,
    simulate,
    unlearn,
)
from dfl_unlearn.errors import DataMismatchError
from dfl_unlearn.language import peers_of
from tests.graph.test_erased_graphs import files

pytestmark = pytest.mark.long
CONFIG = SimulationConfig.plain(rounds=2)


@pytest.fixture(params=["text_peers", "picture_peers"])
def model(request):
    pytest.importorskip("transformers")
    pytest.importorskip("peft")
    from language import small_language

    _, model = getattr(small_language, request.param)()
    ids = ["ann", "bob", "cy", "bob", "di", "ed", "flo", "gus"]
    return model.on(
        [replace(x, id=name) for x, name in zip(model.texts[:8], ids, strict=True)]
    )


def inputs(model, texts, shares):
    model = model.on(texts)
    return {"data": peers_of(model, shares), "model": model}


def changed(texts, k):
    picture = getattr(texts[k], "picture", None)
    change = (
        {"answer": texts[k].answer * 2} if picture is None else {"picture": ~picture}
    )
    return [*texts[:k], replace(texts[k], **change), *texts[k + 1 :]]


@pytest.mark.matrix(cover=())
@pytest.mark.parametrize("shares", [[[4, 1], [0, 3, 2]], [[4, 1, 6], [0, 3, 2, 5, 7]]])
def test_two_worlds_give_equal_folders_without_the_forgotten_lines(
    model, shares, tmp_path
):
    edited = [text for text in model.texts[::-1] if text.id != "bob"]
    folders = [tmp_path / world / "run" for world in "ab"]
    for folder, texts in zip(
        folders, [model.texts, changed(model.texts, 1)], strict=True
    ):
        run = simulate(
            "path", **inputs(model, texts, shares), config=CONFIG, folder=folder
        )
        commit_outcome(unlearn(run, ForgetRequest.records("bob"), "retrain")).erase()
        run = load_run(folder, **inputs(model, edited, [[0], [1, 2]])).train(1)
    assert files(folders[0]) == files(folders[1])
    held = [text.id for text in run.model.texts_of(run.data.local(1))]
    assert held[:2] == ["ann", "cy"]
    assert ForgetRequest.records("cy").resolve(run.data).items == ((2,),)


def test_a_changed_retained_text_is_refused(model, tmp_path):
    shares = [[4, 1], [0, 3, 2]]
    run = simulate(
        "path", **inputs(model, model.texts, shares), config=CONFIG, folder=tmp_path
    )
    for name in ("gus", "bob", "ann"):  # the first is only held out
        with pytest.raises(DataMismatchError, match="run's texts"):
            load_run(tmp_path, **inputs(model, changed(model.texts, 2), shares))
        run = commit_outcome(unlearn(run, ForgetRequest.records(name), "retrain"))


@pytest.mark.matrix(cover=())
def test_a_peer_joins_an_erased_run_with_appended_texts(model, tmp_path):
    given = inputs(model, model.texts[:6], [[4, 1], [0, 3, 2]])
    run = simulate("path", **given, config=CONFIG, folder=tmp_path)
    commit_outcome(unlearn(run, ForgetRequest.records("bob"), "retrain")).erase()
    given["model"] = model
    load_run(tmp_path, **given).join(model.rows([6, 7]), [0], ids=["flo", "gus"])
    run = load_run(tmp_path, **given).train(1)
    commit_outcome(unlearn(run, ForgetRequest.records("flo"), "retrain")).erase()
    run = load_run(tmp_path, **given)
    assert [text.id for text in run.model.texts_of(run.data.local(2))] == ["gus"]
    assert not {"bob", "flo"} & {text.id for text in run.model.texts}
