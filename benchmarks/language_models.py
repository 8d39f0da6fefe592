"""A language model's training and scoring against batched transformers and peft.

Both sides train LoRA adapters at two peers on the same batches, and then compute the
losses and greedy answers of these texts. They alternate three times in one thread.
``--memory`` instead gives the peak memory of ``simulate`` and a printed ``compare``,
for a tiny network with the same vocabulary. Needs the extra ``language``.

    python benchmarks/language_models.py forget10_perturbed.json    # a file of TOFU
    python benchmarks/language_models.py forget10_perturbed.json --memory 4000
"""

import argparse
import os
import resource
import statistics
import time
from dataclasses import replace
from itertools import cycle, islice

os.environ.setdefault("OMP_NUM_THREADS", "1")

import peft
import torch
import transformers
from torch.nn import functional as F
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from dfl_unlearn import ForgetRequest, LocalSteps, SimulationConfig, compare, simulate
from dfl_unlearn.language import LoraModel, load_network, peers_of, read_texts
from dfl_unlearn.language.metrics import greedy_answers, mean_losses
from dfl_unlearn.language.texts import Encoder
from dfl_unlearn.rng import RngTree

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SHARES, ROUNDS, RATE = (range(4), range(4, 8)), 2, 0.1


class Plain:
    """The reference; it shares only the tokens and the initial adapter."""

    def __init__(self, network, model):
        adapter = peft.LoraConfig(r=8, lora_alpha=8, target_modules="all-linear")
        self.network = peft.get_peft_model(network, adapter).eval()
        self.weights = [p for p in self.network.parameters() if p.requires_grad]
        self.encoder, self.texts = model.encoder, model.texts
        self.start = model.init(RngTree(0))

    def losses(self, texts):
        batch = self.encoder.encode(texts)
        logits = self.network(batch.ids, batch.mask, use_cache=False).logits
        targets = F.pad(batch.labels[:, 1:], (0, 1), value=-100)
        each = F.cross_entropy(
            logits.flatten(0, 1), targets.flatten(), reduction="none"
        )
        return each.view_as(targets).sum(1) / batch.counted.sum(1)

    def train(self):
        params = self.start
        for _ in range(ROUNDS):
            vector_to_parameters(params, self.weights)
            for share in SHARES:
                loss = self.losses([self.texts[k] for k in share]).mean()
                gradient = parameters_to_vector(torch.autograd.grad(loss, self.weights))
                params = params - RATE * gradient / len(SHARES)
        vector_to_parameters(params, self.weights)
        with torch.no_grad():
            self.losses(self.texts[8:])  # a run ends with its test loss
        return params

    @torch.no_grad()
    def score(self):
        asked = self.encoder.asked(self.texts)
        limit = self.encoder.answer_limit(self.texts)
        tokens = self.network.generate(
            input_ids=asked.ids, attention_mask=asked.mask, max_new_tokens=limit
        )
        answers = self.encoder.tokenizer.batch_decode(
            tokens[:, asked.ids.shape[1] :], skip_special_tokens=True
        )
        return self.losses(self.texts), [answer.strip() for answer in answers]


def timed(work, *arguments):
    began = time.process_time()
    return work(*arguments), time.process_time() - began


def speed(texts):
    network, encoder = load_network(MODEL)
    model = LoraModel(network, replace(encoder, system=""), texts)
    plain, data = Plain(load_network(MODEL)[0], model), peers_of(model, SHARES)
    local = LocalSteps(batch_size=None, learning_rate=RATE)
    config = SimulationConfig.plain(rounds=ROUNDS, local=local)

    def score(params):
        return mean_losses(model, params, texts), greedy_answers(model, params, texts)

    ratios = {"training": [], "scoring": []}
    for _ in range(3):
        run, ours = timed(simulate, "complete", data, model, config)
        params, theirs = timed(plain.train)
        ratios["training"].append(ours / theirs)
        (_, answers), ours = timed(score, params)
        (_, expected), theirs = timed(plain.score)
        ratios["scoring"].append(ours / theirs)
    error = (run.state.params[0] - params).norm() / (params - plain.start).norm()
    print(f"updates differ by {error:.1e}; equal answers: {answers == expected}")
    for name, each in ratios.items():
        span = f"{min(each):.2f} to {max(each):.2f}"
        print(f"{name}: {statistics.median(each):.2f} of the CPU time ({span})")


def memory(texts):
    tokenizer = transformers.AutoTokenizer.from_pretrained(MODEL)
    shape = transformers.LlamaConfig(
        vocab_size=len(tokenizer),
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
    )
    network = transformers.LlamaForCausalLM(shape)
    model = LoraModel(network, Encoder(tokenizer, chat=True), texts)
    shares = [range(peer, len(texts) * 9 // 10, 4) for peer in range(4)]
    config = SimulationConfig.plain(rounds=2, local=LocalSteps(batch_size=2))
    run = simulate("complete", peers_of(model, shares), model, config)
    print(compare(run, ForgetRequest.samples(0, range(20)), ["fine-tune", "retrain"]))
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024  # on Linux
    print(f"{len(texts):,} texts: {peak / 1e9:.2f} GB")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("file")
    parser.add_argument("--memory", type=int, metavar="TEXTS")
    arguments = parser.parse_args()
    texts = read_texts(arguments.file)
    if arguments.memory:
        memory(list(islice(cycle(texts), arguments.memory)))
    else:
        speed(texts[:12])


if __name__ == "__main__":
    main()
