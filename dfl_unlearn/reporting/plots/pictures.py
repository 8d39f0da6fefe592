"""Figure of the images that a generator draws before and after each protocol."""

import torch
from matplotlib.figure import Figure
from torch import Tensor
from torch.nn import functional

from dfl_unlearn._core.peer_names import name_of_peer
from dfl_unlearn.errors import MissingInputError
from dfl_unlearn.models.image_generator import ImageGenerator
from dfl_unlearn.reporting.plots.paper.figure import (
    add_caption,
    keep_rows,
    panel_grid,
    resize,
    width_and_panel_stacking,
)
from dfl_unlearn.reporting.plots.paper.text_wrapping import (
    escape_without_truncating,
    text_height,
    text_width,
    wrapped_row_labels,
)
from dfl_unlearn.reporting.plots.registry import plots
from dfl_unlearn.reporting.results.run_view import ResultsView
from dfl_unlearn.unlearning.summary.printed_names import with_method_names

_COLUMNS = 20


@plots.register("pictures")
def pictures(view: ResultsView, figure: Figure, *, seed: int = 0) -> None:
    """Images that a generator draws, in one row per protocol, from the same noise.

    All rows show one peer's model. Of more than 20 classes, the forgotten ones and the
    first others are shown.

    Args:
        view: The run and its outcomes.
        figure: The figure to fill.
        seed: Seed of the noise.

    Raises:
        MissingInputError: If the model is no generator.
    """
    model, data, peer = view.run.model, view.run.data, view.source_peer
    if not isinstance(model, ImageGenerator):
        raise MissingInputError(
            f"pictures: needs an ImageGenerator, got {model!r}; plot 'comparison'"
        )
    remaining = [x for x in range(data.n) if all(x in o.members for o in view.outcomes)]
    peer = peer if peer in remaining else remaining[0]
    masks = (outcome.request.mask(data) for outcome in view.outcomes)
    gone = {int(label) for mask in masks for label in data.vanished_classes(mask)}
    forgotten_first = sorted(range(model.classes), key=lambda x: x not in gone)
    classes = sorted(forgotten_first[:_COLUMNS])
    each = _COLUMNS // len(classes)
    labels = torch.tensor(classes).repeat_interleave(each)
    rows = {
        name: model.generate(params[peer], labels, seed=seed)
        for name, params in _models_by_name(view).items()
    }
    width, _ = width_and_panel_stacking(figure)
    names, label_height = wrapped_row_labels(rows, width / 4)
    tile = (width - max(map(text_width, names)) - 0.2) / len(labels)
    height = max(tile + 0.08, label_height)
    resize(figure, width, len(rows) * height + 3 * text_height(["0"]) + 0.1)
    panels = panel_grid(figure, len(rows), 1)
    for axes, name, images in zip(panels, names, rows.values(), strict=True):
        extent = (0, len(labels), images.shape[2] / images.shape[3], 0)
        axes.imshow(_strip(images).numpy(), "gray_r", vmin=0, vmax=1, extent=extent)
        axes.set_yticks([extent[2] / 2], [name])
        axes.set(xticks=[], frame_on=False)
        axes.tick_params(length=0)
        axes.grid(visible=False)
    given = data.classes or range(model.classes)
    names_of = [escape_without_truncating(str(label)) for label in given]
    ticks = [each * (k + 0.5) for k in range(len(classes))]
    panels[-1].set_xticks(
        ticks, [names_of[x] + "*" if x in gone else names_of[x] for x in classes]
    )
    panels[-1].set_xlabel("requested class" + " (* forgotten)" * bool(gone))
    whose = f"peer {name_of_peer(view.topology.labels, peer)}"
    add_caption(figure, f"Images from the model of {whose}; a column shares its noise.")
    keep_rows(
        figure,
        lambda: (
            {
                "model": name,
                "class": int(label),
                "pixels": image.flatten().tolist(),
                "label": given[int(label)],
            }
            for name, images in rows.items()
            for label, image in zip(labels, images, strict=True)
        ),
    )


def _models_by_name(view: ResultsView) -> dict[str, Tensor]:
    """Return all peers' parameters; a reference only if no protocol repeats it."""
    models = {"before" if view.outcomes else "trained": view.run.state.params}
    for outcome, label in zip(view.outcomes, view.labels, strict=True):
        models[with_method_names(label)] = outcome.state.params
    for outcome, asked in zip(view.outcomes, view.asked, strict=True):
        reference = outcome.reference
        if reference and not any(map(reference.state.params.equal, models.values())):
            models[f"retrained {asked}".rstrip()] = reference.state.params
    return models


def _strip(images: Tensor) -> Tensor:
    """Join images side by side, with gaps; all but three channels are shown as grey."""
    strip = torch.cat(list(functional.pad(images, (0, 1), value=0.15)), dim=2)[..., :-1]
    return strip.permute(1, 2, 0) if len(strip) == 3 else strip.mean(0)
