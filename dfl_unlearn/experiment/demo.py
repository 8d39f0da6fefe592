"""The demo experiment."""

from collections.abc import Mapping
from typing import Any

DEMO: Mapping[str, Any] = {
    "name": "demo",
    "seed": 0,  # a simulation whose figures repeat, noise included
    "topology": {"use": "ring", "n": 8},
    "data": {
        "use": "digits",
        "backdoor": {
            "peer": 3,
            "fraction": 0.5,
            "target": 0,
            "trigger": {"size": 2},
        },
    },
    "model": {"use": "logistic"},
    "forget": [{"kind": "peer", "peer": 3}],
    "unlearning": [
        {"use": "newton-fisher"},
        {"use": "rr-du"},
        {"use": "fine-tune"},
        {"use": "retrain"},
    ],
    "evaluation": {"optional": ["remaining-influence", "remaining-effect"]},
}
"""The experiment of ``dfl-unlearn demo``, in the form of an experiment file."""
