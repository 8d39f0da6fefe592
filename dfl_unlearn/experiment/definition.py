"""The ``Experiment`` dataclass."""

from dataclasses import dataclass, field, replace

from dfl_unlearn._core import validate
from dfl_unlearn.data.forget import ForgetRequest
from dfl_unlearn.engine.config import ExecutionConfig, SimulationConfig
from dfl_unlearn.errors import ConfigError
from dfl_unlearn.experiment.schema import (
    DataSection,
    EvaluationSection,
    EventSection,
    ModelSection,
    ReportSection,
    StreamSection,
    TopologySection,
)
from dfl_unlearn.tracing.influence_trace import InfluenceMode
from dfl_unlearn.unlearning.contracts import UnlearningProtocol


@dataclass(frozen=True, kw_only=True)
class Experiment:
    """The complete specification of one run, from topology to report.

    Attributes:
        name: Name of the run folder.
        seed: Default seed for every section of a file that does not set its own. With
            None, the privacy noise is secret, and everything else follows seed 0.
        topology: The communication graph.
        data: The dataset and its partition.
        model: The model.
        training: The training configuration.
        execution: Settings that affect only speed and display.
        forget: The forget requests, each applied to the trained run independently,
            unless they are a ``stream``.
        unlearning: The protocols and baselines, each tried on every request.
        evaluation: The metrics to compute.
        report: The figures and reports to write.
        events: Steps that follow training in order, before ``forget``.
        stream: If given, each protocol serves the requests in order, from its own last
            outcome; ``StreamComparison.of(run.folder)`` reads the results.
    """

    name: str = "run"
    seed: int | None = None
    topology: TopologySection = field(
        default_factory=lambda: TopologySection(fields={"n": 8})
    )
    data: DataSection = field(default_factory=DataSection)
    model: ModelSection = field(default_factory=ModelSection)
    training: SimulationConfig = field(default_factory=SimulationConfig)
    execution: ExecutionConfig = field(default_factory=ExecutionConfig)
    forget: tuple[ForgetRequest, ...] = ()
    unlearning: tuple[UnlearningProtocol, ...] = ()
    evaluation: EvaluationSection = field(default_factory=EvaluationSection)
    report: ReportSection = field(default_factory=ReportSection)
    events: tuple[EventSection, ...] = ()
    stream: StreamSection | None = None

    def __post_init__(self) -> None:
        """Check the fields."""
        validate.identifier(error=ConfigError, **{"run name": self.name})
        if self.seed is not None:
            validate.integer(seed=self.seed, at_least=0, at_most=2**63 - 1)
            if self.training.seed is None:
                training = replace(self.training, seed=self.seed)
                object.__setattr__(self, "training", training)
        if bool(self.forget) != bool(self.unlearning):
            missing = "unlearning" if self.forget else "forget"
            raise ConfigError(
                f"{missing}: must not be empty, since forget and unlearning require "
                "each other; add an entry, or leave out both to train only"
            )
        if self.stream is not None and not self.forget:
            raise ConfigError(
                "forget: must not be empty in a stream; add its requests as "
                "[[forget]], or leave out [stream]"
            )


@dataclass(frozen=True, kw_only=True)
class Study:
    """The sweep of which an experiment is a case.

    In a case, any refusal costs only its protocol's rows, and training has rows of its
    own if there is no request.

    Attributes:
        influence: The mode of influence for all cases that state none.
    """

    influence: InfluenceMode | None = None
