"""Replacement of batch normalization by group normalization.

Most torchvision and timm classifiers use batch normalization, whose statistics are not
a function of one sample. Opacus provides the replacement, group normalization (Wu and
He, 2018).
"""

import copy
import logging

from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from dfl_unlearn._core.opacus_import import load_opacus

_GROUPS, _CHANNELS = 32, 4  # most groups; fewest channels per group

_log = logging.getLogger(__name__)


def with_group_norm_for_batch_norm(
    module: nn.Module,
) -> tuple[nn.Module, tuple[str, ...]]:
    """Return a copy with group instead of batch normalization, and the layer names.

    The new layers start with scale 1 and shift 0. The statistics of a trained network
    are lost, so it needs further training.
    """
    found = copy.deepcopy(module)
    names = [
        name for name, layer in found.named_modules() if isinstance(layer, _BatchNorm)
    ]
    for name in names:
        layer = found.get_submodule(name)
        assert isinstance(layer, _BatchNorm)
        new = _group_norm_for(layer)
        if not name:
            found = new
            continue
        parent, _, key = name.rpartition(".")
        setattr(found.get_submodule(parent), key, new)
    if names:
        _log.info(
            "model: %d layers of batch normalization were replaced by group "
            "normalization: %s",
            len(names),
            ", ".join(names),
        )
    return found, tuple(names)


def _group_norm_for(layer: _BatchNorm) -> nn.Module:
    """Return the replacement for one batch normalization layer."""
    fix = load_opacus().validators.ModuleValidator.fix
    # Without spatial dimensions, a one-channel group would be 0 for every sample.
    features = layer.num_features
    flat = isinstance(layer, nn.BatchNorm1d)
    most = 1 if flat else min(_GROUPS, features // _CHANNELS)
    groups = next((g for g in range(most, 1, -1) if features % g == 0), 1)
    new: nn.Module = fix(nn.BatchNorm2d(features), num_groups=groups)
    if not layer.affine:
        new = nn.GroupNorm(groups, features, affine=False)
    # Normalization layers of timm contain the dropout and activation that follow.
    after = [getattr(layer, name, None) for name in ("drop", "act")]
    more = [part for part in after if isinstance(part, nn.Module)]
    return nn.Sequential(new, *more) if more else new
