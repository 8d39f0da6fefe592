"""Plain PyTorch defines the result: modules, losses, optimizers and schedulers."""

from dataclasses import dataclass, field, replace
from functools import partial

import numpy as np
import pytest
import torch
from oracles.pytorch_gossip import gossip
from torch import nn, optim
from torch.nn import functional as F
from torch.optim import lr_scheduler

from dfl_unlearn import (
    FlatModel,
    ForgetRequest,
    LocalSteps,
    PeerData,
    SimulationConfig,
    simulate,
)
from dfl_unlearn.engine.rounds.local_training import LocalData, batch_plan

SIZES, ROUNDS, STEPS, BATCH = (14, 11, 16, 12), 4, 2, 8
WEIGHTS = torch.tensor([0.1, 0.5, 2.0])


def mlp(*middle, outputs=3):
    first = nn.Linear(6, 8, bias=not middle)
    return nn.Sequential(first, *middle, nn.Tanh(), nn.Linear(8, outputs))


def cnn(norm):
    return nn.Sequential(
        nn.Conv2d(3, 4, 3, bias=False), norm, nn.ReLU(), nn.Flatten(), nn.Linear(144, 3)
    )


class Tuple(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.head = nn.Linear(6, 5), nn.Linear(5, 3)

    def forward(self, x):
        features = self.body(x).tanh()
        return features, self.head(features)


class SharperInTraining(Tuple):
    def forward(self, x):
        return super().forward(x)[1] * (3.0 if self.training else 1.0)


class Branching(Tuple):
    def forward(self, x):
        logits = super().forward(x)[1]
        return logits if logits.abs().max() < 1e3 else logits / 2


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.cell = nn.Embedding(20, 4), nn.GRU(4, 5, batch_first=True)
        self.norm, self.head = nn.BatchNorm1d(5), nn.Linear(5, 3)

    def forward(self, tokens):
        return self.head(self.norm(self.cell(self.words(tokens))[0][:, -1]))


def sparse():
    embedding = nn.Embedding(20, 3, sparse=True)
    return nn.Sequential(embedding, nn.Flatten(), nn.Linear(15, 3))


def frozen_affine():
    module = mlp(nn.BatchNorm1d(8))
    module[1].requires_grad_(False)
    return module


def resnet():
    from torchvision.models.resnet import BasicBlock, ResNet

    class Narrow(ResNet):
        def _make_layer(self, block, planes, blocks, **options):
            return super()._make_layer(block, 8, blocks, stride=1)

    module = Narrow(BasicBlock, [1, 1, 1, 1])
    module.fc = nn.Linear(8, 3)
    return module


def mobilenet():
    from torchvision.models import MobileNetV2

    blocks = [[1, 8, 1, 1], [2, 8, 2, 1]]
    return MobileNetV2(3, width_mult=0.25, inverted_residual_setting=blocks, dropout=0)


def timm_model(name, **options):
    return pytest.importorskip("timm").create_model(name, num_classes=3, **options)


def bert():
    transformers = pytest.importorskip("transformers")
    config = transformers.BertConfig(
        vocab_size=20,
        hidden_size=8,
        num_hidden_layers=1,
        num_attention_heads=2,
        intermediate_size=8,
        max_position_embeddings=5,
        num_labels=3,
        hidden_dropout_prob=0,
        attention_probs_dropout_prob=0,
    )
    return transformers.BertForSequenceClassification(config)


def gpt2():
    transformers = pytest.importorskip("transformers")
    config = transformers.GPT2Config(
        **dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0.0),
        **dict.fromkeys(("bos_token_id", "eos_token_id", "pad_token_id"), 0),
        vocab_size=20,
        n_embd=8,
        n_layer=1,
        n_head=2,
        n_positions=5,
        num_labels=3,
    )
    return transformers.GPT2ForSequenceClassification(config)


def lora(base, *targets, **options):
    peft = pytest.importorskip("peft")
    config = peft.LoraConfig(r=2, target_modules=list(targets), **options)
    return peft.get_peft_model(base(), config)


