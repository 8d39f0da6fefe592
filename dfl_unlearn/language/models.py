"""The language models, and the partition of their texts among peers."""

from collections.abc import Sequence
from dataclasses import replace

from dfl_unlearn.data.peer_data import PeerData
from dfl_unlearn.language.dependencies import absent
from dfl_unlearn.language.language_model import LanguageModel, free_folder
from dfl_unlearn.language.lora_model import LoraModel
from dfl_unlearn.language.model_loading import (
    ModelSpec,
    load_network,
    load_with,
    origin,
)
from dfl_unlearn.language.text_loss import sequence_log_likelihood, token_log_likelihood

__all__ = [
    "LanguageModel",
    "LoraModel",
    "ModelSpec",
    "absent",
    "free_folder",
    "load_network",
    "load_with",
    "origin",
    "peers_of",
    "sequence_log_likelihood",
    "token_log_likelihood",
]

_COUNTED_BY_SHARES = (
    "the numbers count the peers' texts, joined in the order of their shares, and not "
    "the lines of a file; give each text an id, as in QAPair(id=...)"
)


def peers_of(model: LanguageModel, shares: Sequence[Sequence[int]]) -> PeerData:
    """Return the ``PeerData`` of texts partitioned among peers, for ``simulate``.

    ``shares`` holds the indices of each peer's texts in ``model``. Each text is one
    sample. The test set is the texts that no peer has. If there are none, training
    curves use all texts, and outcomes have no test scores or membership attacks.

    Example:
        >>> from dfl_unlearn.language.tiny import TinySpec, authors, untrained
        >>> model = untrained(authors(2), TinySpec(width=32, layers=1))
        >>> peers_of(model, [range(4), range(4, 8)]).sizes.tolist()
        [4, 4]
    """
    trained = {int(index) for share in shares for index in model.indices(share)}
    every = range(len(model.texts))
    test = model.rows([k for k in every if k not in trained] or every)
    rows = [model.rows(share) for share in shares]
    data = PeerData.from_tensors(
        [(each.inputs, each.labels) for each in rows], test=(test.inputs, test.labels)
    )
    records = replace(data.source_records, caveat=_COUNTED_BY_SHARES)
    return model.identified(replace(data, records=records))
