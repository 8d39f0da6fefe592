"""Training, retraining, losses and answers are those of transformers and peft alone."""

import copy

import numpy as np
import pytest
import torch

from dfl_unlearn import ForgetRequest, LocalSteps, SimulationConfig, simulate, unlearn
from dfl_unlearn.language import LanguageModel, LoraModel, QAPair, peers_of
from dfl_unlearn.language.metrics import mean_losses
from dfl_unlearn.language.texts import Encoder
from dfl_unlearn.language.tiny import TinySpec, authors, untrained

transformers = pytest.importorskip("transformers")
peft = pytest.importorskip("peft")
pytestmark = pytest.mark.long

TEXTS = [
    *authors(2),
    QAPair(question="And then?", answer="Nothing happened. " * 25 + "End"),
]
SHARES = [[6, 1, 3], [0, 8], [2]]
MIXING = torch.tensor([[2, 1, 0], [1, 1, 1], [0, 1, 2]]) / 3  # Metropolis, on a path
RATE, ROUNDS = 0.2, 2
CHAT = (
    "{% for m in messages %}[{{ m.role }}]\n{{ m.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}[assistant]\n{% endif %}"
)


def tokens(tokenizer, text):
    """The tokens of the prompt, and those of the whole text."""
    bos, eos = tokenizer.bos_token or "", tokenizer.eos_token
    parts = f"{bos}User: {text.question}\nAssistant:", f" {text.answer}{eos}"
    if tokenizer.chat_template:
        parts = f"[user]\n{text.question}{eos}[assistant]\n", text.answer + eos
    prompt, whole = tokenizer(
        [parts[0], "".join(parts)], add_special_tokens=False
    ).input_ids
    return torch.tensor([prompt]), torch.tensor([whole])


def loss(network, tokenizer, text):
    prompt, whole = tokens(tokenizer, text)
    labels = whole.clone()
    labels[:, : prompt.shape[1]] = -100
    return network(whole, labels=labels).loss


def trainable(network):
    return [parameter for parameter in network.parameters() if parameter.requires_grad]


def flat(tensors):
    return torch.cat([tensor.detach().flatten() for tensor in tensors])


def pretrained(network, tokenizer):
    optimizer = torch.optim.Adam(trainable(network.eval()), 0.01)
    for text in TEXTS[:8]:
        loss(network, tokenizer, text).backward()
        optimizer.step()
        optimizer.zero_grad()
    return network


def gossip(network, tokenizer, start, shares):
    """One full-batch step at each peer, then the average with its neighbours."""
    rows = start.repeat(3, 1)
    for _ in range(ROUNDS):
        for row, share in zip(rows, shares, strict=True):
            torch.nn.utils.vector_to_parameters(row.clone(), trainable(network))
            mean = sum(loss(network, tokenizer, TEXTS[k]) for k in share) / len(share)
            row -= RATE * flat(torch.autograd.grad(mean, trainable(network)))
        rows = MIXING @ rows
    return rows


@pytest.mark.matrix(every=7)
@pytest.mark.filterwarnings("ignore:fan_in_fan_out")
@pytest.mark.parametrize("chat", [False, True])
@pytest.mark.parametrize("weights", ["all", "new adapter", "trained adapter"])
@pytest.mark.parametrize("family", ["gpt2", "llama", "gpt_neox"])
def test_a_network_trains_retrains_and_answers_alike(family, weights, chat, tmp_path):
    torch.manual_seed(0)
    tokenizer = copy.deepcopy(
        untrained(authors(2), TinySpec(width=32, layers=1)).encoder.tokenizer
    )
    tokenizer.chat_template = CHAT if chat else None
    assert tokens(tokenizer, TEXTS[8])[1].shape[1] > 256
    config = transformers.AutoConfig.for_model(
        family,
        vocab_size=len(tokenizer),
        hidden_size=16,
        intermediate_size=24,
        num_hidden_layers=1,
        num_attention_heads=2,
        bos_token_id=tokenizer.bos_token_id,
        eos_token_id=tokenizer.eos_token_id,
    )
    network = pretrained(
        transformers.AutoModelForCausalLM.from_config(config), tokenizer
    )
    if weights == "trained adapter":
        adapter = peft.LoraConfig(r=3, lora_alpha=6)
        network = pretrained(peft.get_peft_model(network, adapter), tokenizer)
    kind = LanguageModel if weights == "all" else LoraModel
    model = kind(network, Encoder(tokenizer, longest=1024, chat=chat), TEXTS)
    local = LocalSteps(batch_size=None, learning_rate=RATE)
    settings = SimulationConfig.plain(rounds=ROUNDS, local=local)
    run = simulate("path", peers_of(model, SHARES), model, settings)
    start = flat(trainable(network))
    if weights == "new adapter":  # only the random draw of A is shared
        adapter = peft.LoraConfig(r=8, lora_alpha=8, target_modules="all-linear")
        network = peft.get_peft_model(network, adapter).eval()
        start = model.init(run.rng)

    assert model.size == len(start)
    retrained = unlearn(run, ForgetRequest.samples(0, [0, 2]), "retrain")
    for result, shares in ((run, SHARES), (retrained, [[1], *SHARES[1:]])):
        expected = gossip(network, tokenizer, start, shares)
        assert (result.state.params - expected).norm() < 1e-4 * (
            expected - start
        ).norm()

    params = retrained.state.params[1]
    torch.nn.utils.vector_to_parameters(params.clone(), trainable(network))
    losses = [loss(network, tokenizer, text).item() for text in TEXTS]
    np.testing.assert_allclose(mean_losses(model, params, TEXTS), losses, rtol=1e-5)
    folder = model.save(params, tmp_path)
    saved = transformers.AutoModelForCausalLM.from_pretrained(folder)
    assert loss(saved, tokenizer, TEXTS[0]).item() == pytest.approx(losses[0], rel=1e-5)
    question = [{"role": "user", "content": TEXTS[0].question}]
    prompt = transformers.AutoTokenizer.from_pretrained(folder).apply_chat_template(
        question, add_generation_prompt=True, return_tensors="pt"
    )
    assert prompt.input_ids.equal(tokens(tokenizer, TEXTS[0])[0])
    generated = saved.generate(
        prompt.input_ids, attention_mask=prompt.attention_mask, max_new_tokens=8
    )
    answer = tokenizer.decode(
        generated[0, prompt.input_ids.shape[1] :], skip_special_tokens=True
    )
    assert model.generate(params, TEXTS[:3], most_tokens=8)[0] == answer.strip()
