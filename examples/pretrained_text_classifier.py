"""
A pretrained text classifier
============================

Fine-tune DistilBERT with LoRA on a ring of four peers, then forget one. This recipe
needs ``pip install 'dfl-unlearn[language]'`` and downloads 270 MB from the model hub,
so the site shows it without its output.
"""

from itertools import product

import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from dfl_unlearn import ForgetRequest, LocalSteps, PeerData, simulate, unlearn

NAME = "distilbert/distilbert-base-uncased"
TOPICS = {
    "sport": "football tennis rugby hockey cycling boxing golf basketball",
    "food": "pasta soup cheese bread salad curry pancakes rice",
    "medicine": "asthma surgery vaccines diabetes antibiotics fever insulin migraine",
}
TEMPLATES = [
    "{} again",
    "We talked about {}.",
    "Any news on {}?",
    "She wrote a long article about {}.",
    "I know very little about {}, to be honest.",
    "My neighbour asked me about {} last night.",
]


def sentences(words):
    """Return sentences about a slice of each topic's words, and their topics."""
    rows = [
        (template.format(word), label)
        for label, topic in enumerate(TOPICS.values())
        for word, template in product(topic.split()[words], TEMPLATES)
    ]
    return [text for text, _ in rows], torch.tensor([label for _, label in rows])


# %%
# The tokenizer returns ``input_ids`` and ``attention_mask``, and the module gets both
# by name. A fixed length keeps the padding independent of any peer's sentences. Only
# peer 3 writes about medicine, and the test set is about words that no peer uses.

tokenizer = AutoTokenizer.from_pretrained(NAME)


def encode(texts):
    return tokenizer(texts, padding="max_length", max_length=16, return_tensors="pt")


texts, labels = sentences(slice(5))
owners = torch.where(labels == 2, 3, torch.arange(len(labels)) % 3)
parts = [(owners == peer).nonzero()[:, 0] for peer in range(4)]
test_texts, test_labels = sentences(slice(5, None))
test = encode(test_texts)
data = PeerData.from_tensors(
    [(encode([texts[k] for k in part]), labels[part]) for part in parts],
    test=(test, test_labels),
    classes=list(TOPICS),
)

# %%
# Only the adapters and the classification head are trained and exchanged.

torch.manual_seed(0)
base = AutoModelForSequenceClassification.from_pretrained(NAME, num_labels=3)
lora = LoraConfig(
    task_type="SEQ_CLS",
    r=4,
    target_modules=["q_lin", "v_lin"],
    layers_to_transform=[4, 5],
)
model = get_peft_model(base, lora).eval()


@torch.no_grad()
def report(name, module):
    right = (module(**test).logits.argmax(dim=1) == test_labels).float()
    topics = (f"{x} {right[test_labels == k].mean():.0%}" for k, x in enumerate(TOPICS))
    print(f"{name}: accuracy {right.mean():.0%} ({', '.join(topics)})")


report("untrained", model)
local = LocalSteps(optimizer="adam", learning_rate=0.002, batch_size=4, steps=2)
run = simulate("ring", data, model, rounds=20, local=local, evaluate_every=0)
report("trained", run.module(0))

# %%
# The weights load into the original module, which gives the logits that the run scores.

params = run.state.params[0]
model.load_state_dict(run.model.state_dict(params))
with torch.no_grad():
    own = model(test["input_ids"], attention_mask=test["attention_mask"]).logits
    gap = (run.model.predict(params, data.test.inputs) - own).abs().max()
print(f"largest logit difference: {gap:.1e}")

# %%
# Without peer 3, the network no longer recognizes its topic. The guarantee is
# conditional on the pretrained weights not depending on the peers' sentences.

outcome = unlearn(run, ForgetRequest.whole_peer(3), "retrain")
print(outcome)
report("unlearned", outcome.module(0))