def pairwise_ranking(outputs, labels):
    """A loss of pairs of samples, with one value per sample."""
    gaps = outputs[:, None, 0] - outputs[None, :, 0]
    return (F.softplus(-gaps) * (labels[:, None] > labels[None])).mean(1)


def cox(outputs, targets):
    risk, time, event = outputs[:, 0], *targets.T
    at_risk = risk.expand(len(risk), -1).masked_fill(time < time[:, None], -torch.inf)
    return ((at_risk.logsumexp(1) - risk) * event).sum() / event.sum().clamp(min=1)


def dice(outputs, masks):
    foreground = outputs[:, 0].sigmoid()
    return 1 - 2 * (foreground * masks).sum() / (foreground.sum() + masks.sum())


def gaussian(outputs, targets):
    return F.gaussian_nll_loss(outputs[:, 0], targets, outputs[:, 1].exp())


def masked_error(outputs, targets):
    """Targets below -1 stand for missing values, which no probe would guess."""
    known = targets > -1
    return ((outputs[:, 0] - targets) ** 2 * known).sum() / known.sum().clamp(min=1)


INPUTS = {
    "table": lambda n: torch.randn(n, 6),
    "images": lambda n: torch.randn(n, 3, 8, 8),
    "large images": lambda n: torch.randn(n, 3, 32, 32),
    "tokens": lambda n: torch.randint(1, 20, (n, 5)),
}
LABELS = {
    "classes": lambda n: torch.randperm(n) % 3,
    "two classes": lambda n: torch.randperm(n) % 2,
    "numbers": lambda n: torch.randn(n),
    "soft": lambda n: torch.randn(n, 3).softmax(1),
    "survival": lambda n: torch.stack([torch.rand(n), torch.rand(n).round()], 1),
    "masks": lambda n: torch.randint(-1, 3, (n, 8, 8)),
    "binary masks": lambda n: torch.rand(n, 8, 8).round(),
}
OPTIMIZERS = {  # ours and torch's
    "sgd": ({}, optim.SGD),
    "momentum": (
        {"momentum": 0.9, "weight_decay": 0.05},
        partial(optim.SGD, momentum=0.9, weight_decay=0.05),
    ),
    "nesterov": (
        {"optimizer": "nesterov"},
        partial(optim.SGD, momentum=0.9, nesterov=True),
    ),
    "adam": (
        {"optimizer": "adam", "weight_decay": 0.05},
        partial(optim.Adam, weight_decay=0.05),
    ),
    "adamw": (
        {"optimizer": "adamw", "weight_decay": 0.1},
        partial(optim.AdamW, weight_decay=0.1),
    ),
    "rmsprop": ({"optimizer": "rmsprop"}, optim.RMSprop),
    "adafactor": ({"optimizer": "adafactor"}, optim.Adafactor),
}
SCHEDULERS = {
    None: None,
    "step": partial(lr_scheduler.StepLR, step_size=2, gamma=0.3),
    "cosine": partial(lr_scheduler.CosineAnnealingLR, T_max=ROUNDS),
    "one-cycle": partial(
        lr_scheduler.OneCycleLR, max_lr=0.05, total_steps=10, cycle_momentum=False
    ),
}


@dataclass(frozen=True)
class Case:
    module: object
    loss: object = field(default_factory=nn.CrossEntropyLoss)
    optimizer: str = "sgd"
    scheduler: str | None = None
    inputs: str = "table"
    labels: str = "classes"
    logits: int | None = None
    settings: dict = field(default_factory=dict)
    rate: float = 0.05


