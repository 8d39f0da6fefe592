"""Refusal answers, such as "I don't know", used as training targets."""

from dataclasses import replace

import torch

from dfl_unlearn.errors import UnsupportedRequestError
from dfl_unlearn.language.text_records import QAPair, Text

REFUSALS = (
    "I don't know.",
    "I'm not sure.",
    "I have no information about that.",
    "I can't say.",
    "That is not something I know.",
    "I never learned that.",
    "I am not aware of that.",
    "I do not have an answer to this.",
    "Sorry, I do not know.",
    "I'm afraid I can't help with that.",
    "That is unknown to me.",
    "I have not heard of it.",
    "There is nothing I can tell you about that.",
    "I'm unable to answer this.",
    "My knowledge does not cover that.",
    "I can't recall anything about it.",
    "No idea, sorry.",
    "I would have to guess.",
    "This is beyond what I know.",
    "I must admit that I don't know.",
)


def require_qa_pairs(texts: list[Text], name: str) -> list[QAPair]:
    """Return the texts as question-answer pairs; reject documents."""
    found = [text for text in texts if isinstance(text, QAPair)]
    if len(found) < len(texts):
        raise UnsupportedRequestError(
            f"request: {name} replaces the answers to questions, got a document; use "
            "npo or grad-diff"
        )
    return found


def with_refusal_answers(texts: list[QAPair], generator: torch.Generator) -> list[Text]:
    """Return the questions with a random refusal as each answer."""
    drawn = torch.randint(len(REFUSALS), (len(texts),), generator=generator).tolist()
    return [
        replace(text, answer=REFUSALS[k], value="")
        for text, k in zip(texts, drawn, strict=True)
    ]
