"""The demo's additional examples, which run beside its main experiment."""

import inspect
import textwrap
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, NamedTuple

from dfl_unlearn.cli import demo_story

if TYPE_CHECKING:
    from dfl_unlearn.experiment.compare_protocols import ProtocolComparison
    from dfl_unlearn.reporting.html.runs.headline_and_comparison import Example


class ExampleTexts(NamedTuple):
    """The examples' results: HTML for the report, and lines for the terminal."""

    sections: str
    terminal_lines: list[str]


def for_report(examples: Callable[[], ExampleTexts]) -> "Iterator[Example]":
    """Yield the examples, waiting for them only when the report needs them."""
    from dfl_unlearn._core import html as h
    from dfl_unlearn.reporting.html.runs.headline_and_comparison import Example

    title = h.tag("h1", "A backdoor spreads, and unlearning removes it")
    yield Example(h.join(title, h.tag("p", demo_story.INTRODUCTION)), opens=True)
    yield Example(h.Html(examples().sections))


def run_examples() -> ExampleTexts:
    """Run all examples on one thread, so that either process gives the same result."""
    from dfl_unlearn.engine.blas_threads import limited_threads
    from dfl_unlearn.reporting.html.runs.headline_and_comparison import (
        other_run_section,
    )

    with limited_threads(1):
        exact = _exact_unlearning_example()
        section = other_run_section(
            "Exact unlearning, with another model",
            f"{demo_story.OTHER_MODEL} {demo_story.describe_one_shot(exact)}",
            _source_code(_exact_unlearning_example),
            exact,
        )
        head = other_run_section(
            "A linear head on frozen features",
            "Certificates hold for linear models. Such a model is more accurate on the "
            "features of a frozen extractor than on pixels. The features here are "
            'random and need no download; for photographs, use "dinov2-small".',
            _source_code(_head_on_features_example),
            _head_on_features_example(),
        )
        server = other_run_section(
            "With a server",
            "Federated averaging (FedAvg) with three federated unlearning baselines, "
            "none of which has a certificate. Any other topology can replace the "
            "server.",
            _source_code(_server_baselines_example),
            _server_baselines_example(),
        )
        return ExampleTexts(
            f"{section}\n{head}\n{server}", demo_story.exact_lines(exact)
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
    names = ["one-shot-newton", "fast-retrain"]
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
    config = SimulationConfig.plain(
        rounds=40, local=LocalSteps(steps=8, learning_rate=0.3)
    )
    run = simulate("server", data, "logistic", config)
    names = ["fed-eraser", "fed-recovery", "projected-ascent", "retrain"]
    return compare(run, ForgetRequest.whole_peer(3), names)


def _head_on_features_example() -> "ProtocolComparison":
    from dfl_unlearn import ForgetRequest, PeerData, compare, simulate

    data = PeerData.load("digits", peers=4).with_features("random", width=200)
    run = simulate("ring", data, "head", rounds=30, seed=0)
    return compare(run, ForgetRequest.class_(3), ["newton-fisher", "retrain"])
