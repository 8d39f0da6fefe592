"""The digest of one object that a case of a sweep needs."""

from functools import partial

from torch import Tensor, nn

from dfl_unlearn.experiment.sweeps.user_code_digest import MakeDigester, source_digest
from dfl_unlearn.models.flat import FlatModel
from dfl_unlearn.rng import RngTree


def input_digest(
    held: object, digester: MakeDigester | None = None, start: Tensor | None = None
) -> str:
    """Return the digest of a case's input; a module's weights have their own."""
    digest = partial(source_digest, digester=digester)
    if isinstance(held, nn.Module):
        return f"{digest(held, weights=False)}/{digest(held)}"
    if not isinstance(held, FlatModel):
        return digest(held)
    model = digest(held, weights=False)  # its module's own weights may be unused
    if digester is None:
        return model
    return digest((model, held.initial(RngTree(0)) if start is None else start))
