"""A library that lacks a private name which the package replaces is refused."""

import sys
from types import SimpleNamespace

import pytest
import torch
from torch.utils.checkpoint import checkpoint

from dfl_unlearn.data.formats import mnist_cifar
from dfl_unlearn.engine.ray import runtime
from dfl_unlearn.errors import DependencyError, RayVersionError
from dfl_unlearn.models.modules import activation_checkpoints

CIFAR = SimpleNamespace(loader="CIFAR10", digests={})


@pytest.mark.parametrize("lost", ["start_api_server", "set_sigterm_handler"])
def test_a_ray_without_a_patched_function_is_not_started(lost, monkeypatch):
    module = SimpleNamespace(start_api_server=None, set_sigterm_handler=None)
    delattr(module, lost)
    private = SimpleNamespace(services=module, utils=module, ray_constants=module)
    ray = SimpleNamespace(__version__="2.99.0", _private=private, is_initialized=bool)
    monkeypatch.setitem(sys.modules, "ray", ray)
    monkeypatch.setattr(runtime, "_prepared", [])
    message = rf"{lost}.*got 2\.99\.0 without it; pip install 'ray>="
    with pytest.raises(RayVersionError, match=message), runtime.ray_session(1):
        pass


def test_a_torchvision_that_would_unpickle_unverified_files_is_refused(monkeypatch):
    datasets = pytest.importorskip("torchvision.datasets")
    assert "_load_meta" in vars(mnist_cifar._verified_dataset_class(CIFAR))
    monkeypatch.delattr(datasets.CIFAR10, "_load_meta")
    with pytest.raises(DependencyError, match=r"must have CIFAR10\._load_meta"):
        mnist_cifar._verified_dataset_class(CIFAR)


def test_a_torch_whose_checkpoints_cannot_be_replaced_refuses_only_those(monkeypatch):
    monkeypatch.setattr(activation_checkpoints, "_ORIGINAL", {})
    guarded = activation_checkpoints.without_checkpoints()
    x = torch.ones(2, requires_grad=True)
    assert guarded(torch.sin)(x).equal(x.sin())
    with pytest.raises(DependencyError, match="activation checkpoints"):
        guarded(checkpoint)(torch.sin, x, use_reentrant=False)
