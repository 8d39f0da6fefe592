"""The least memory that a protocol needs, which is checked before it starts."""

from dfl_unlearn.simulation.trained_run import TrainedRun
from dfl_unlearn.simulation.training.memory_estimate import (
    MemoryComponent,
    MemoryEstimate,
    state_buffers_memory,
)
from dfl_unlearn.unlearning.contracts import UnlearningProtocol, label_of
from dfl_unlearn.unlearning.support import support_of


def protocol_memory(run: TrainedRun, protocol: UnlearningProtocol) -> MemoryEstimate:
    """Count the copies of all peers' parameters; a solver's own vectors are extra."""
    n, size = run.state.params.shape
    parts = [
        MemoryComponent(
            name="the new models",
            nbytes=n * size * run.state.params.itemsize,
            remedy="fewer peers or a smaller model",
        )
    ]
    if support_of(protocol).has_rounds:
        parts.append(state_buffers_memory(run.data, run.model, run.config))
    what = f"protocol: {n} peers x {size} parameters in {label_of(protocol)}"
    return MemoryEstimate(what=what, held=0, parts=tuple(parts))