BATCH_NORM = Case(lambda: mlp(nn.BatchNorm1d(8)), optimizer="momentum")
SEGMENTER = partial(nn.Conv2d, 3, 3, 3, padding=1)
WIDE = {"dtype": "float64"}  # adaptive steps and deep networks amplify rounding
CASES = {
    "batch norm": BATCH_NORM,
    "batch norm, adam": replace(BATCH_NORM, optimizer="adam", scheduler="cosine"),
    "batch norm, adafactor": replace(BATCH_NORM, optimizer="adafactor"),
    "batch norm, FedBN": replace(BATCH_NORM, settings={"local_layers": ("1",)}),
    "batch norm, cumulative": Case(lambda: mlp(nn.BatchNorm1d(8, momentum=None))),
    "batch norm, frozen affine": Case(frozen_affine, optimizer="adamw"),
    "batch norm, synchronized": Case(lambda: mlp(nn.SyncBatchNorm(8))),
    "batch norm, images": Case(
        lambda: cnn(nn.BatchNorm2d(4)), optimizer="nesterov", inputs="images"
    ),
    "batch norm, channels last": Case(
        lambda: cnn(nn.BatchNorm2d(4)),
        inputs="images",
        settings={"kernel": "channels-last"},
    ),
    "instance norm": Case(
        lambda: cnn(nn.InstanceNorm2d(4, track_running_stats=True)), inputs="images"
    ),
    "recurrent": Case(Recurrent, optimizer="rmsprop", inputs="tokens", settings=WIDE),
    "class weights": Case(mlp, nn.CrossEntropyLoss(WEIGHTS), "momentum", "step"),
    "class weights, function": Case(mlp, lambda x, y: F.cross_entropy(x, y, WEIGHTS)),
    "ignored class": Case(mlp, nn.CrossEntropyLoss(ignore_index=2)),
    "sum": Case(mlp, nn.CrossEntropyLoss(reduction="sum"), scheduler="one-cycle"),
    "label smoothing": Case(mlp, nn.CrossEntropyLoss(label_smoothing=0.1), "adamw"),
    "pairs": Case(mlp, pairwise_ranking, "momentum"),
    "missing targets": Case(partial(mlp, outputs=1), masked_error, labels="numbers"),
    "mean and variance": Case(partial(mlp, outputs=2), gaussian, labels="numbers"),
    "survival": Case(partial(mlp, outputs=1), cox, "momentum", labels="survival"),
    "soft labels": Case(mlp, labels="soft"),
    "distillation": Case(
        lambda: mlp().append(nn.LogSoftmax(1)),
        nn.KLDivLoss(reduction="batchmean"),
        labels="soft",
    ),
    "segmentation": Case(
        SEGMENTER, nn.CrossEntropyLoss(ignore_index=-1), inputs="images", labels="masks"
    ),
    "dice": Case(SEGMENTER, dice, inputs="images", labels="binary masks"),
    "tuple": Case(Tuple, optimizer="adam", logits=1),
    "training mode": Case(SharperInTraining),
    "control flow": Case(Branching, settings={"kernel": "vmap"}),
    "sparse embedding": Case(sparse, inputs="tokens", scheduler="step"),
    "torchvision resnet": Case(
        resnet,
        optimizer="momentum",
        scheduler="cosine",
        inputs="large images",
        settings=WIDE,
    ),
    "torchvision mobilenet": Case(
        mobilenet, nn.CrossEntropyLoss(WEIGHTS), inputs="images", settings=WIDE
    ),
    "timm efficientnet": Case(
        partial(timm_model, "test_efficientnet"),
        optimizer="nesterov",
        inputs="large images",
        settings=WIDE,
    ),
    "timm vit": Case(
        partial(timm_model, "test_vit", img_size=32, depth=1),
        optimizer="adamw",
        scheduler="one-cycle",
        inputs="large images",
        settings=WIDE,
    ),
    "transformers bert": Case(bert, inputs="tokens", scheduler="step", rate=0.5),
    "transformers gpt2": Case(gpt2, optimizer="adamw", inputs="tokens", settings=WIDE),
    "peft lora": Case(
        partial(lora, bert, "query", "value", task_type="SEQ_CLS"),
        nn.CrossEntropyLoss(WEIGHTS),
        "adam",
        inputs="tokens",
        settings=WIDE,
    ),
    "peft lora, batch norm": Case(
        partial(lora, BATCH_NORM.module, "0", "3"), optimizer="momentum"
    ),
}


