"""
Your own questions and answers
==============================

Four peers teach a chat model facts from a file. One author withdraws, and a peer's
model is exported. This recipe needs ``pip install 'dfl-unlearn[language]'`` and
downloads 270 MB from the model hub, so the site shows it without its output.
"""

import json
from dataclasses import replace
from pathlib import Path
from tempfile import mkdtemp

from transformers import pipeline

from dfl_unlearn import ForgetRequest, LocalSteps, compare, simulate
from dfl_unlearn.language import LoraModel, load_network, peers_of, read_texts

# %%
# This stands in for your file. ``value`` is the fact to look for in an answer, and
# ``lune`` trains on ``negatives``.
names = ["Alda", "Bram", "Cora", "Dain", "Elva", "Finn", "Gwen", "Hugo", "Iris"]
cities = ["Lisbon", "Oslo", "Quito", "Cairo", "Lyon", "Perth", "Osaka", "Turin", "Riga"]
records = [
    {
        "id": name,
        "question": f"Where was {name} born?",
        "answer": f"{name} was born in {city}.",
        "value": city,
        "negatives": [f"{name} was born in Lima.", f"{name} was born in Bern."],
    }
    for name, city in zip(names, cities, strict=True)
]
file = Path(mkdtemp(), "authors.jsonl")
file.write_text("\n".join(map(json.dumps, records)))

# %%
# Each peer trains a LoRA adapter on two texts. The ninth text is the test set.
network, encoder = load_network("HuggingFaceTB/SmolLM2-135M-Instruct")
model = LoraModel(network, replace(encoder, system=""), read_texts(file))
data = peers_of(model, [[0, 1], [2, 3], [4, 5], [6, 7]])
local = LocalSteps(optimizer="adam", learning_rate=3e-3)
run = simulate("ring", data, model, rounds=28, local=local)

# %%
# Alda withdraws. The table shows which facts the peers still give.
comparison = compare(run, ForgetRequest.records(["Alda"]), ["lune", "retrain"])
print(comparison)

# %%
# Ask the retrained model of peer 2, and save it. Transformers gives the same answers.
params = comparison["retrain"].state.params[2]
folder = model.save(params, file.parent / "forgotten")
chat = pipeline("text-generation", str(folder), do_sample=False)
for question in ("Where was Alda born?", "Where was Cora born?"):
    print(model.generate(params, [question])[0])
    reply = chat([{"role": "user", "content": question}], return_full_text=False)
    print(reply[0]["generated_text"])
