"""Registry of metrics; a metric is a function of an ``EvaluationView``.

It reads ``view.state``, the original, unlearned or retrained models that the view
selects, and returns one value per peer, shape ``(N,)``, or one for the network, shape
``()``. To compare with retraining it also reads ``view.at("reference").state``, which
raises ``MissingInputError`` if there is no retrained reference. ``measures`` declares
its unit, its evaluation set and where it is best::

    @metrics.register("test-accuracy")
    @measures(unit="fraction", set="test", direction="higher")
    def test_accuracy(view: EvaluationView) -> Tensor: ...

``lira``, ``u-lira`` and names that start with ``mia-`` are membership inference
attacks: tables print their values only next to those of the retrained model.

A metric that fits an attack, trains a model per peer or mostly repeats another sets
``default=False``. It is computed only when named, which keeps the default table short
and as fast as the predictions.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Literal, get_args

from torch import Tensor

from dfl_unlearn._core import validate
from dfl_unlearn.registry import GIVEN, Registry, numbered, registered_name

if TYPE_CHECKING:
    from dfl_unlearn.evaluation.evaluation_view import EvaluationView

Metric = Callable[["EvaluationView"], Tensor]
Metrics = str | Metric | Iterable[str | Metric]
World = Literal["before", "after", "reference"]
WORLDS: tuple[World, ...] = ("before", "after", "reference")
SetName = Literal["test", "retain", "forget"]
SETS: tuple[SetName, ...] = ("test", "retain", "forget")
Direction = Literal["lower", "higher", "retrained"]
_PRINTED = {
    "gradients": "cost-gradient-evaluations",
    "bytes": "cost-payload-bytes",
    "peers": "cost-computing-peers",
    "time": "cost-simulated-seconds",
}
# Stored sweeps give the names of these metrics to objects, without a number.
_CLASS_AVERAGES = "dfl_unlearn.evaluation.metrics.class_averages"

metrics: Registry[Tensor] = Registry(
    "metrics", packages=("dfl_unlearn.evaluation.metrics",)
)


@dataclass(frozen=True, kw_only=True)
class MetricInfo:
    """Metadata of a metric; the defaults apply to an undecorated function.

    Attributes:
        unit: ``fraction``, ``nats``, ``seconds``, ``bytes``, another unit, or "" for a
            pure number.
        set: The evaluation set, or "" if it reads no samples.
        worlds: The models it applies to: ``before`` (original), ``after`` (unlearned),
            ``reference`` (retrained). A cost, for example, exists only ``after``.
        default: Whether it is computed when no metrics are named.
        network: Reduction of per-peer values to one value for the network.
        common: Whether only its ``after`` value depends on the protocol; the others are
            then computed once for all protocols.
        direction: Where it is best, or None; see ``measures``.
    """

    unit: str = "fraction"
    set: SetName | Literal[""] = ""
    worlds: tuple[World, ...] = WORLDS
    default: bool = True
    network: Literal["mean", "max"] = "mean"
    common: bool = False
    direction: Direction | None = None

    def __post_init__(self) -> None:
        """Check the fields."""
        validate.of_type(str, unit=self.unit)
        validate.of_type(bool, default=self.default, common=self.common)
        validate.one_of((*SETS, ""), set=self.set)
        validate.one_of(("mean", "max"), network=self.network)
        if self.direction is not None:
            validate.one_of(get_args(Direction), direction=self.direction)
        for world in self.worlds:
            validate.one_of(WORLDS, worlds=world)


def measures[M: Callable[..., Tensor]](
    *,
    unit: str = "fraction",
    set: SetName | Literal[""] = "",
    worlds: tuple[World, ...] = WORLDS,
    default: bool = True,
    network: Literal["mean", "max"] = "mean",
    common: bool = False,
    direction: Direction | None = None,
) -> Callable[[M], M]:
    """Return a decorator that declares a metric's unit, evaluation set and scope.

    Args:
        unit: Unit of the values.
        set: The evaluation set, or "" if the metric reads no samples.
        worlds: The models it applies to: ``before`` (original), ``after`` (unlearned),
            ``reference`` (retrained).
        default: Whether it is computed when no metrics are named.
        network: Reduction of per-peer values to one value for the network.
        common: Whether only its ``after`` value depends on the protocol.
        direction: Whether the best value is the ``lower``, the ``higher`` or that
            closest to the ``retrained`` model's. The worst peer, the marks of tables
            and ``tune`` follow it. With None, the metric ranks no protocols.

    Returns:
        The decorator; it returns the metric itself.

    Example:
        >>> from dfl_unlearn import measures
        >>> @measures(unit="", network="max")
        ... def parameter_norm(view):
        ...     return view.state.params.norm(dim=1)
        >>> parameter_norm.info.network
        'max'
    """
    info = MetricInfo(
        unit=unit,
        set=set,
        worlds=worlds,
        default=default,
        network=network,
        common=common,
        direction=direction,
    )

    def note(metric: M) -> M:
        metric.__dict__["info"] = info
        return metric

    return note


def info_of(metric: Metric) -> MetricInfo:
    """Return the metadata that ``measures`` attached to a metric, or the defaults."""
    info = getattr(metric, "info", None)
    return info if isinstance(info, MetricInfo) else MetricInfo()


def metric_named(name: str) -> str:
    """Return the metric of a cost's printed name; any other name stays as it is."""
    is_printed = isinstance(name, str) and name in _PRINTED and name not in metrics
    return _PRINTED[name] if is_printed else name


def metric_names(given: Metrics, taken: Iterable[str] = ()) -> list[str]:
    """Return the names of one or several metrics, each a name or a function.

    An unregistered function is registered under its own name, and is computed only
    where it is named. It replaces an earlier one of that name, unless that is among
    ``given`` or ``taken``.
    """
    listed = [given] if isinstance(given, str) or callable(given) else list(given)
    used = {*taken, *(each for each in listed if isinstance(each, str))}
    names: dict[int, str] = {}
    for each in listed:
        if callable(each) and id(each) not in names:
            names[id(each)] = metrics.find(each) or _register(each, used)
            used.add(names[id(each)])
    return [names[id(x)] if callable(x) else metric_named(x) for x in listed]


def is_given(name: str) -> bool:
    """Return whether a name stands for a function that was passed as an object."""
    return metrics.get(name).__module__ == GIVEN


def _register(metric: Metric, used: set[str]) -> str:
    name = next(
        name
        for name in numbered(registered_name(metric), "{}-{}")
        if name not in used
        and (
            name not in metrics
            or metrics.get(name).__module__ in (GIVEN, _CLASS_AVERAGES)
        )
    )
    entry, info = partial(metric), getattr(metric, "info", None)
    info = info if isinstance(info, MetricInfo) else MetricInfo(unit="")
    vars(entry).update(
        __module__=GIVEN,
        __qualname__=name,
        __doc__=metric.__doc__,
        info=replace(info, default=False),
    )
    metrics.replace(name, entry)
    return name


def direction_of(name: str) -> Direction | None:
    """Return where a metric is best; None if it ranks nothing or is not registered."""
    return info_of(metrics.get(name)).direction if name in metrics else None