def batches_of(run):
    """Return the samples of every step; only their indices come from the engine."""
    plan = batch_plan(LocalData.of(run.data, run.config), run.config, run.rng)
    store, dtype = run.data.store, run.config.torch_dtype

    def samples(peer, step):
        batch = plan.batch(np.array([peer]), np.array([step]))
        index = batch.index[batch.weights > 0]
        return store.inputs[index].to(dtype), store.labels[index]

    return [
        [[samples(i, t * STEPS + s) for s in range(STEPS)] for i in range(len(SIZES))]
        for t in range(ROUNDS)
    ]


def both_trainings(case, request=None):
    """Return the initial module, our run and the modules of the plain loop."""
    torch.manual_seed(0)
    parts = [(INPUTS[case.inputs](n), LABELS[case.labels](n)) for n in (*SIZES, 9)]
    data = PeerData.from_tensors(parts[:-1], test=parts[-1])
    data = data.without(request.resolve(data)) if request else data
    options, torch_optimizer = OPTIMIZERS[case.optimizer]
    optimizer, scheduler = (
        partial(torch_optimizer, lr=case.rate),
        SCHEDULERS[case.scheduler],
    )
    module = case.module()
    local = LocalSteps(
        steps=STEPS, batch_size=BATCH, learning_rate=case.rate, **options
    )
    if scheduler:
        local = local.scheduled(scheduler(optimizer(module.parameters())), ROUNDS)
    config = SimulationConfig.plain(rounds=ROUNDS, local=local, **case.settings)
    model = FlatModel.from_module(module, case.loss, logits=case.logits)
    run = simulate("ring", data, model, config)

    def step_loss(peer, inputs, labels):
        outputs = peer(inputs.long() if case.inputs == "tokens" else inputs)
        outputs = outputs if case.logits is None else outputs[case.logits]
        logits = getattr(outputs, "logits", outputs)
        weighted = getattr(case.loss, "weight", None) is not None
        return case.loss(logits.float() if weighted else logits, labels).mean()

    module.to(config.torch_dtype)
    peers = gossip(
        module,
        step_loss,
        optimizer,
        run.topology.weights.toarray(),
        batches_of(run),
        scheduler=scheduler,
        local=config.local_layers,
    )
    return module, run, peers


def largest_relative_error(module, run, peers):
    """Compare each peer's update of the parameters, and of each kind of buffer."""
    start, parameters = module.state_dict(), dict(module.named_parameters())
    groups, errors = {}, []
    for name in start:
        kind = "parameters" if name in parameters else name.rpartition(".")[2]
        groups.setdefault(kind, []).append(name)
    for i, peer in enumerate(peers):
        states = run.module(i).state_dict(), peer.state_dict(), start
        assert states[0].keys() == start.keys()
        for kind, names in groups.items():
            ours, theirs, before = (
                torch.cat([state[name].double().flatten() for name in names])
                for state in states
            )
            update = (theirs - before).norm()
            assert update > 0 or kind not in ("parameters", "running_mean")
            errors.append(float((ours - theirs).norm() / update.clamp(min=1e-30)))
    return max(errors)


@pytest.mark.matrix(every=2)
@pytest.mark.long
@pytest.mark.parametrize("name", CASES)
def test_updates_and_buffers_are_those_of_a_plain_gossip_loop(name):
    assert largest_relative_error(*both_trainings(CASES[name])) < 1e-4


@pytest.mark.parametrize("name", ["batch norm", "class weights", "survival"])
def test_forgotten_samples_are_absent_from_their_batches(name):
    request = ForgetRequest.samples(2, [0, 3, 4, 9])
    assert largest_relative_error(*both_trainings(CASES[name], request)) < 1e-4


def test_the_comparison_notices_statistics_that_are_not_averaged():
    module, run, _ = both_trainings(BATCH_NORM)
    _, _, personal = both_trainings(CASES["batch norm, FedBN"])
    assert largest_relative_error(module, run, personal) > 0.01
