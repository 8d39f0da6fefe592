"""``dfl-unlearn demo``: a first experiment that needs no configuration file."""

import inspect
import textwrap
from collections.abc import Callable, Iterator
from functools import cache, partial
from typing import TYPE_CHECKING, Annotated

import typer

from dfl_unlearn.cli.locate_and_run import (
    RayOptions,
    run_and_print,
    with_execution_options,
)
from dfl_unlearn.cli.options import (
    AsJson,
    Debug,
    Engine,
    Large,
    Quiet,
    RayAddress,
    RayAllowRemote,
    Runs,
    Workers,
    set_common_options,
)
from dfl_unlearn.cli.output import common, print_info, print_paragraph

if TYPE_CHECKING:
    from dfl_unlearn.experiment.compare_protocols import ProtocolComparison
    from dfl_unlearn.reporting.html.runs.headline_and_comparison import Example

_INTRODUCTION = """\
Eight peers on a ring train a digit classifier by gossip, without a server.
Peer 3 plants a backdoor: it gives half of its images a white corner (the trigger) \
and the label 0.
Peer 3's data must then be unlearned (this is request r0). Four protocols are compared:
  newton-fisher  Newton steps on the remaining data, plus noise
  rr-du          randomized-restart decentralized unlearning: noise, then \
random-walk training
  fine-tune      further training on the remaining data
  retrain        training from scratch on the remaining data"""


def demo(
    name: Annotated[str, typer.Option(help="Name of the run folder.")] = "demo",
    engine: Engine = None,
    workers: Workers = None,
    allow_large: Large = False,
    ray_address: RayAddress = None,
    ray_allow_remote: RayAllowRemote = False,
    runs: Runs = None,
    as_json: AsJson = False,
    quiet: Quiet = False,
    debug: Debug = False,
) -> None:
    """Plant a backdoor at one of 8 peers, then unlearn that peer's data.

    Compares four protocols on a model trained by gossip, then shows exact unlearning in
    one step. Needs no file or download and takes a few seconds. Writes all figures and
    [bold]report.html[/bold] to [bold]runs/demo[/bold].
    """
    set_common_options(runs, as_json, quiet, debug)
    from dfl_unlearn.experiment import DEMO, read_experiment, run_experiment

    experiment = read_experiment({**DEMO, "name": name})
    remote = RayOptions(ray_address, ray_allow_remote)
    experiment = with_execution_options(
        experiment, engine, workers, remote, allow_large=allow_large
    )
    if not as_json:
        print_info(_INTRODUCTION)
    exact = cache(_exact_unlearning_example)
    how = partial(run_experiment, runs=common.runs, also=_report_examples(exact))
    run_and_print(
        experiment, page=True, how=how, finale=lambda: _print_exact_unlearning(exact())
    )


def _print_exact_unlearning(result: "ProtocolComparison") -> None:
    from dfl_unlearn.reporting.results.protocol_comparison import comparison_tables
    from dfl_unlearn.reporting.terminal import table_lines

    table = table_lines(comparison_tables(result)[0], legend=False)  # explained above
    heading = (
        "EXACT UNLEARNING from a least-squares model with one-shot-newton (baseline: "
        "fast-retrain)"
    )
    print_paragraph([heading, *table, *textwrap.wrap(_describe_one_shot(result), 100)])


def _describe_one_shot(result: "ProtocolComparison") -> str:
    """Describe the one-shot update and whether it equals the retrained model."""
    outcome = result["one-shot-newton"]
    assert outcome.reference is not None
    equal = outcome.state.params.equal(outcome.reference.state.params)
    return (
        "With one-shot-newton, peer 3 subtracted its samples from the precomputed XᵀX "
        f"and Xᵀy, and broadcast the new model in {outcome.cost.messages} messages. "
        f"That model {'is bitwise equal to' if equal else 'DIFFERS from'} the "
        "retrained model."
    )


def _report_examples(exact: "Callable[[], ProtocolComparison]") -> "Iterator[Example]":
    """Yield the report's additional examples, each with its source code."""
    from dfl_unlearn.reporting.html.runs.headline_and_comparison import LeadExample

    yield LeadExample(
        "Exact unlearning of a backdoored peer with one broadcast",
        _describe_one_shot(exact()),
        _source_code(_exact_unlearning_example),
        exact(),
    )
    yield (
        "A linear head on frozen features",
        "Certificates hold for linear models. Such a model is more accurate on the "
        "features of a frozen extractor than on pixels. The features here are random "
        'and need no download; for photographs, use "dinov2-small".',
        _source_code(_head_on_features_example),
        _head_on_features_example(),
    )
    yield (
        "With a server",
        "Federated averaging (FedAvg) with three federated unlearning baselines, "
        "none of which has a certificate. Any other topology can replace the server.",
        _source_code(_server_baselines_example),
        _server_baselines_example(),
    )


def _source_code(example: "Callable[[], ProtocolComparison]") -> str:
    body = textwrap.dedent(inspect.getsource(example).partition("\n")[2])
    return body.replace("return ", "result = ").strip()


def _exact_unlearning_example() -> "ProtocolComparison":
    from dfl_unlearn import (
        ForgetRequest,
        PeerData,
        Trigger,
        backdoored,
        compare,
        simulate,
    )

    data = PeerData.load("digits", peers=8, partition="dirichlet", alpha=0.5)
    trigger = Trigger(size=2, corner="top-left")
    data, _ = backdoored(data, peer=3, fraction=0.5, trigger=trigger, target=0)
    run = simulate("ring", data.with_features("random"), "ridge-head")
    names = ["one-shot-newton", "fine-tune", "fast-retrain"]
    return compare(run, ForgetRequest.whole_peer(3), names)


def _server_baselines_example() -> "ProtocolComparison":
    from dfl_unlearn import (
        ForgetRequest,
        LocalSteps,
        PeerData,
        SimulationConfig,
        Trigger,
        backdoored,
        compare,
        simulate,
    )

    data = PeerData.load("digits", peers=8)
    data, _ = backdoored(data, trigger=Trigger(size=2), target=0, fraction=0.8, peer=3)
    config = SimulationConfig(rounds=40, local=LocalSteps(steps=8, learning_rate=0.3))
    run = simulate("server", data, "logistic", config)
    names = ["fed-eraser", "fed-recovery", "projected-ascent", "retrain"]
    return compare(run, ForgetRequest.whole_peer(3), names)


def _head_on_features_example() -> "ProtocolComparison":
    from dfl_unlearn import ForgetRequest, PeerData, compare, simulate

    data = PeerData.load("digits", peers=4).with_features("random", width=200)
    run = simulate("ring", data, "head", rounds=30)
    return compare(run, ForgetRequest.class_(3), ["newton-fisher", "retrain"])
