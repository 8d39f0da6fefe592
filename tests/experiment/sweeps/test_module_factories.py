"""A class or a function builds the module under each seed; an object is shared."""

from functools import partial

import pytest
import torch
from torch import nn

import dfl_unlearn as dfl
from dfl_unlearn.errors import InvalidTypeError

DATA = dfl.PeerData.load("gaussian-classes", peers=3, partition="dirichlet")


class Net(nn.Sequential):
    def __init__(self, width=4):
        super().__init__(nn.Linear(10, width), nn.Tanh(), nn.Linear(width, 3))
        nn.init.constant_(self[2].bias, 0.25)  # an initialization of the user's own


def trained(model, seed, **options):
    return dfl.simulate("path", DATA, model, rounds=1, seed=seed, **options)


@pytest.mark.parametrize("build", [Net, lambda: Net(5), partial(Net, 6)])
def test_the_seed_alone_decides_the_initial_weights(build):
    before = torch.get_rng_state()
    first = trained(build, 1).model.start
    assert torch.get_rng_state().equal(before)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(99)
        again, other = (trained(build, seed).model.start for seed in (1, 2))
    assert first.equal(again)
    assert not first.equal(other)
    assert first[-3:].tolist() == [0.25] * 3


def test_a_stored_run_opens_with_its_class(tmp_path):
    run = trained(Net, 4, folder=tmp_path)
    assert dfl.load_run(tmp_path, model=Net).model.start.equal(run.model.start)


@pytest.mark.parametrize(
    ("build", "message"), [(nn.Linear, "without arguments"), (lambda: 3, "must return")]
)
def test_a_function_that_builds_no_module_is_rejected(build, message):
    with pytest.raises(InvalidTypeError, match=f"^model: .*{message}"):
        trained(build, 0)


@pytest.mark.long
def test_a_study_says_first_if_its_seeds_share_the_initial_weights(tmp_path):
    def study(model, **options):
        return dfl.benchmark("path", DATA, model, rounds=1, progress=False, **options)

    built = study(Net, seeds=[1, 2], folder=tmp_path)
    digests = [case.digest for case in built.view.cases]
    assert digests == [trained(Net, seed).digest for seed in (1, 2)]
    again = study(Net, seeds=[1, 2], folder=tmp_path)
    assert [x.seconds for x in again.view.cases] == [
        x.seconds for x in built.view.cases
    ]
    shared = study(Net(), seeds=[1, 2])
    assert "share the initial weights" in str(shared).splitlines()[0]
    for text in (shared.to_markdown(), shared._repr_html_()):
        assert "share the initial weights" in text
    assert "initial weights" not in f"{built}{study(Net(), seeds=[1])}"
