"""A trained module takes the byte images on which it was trained."""

import io

import pytest
import torch

import dfl_unlearn as dfl

X = torch.randint(256, (90, 3, 4, 4), generator=torch.Generator().manual_seed(0)).byte()
Y = torch.arange(90) % 3
DATA = dfl.PeerData.from_tensors(
    [(X[:10], Y[:10]), (X[10:30], Y[10:30]), (X[30:70], Y[30:70])],
    test=(X[70:], Y[70:]),
)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_bytes_and_their_floats_give_the_runs_predictions(dtype):
    run = dfl.simulate("ring", DATA, "logistic", rounds=2, dtype=dtype)
    outcome = dfl.unlearn(run, dfl.ForgetRequest.whole_peer(0), "fine-tune")
    for source in (run, outcome):
        right = run.model.predict(source.state.params[1], X)
        for inputs in (X, X.to(right.dtype) / 255):
            torch.testing.assert_close(source.module(1)(inputs), right)


@pytest.mark.long
def test_the_module_can_be_saved_exported_and_trained_again():
    module = dfl.simulate("ring", DATA, "logistic", rounds=2).module(0)
    torch.save(module, io.BytesIO())
    exported = torch.export.export(module, (X,)).module()
    torch.testing.assert_close(exported(X), module(X))
    assert dfl.simulate("ring", DATA, module, rounds=1).model.convex
