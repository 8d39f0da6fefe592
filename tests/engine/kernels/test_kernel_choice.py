"""What ``auto`` takes, and that a run does not suffer from the choice."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from networks import needs_a_compiler
from torch import nn

from dfl_unlearn import (
    ExecutionConfig,
    ForgetRequest,
    LocalSteps,
    PeerData,
    SimulationConfig,
    resume,
    simulate,
)
from dfl_unlearn.engine.kernels import compiler, selection, workload
from dfl_unlearn.errors import UnsupportedModelError
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.models.zoo import models
from dfl_unlearn.simulation.run_facts import RunFacts
from dfl_unlearn.simulation.simulator import retrain
from dfl_unlearn.simulation.trained_run import continuation_config

LARGE = SimulationConfig.plain(rounds=2, local=LocalSteps(steps=32, batch_size=4))
DATA = PeerData.load("digits", peers=8, seed=0)

chooses_compiled = pytest.mark.skipif(
    torch.backends.cpu.get_cpu_capability() not in ("AVX2", "AVX512"),
    reason="auto takes the compiled kernel with AVX2 only",
)


class Between(nn.Module):
    def __init__(self, layer, read=lambda x: x):
        super().__init__()
        self.layer, self.read, self.last = layer, read, nn.Linear(64, 10)

    def forward(self, x):
        return self.last(self.read(self.layer(x.view(-1, 8, 8))).flatten(1))


def own(*layers):
    return FlatModel(nn.Sequential(*layers), "cross-entropy")


def zoo(name, **fields):
    return models.build(name, input_shape=(64,), num_classes=10, **fields)


def recurrent(kind):
    return own(Between(kind(8, 8, batch_first=True), lambda found: found[0]))


class Remembering(nn.Module):
    def __init__(self, kept, change):
        super().__init__()
        self.kept, self.change = kept, change

    def forward(self, x):
        self.kept = self.change(self.kept, x)
        return x


def kernel_of(run):
    return run.info["arithmetic"]["kernel"]


@chooses_compiled
@pytest.mark.parametrize(
    ("model", "small", "large", "without_a_compiler"),
    [
        (zoo("logistic"), "stacked", "compiled", "stacked"),
        (zoo("mlp", hidden=(1024, 1024)), "compiled", "compiled", "stacked"),
        (zoo("mlp", hidden=(2048, 2048)), "stacked", "stacked", "stacked"),
        (zoo("mlp", hidden=(10, 1024)), "stacked", "stacked", "stacked"),
        (zoo("small-cnn"), "loop", "compiled", "channels-last"),
        (zoo("resnet8", width=8), "loop", "compiled", "loop"),
        (zoo("mlp", smooth=True), "loop", "compiled", "vmap"),
        (own(nn.Linear(64, 10), nn.Tanh()), "loop", "compiled", "stacked"),
        (own(nn.Dropout(), nn.Linear(64, 10)), "loop", "compiled", "vmap"),
        (recurrent(nn.GRU), "loop", "vmap", "vmap"),
        pytest.param(
            recurrent(nn.LSTM), "loop", "recurrent", "loop", marks=needs_a_compiler
        ),
        (own(Between(nn.Tanh(), lambda x: x if x.any() else -x)), *["loop"] * 3),
    ],
)
def test_the_kernel_follows_model_and_round(
    model, small, large, without_a_compiler, monkeypatch
):
    def chosen(config, data=DATA):
        return selection.with_auto_kernel_resolved(data, model, config).kernel

    monkeypatch.setattr(compiler, "is_library_available", lambda _: True)
    short = SimulationConfig.plain(rounds=2, local=LocalSteps(batch_size=1))
    assert chosen(short) == small
    repays = large == "compiled"
    assert chosen(replace(short, rounds=10**6)) == (large if repays else small)
    assert (
        chosen(LARGE)
        == large
        == chosen(LARGE, DATA.without(ForgetRequest.whole_peer(0)))
    )
    monkeypatch.setattr(compiler, "is_library_available", lambda _: False)
    assert chosen(LARGE) == without_a_compiler


@pytest.fixture
def long_from_ten_rounds(monkeypatch):
    monkeypatch.setattr(workload, "_STACKED_STEPS_OF_A_RUN", 10 * DATA.n)


@needs_a_compiler
@chooses_compiled
@pytest.mark.parametrize(("rounds", "kernel"), [(9, "stacked"), (10, "compiled")])
def test_a_run_keeps_the_kernel_of_its_first_length(
    rounds, kernel, long_from_ten_rounds, tmp_path
):
    config = SimulationConfig.plain(rounds=rounds)
    run = simulate("ring", DATA, "logistic", config, folder=tmp_path / "run")
    longer = resume(tmp_path / "run", rounds=12)
    reference = retrain(longer, DATA.without(ForgetRequest.whole_peer(2)))
    assert {kernel_of(each) for each in (run, longer, reference)} == {kernel}


@needs_a_compiler
@chooses_compiled
def test_a_run_that_stops_early_records_the_kernel_that_trained_it(
    long_from_ten_rounds,
):
    local = LocalSteps(learning_rate=1e-9)  # the first score stays the best
    config = SimulationConfig.plain(
        rounds=20, evaluate_every=1, patience=2, local=local
    )
    run = simulate("ring", DATA, "logistic", config)
    assert run.config.rounds < 10
    assert kernel_of(run) == "compiled"


@needs_a_compiler
@chooses_compiled
def test_a_long_run_without_a_recorded_kernel_stays_stacked(long_from_ten_rounds):
    trained = simulate("ring", DATA, "logistic", SimulationConfig.plain(rounds=10))
    imported = replace(trained, facts=RunFacts())
    assert continuation_config(trained).kernel == "compiled"
    assert continuation_config(imported).kernel == "stacked"
    assert kernel_of(retrain(imported, DATA)) == "stacked"


@chooses_compiled
@pytest.mark.parametrize(
    ("model", "warnings"),
    [(zoo("small-cnn"), 1), (recurrent(nn.LSTM), 1), (recurrent(nn.GRU), 0)],
)
def test_a_missing_compiler_is_reported_if_it_changes_the_kernel(
    model, warnings, no_memory_of_compilers, monkeypatch, caplog
):
    monkeypatch.setenv("CC", "no-such-compiler")
    selection.with_auto_kernel_resolved(DATA, model, LARGE)
    assert caplog.text.count("C kernels cannot be used") == warnings


@needs_a_compiler
@chooses_compiled
@pytest.mark.long
@pytest.mark.parametrize("threads", [1, 2])
def test_auto_has_the_digest_of_the_run_that_names_its_kernel(
    tmp_path, threads, caplog
):
    config = replace(LARGE, threads=threads)
    named = simulate("ring", DATA, "mlp", replace(config, kernel="compiled"))
    simulate("ring", DATA, "mlp", replace(config, rounds=1), folder=tmp_path / "run")
    run = resume(tmp_path / "run", rounds=2)
    assert kernel_of(run) == "compiled"
    assert run.digest == named.digest == retrain(run, DATA).digest
    assert "different libraries" not in caplog.text


@pytest.mark.slow
@needs_a_compiler
@chooses_compiled
@pytest.mark.ray
def test_workers_give_the_same_digest():
    config = replace(LARGE, block_peers=4, local=replace(LARGE.local, optimizer="adam"))
    model = own(nn.Linear(64, 16), nn.GELU(), nn.Dropout(), nn.Linear(16, 10))
    on_ray = ExecutionConfig(engine="ray", workers=2)
    run = simulate("ring", DATA, model, config, execution=on_ray)
    assert kernel_of(run) == "compiled"
    assert run.digest == simulate("ring", DATA, model, config).digest


@pytest.mark.long
@pytest.mark.parametrize("command", ["no-such-compiler", "false"])
def test_without_a_compiler_there_is_one_warning_and_the_kernel_stays(
    command, tmp_path, monkeypatch, no_memory_of_compilers, capfd, caplog
):
    named = simulate("ring", DATA, "mlp", replace(LARGE, kernel="stacked"))
    with monkeypatch.context() as machine:
        machine.setenv("CC", command)
        simulate("ring", DATA, "mlp", replace(LARGE, rounds=1), folder=tmp_path / "run")
    no_memory_of_compilers()
    assert resume(tmp_path / "run", rounds=2).digest == named.digest
    assert tuple(capfd.readouterr()) == ("", "")
    assert ["C kernels cannot be used" in x for x in caplog.messages] == [True]


@needs_a_compiler
@chooses_compiled
@pytest.mark.long
def test_a_run_goes_on_where_there_is_no_compiler(
    tmp_path, monkeypatch, no_memory_of_compilers, caplog
):
    run = simulate("ring", DATA, "logistic", LARGE, folder=tmp_path / "run")
    monkeypatch.setenv("CC", "no-such-compiler")
    no_memory_of_compilers()
    again = retrain(run, DATA)
    assert (kernel_of(run), kernel_of(again)) == ("compiled", "stacked")
    torch.testing.assert_close(again.state.params, run.state.params)
    assert kernel_of(resume(tmp_path / "run", rounds=3)) == "stacked"
    assert "kernel compiled, then stacked" in caplog.text


@pytest.mark.parametrize(
    ("kept", "change"),
    [
        (0, lambda count, _: count + 1),
        ([], lambda sizes, x: [*sizes, len(x)]),
        (None, lambda _, x: x),
        (np.random.default_rng(0), lambda draws, _: draws),
    ],
)
def test_a_module_with_a_memory_is_called_in_every_step(kept, change):
    model = own(nn.Linear(64, 10), Remembering(kept, change))
    config = replace(LARGE, rounds=1, local=LocalSteps(steps=8))
    assert kernel_of(simulate("ring", DATA, model, config)) == "loop"


def test_large_batches_of_single_numbers_are_left_to_torch():
    model = own(nn.Linear(64, 512), nn.Softplus(), nn.Linear(512, 10))
    config = replace(LARGE, local=LocalSteps(batch_size=None))
    assert selection.with_auto_kernel_resolved(DATA, model, config).kernel == "vmap"


def test_a_named_kernel_that_does_not_fit_leaves_no_folder(tmp_path):
    model, config = (
        own(nn.Linear(64, 10), nn.PReLU()),
        replace(LARGE, kernel="compiled"),
    )
    with pytest.raises(UnsupportedModelError, match="with prelu, got 'compiled'; use"):
        simulate("ring", DATA, model, config, folder=tmp_path / "run")
    assert not list(tmp_path.iterdir())


@pytest.mark.matrix
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("casts", ["inputs", "outputs"])
def test_vmap_takes_a_module_that_casts(casts, dtype):
    class Casting(nn.Linear):
        def forward(self, x):
            return super().forward(x.float() if casts == "inputs" else x).float()

    model = FlatModel.from_module(Casting(64, 10), "cross-entropy")
    ours, theirs = (
        simulate("ring", DATA, model, replace(LARGE, kernel=name, dtype=dtype))
        for name in ("vmap", "loop")
    )
    torch.testing.assert_close(
        ours.state.params, theirs.state.params, rtol=0, atol=1e-5
    )


def test_a_run_with_dropout_that_vmap_began_goes_on_in_the_loop_on_a_gpu():
    model = own(nn.Dropout(), nn.Linear(64, 10))
    model.check_data(DATA.store.inputs, 10)
    found = [
        selection.with_auto_kernel_resolved(
            DATA, model, replace(LARGE, device=device), "vmap"
        ).kernel
        for device in ("cpu", "cuda")
    ]
    assert found == ["vmap", "loop"]


@needs_a_compiler
@chooses_compiled
@pytest.mark.parametrize(
    ("name", "columns", "kernel"),
    [("logistic", 5, "compiled"), ("logistic", 27, "compiled"), ("mlp", 13, "stacked")],
)
def test_a_narrow_table_is_compiled_unless_scalar_products_dominate(
    name, columns, kernel
):
    samples = torch.zeros(64, columns), torch.arange(64) % 2
    data = PeerData.from_tensors([samples] * 8, test=samples)
    model = models.build(name, input_shape=(columns,), num_classes=2)
    config = SimulationConfig.plain(rounds=300, local=LocalSteps(steps=10))
    assert selection.with_auto_kernel_resolved(data, model, config).kernel == kernel
