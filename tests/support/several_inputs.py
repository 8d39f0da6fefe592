"""Padded sequences with their masks, and modules that take them."""

import torch
from torch import nn

from dfl_unlearn import LocalSteps, PeerData, SimulationConfig

LENGTHS = torch.tensor([3, 9, 5, 2, 7, 4, 6, 3] * 4)
LENGTHS[9::8] = 8  # sample 1 alone is the longest
MASK = (torch.arange(9) < LENGTHS[:, None]).long()
IDS = torch.randint(1, 40, (32, 9), generator=torch.Generator().manual_seed(0)) * MASK
Y = IDS[:, 0] % 2
*PEERS, TEST = (slice(at, at + 8) for at in range(0, 32, 8))
CONFIG = SimulationConfig.plain(rounds=3, local=LocalSteps(steps=2, batch_size=None))


def named(rows):
    return {"input_ids": IDS[rows], "attention_mask": MASK[rows]}


def pair(rows):
    return named(rows), Y[rows]


def flat_items(rows):
    """Items as a tokenized Hugging Face dataset has them."""
    return [
        {name: part.tolist() for name, part in named(k).items()}
        | {"label": int(Y[k]), "text": "words", "id": 2**40 + k}
        for k in range(32)[rows]
    ]


def padding_loader(rows, nested=False, side="right"):
    def collate(items):
        batch = {
            name: nn.utils.rnn.pad_sequence([x[name] for x, _ in items], True, 0, side)
            for name in items[0][0]
        }
        labels = torch.stack([y for _, y in items])
        return (tuple(batch.values()), labels) if nested else batch | {"labels": labels}

    items = [
        ({name: part[: LENGTHS[k]] for name, part in named(k).items()}, Y[k])
        for k in torch.arange(32)[rows]
    ]
    return torch.utils.data.DataLoader(items, 4, collate_fn=collate)


def data_of(form=pair, **options):
    return PeerData.from_tensors([*map(form, PEERS)], test=form(TEST), **options)


class OnlyIds(nn.Module):
    def __init__(self):
        super().__init__()
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            self.words, self.out = nn.Embedding(40, 4), nn.Linear(4, 2)

    def forward(self, tokens):
        return self.out(self.words(tokens).mean(1))


class Masked(OnlyIds):
    def forward(self, input_ids, attention_mask=None):
        if attention_mask is None:
            return super().forward(input_ids)
        assert input_ids.dtype == torch.int64
        summed = (self.words(input_ids) * attention_mask[..., None]).sum(1)
        return self.out(summed / attention_mask.sum(1, keepdim=True).clamp(min=1))
