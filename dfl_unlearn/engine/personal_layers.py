"""The entries of the flat vector that stay at each peer; see ``local_layers``."""

from dfl_unlearn._core import validate
from dfl_unlearn.engine.config import SimulationConfig
from dfl_unlearn.errors import InvalidArgumentError
from dfl_unlearn.models.flat import FlatModel


def unaveraged_layer_slices(model: FlatModel, config: SimulationConfig) -> list[slice]:
    """Return the parameter slices that are never averaged; see ``local_layers``."""
    if not config.local_layers:
        return []
    named = model.segments | dict(model.statistics.segments)
    layers = {
        name: [s for key, s in named.items() if _belongs_to_layer(key, name)]
        for name in config.local_layers
    }
    for name, segments in layers.items():
        if not segments:
            raise InvalidArgumentError(
                f"config.local_layers: must name layers or parameters, got "
                f"{validate.safe_repr(name)}; the model has {', '.join(model.segments)}"
            )
    parts = {(s.offset, s.offset + s.size) for each in layers.values() for s in each}
    if sum(begin < model.num_parameters for begin, _ in parts) == len(model.segments):
        raise InvalidArgumentError(
            "config.local_layers: must leave a parameter to average, got all of them; "
            "name the last layer only"
        )
    return [slice(*part) for part in sorted(parts)]


def _belongs_to_layer(parameter: str, layer: str) -> bool:
    """Return whether a parameter is in a layer; ``fc10.bias`` is not in ``fc1``."""
    return not layer or f"{parameter}.".startswith(f"{layer.rstrip('.')}.")


def sent_size(model: FlatModel, config: SimulationConfig) -> int:
    """Return the number of a model's entries that count in a training message."""
    if "scaled-aggregation" in model.rules:
        return model.size
    personal = unaveraged_layer_slices(model, config)
    return model.size - sum(int(part.stop - part.start) for part in personal)
