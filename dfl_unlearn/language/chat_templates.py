"""Chat templates of transformers, made to give one prompt for training and generation.

A template's prompt for generation need not begin the finished conversation. It may open
a think block after the question, which no finished turn has; that is cut off. It may
also differ before the question, as when a system message joins only the last turn; the
answer is then appended to the prompt for generation.
"""

import json
import re
from collections.abc import Callable
from datetime import datetime
from itertools import takewhile
from typing import Any

DATE = datetime(2025, 1, 1)
"""What a template's ``strftime_now`` returns; retraining needs the same tokens."""

_NOW = re.compile(r"""strftime_now\(\s*(["'])(.*?)\1\s*\)""")
_QUESTIONS = "0", "1 1"  # digits are not merged with the tokens around them

Render = Callable[..., list[int]]
"""Tokenizes a question for generation, or a question with its answer."""


def literal(value: object) -> str:
    """Return a value as an expression of a chat template, in which text stays text."""
    return json.dumps(value, ensure_ascii=False)


def common_start(one: list[int], other: list[int]) -> list[int]:
    """Return the longest prefix of both."""
    agreements = (a == b for a, b in zip(one, other, strict=False))
    return one[: sum(takewhile(bool, agreements))]


def _common_end(one: list[int], other: list[int]) -> list[int]:
    return common_start(one[::-1], other[::-1])[::-1]


def omits_question(render: Render) -> bool:
    """Return whether a template gives the same prompt for every question."""
    first, second = map(render, _QUESTIONS)
    return first == second


def reframes_question(render: Render) -> bool:
    """Return whether a finished turn and its prompt differ before the question ends."""
    prompt = render("Why?")
    after_question = _common_end(prompt, render(_QUESTIONS[0]))
    shared = common_start(prompt, render("Why?", "A"))
    return len(shared) + len(after_question) < len(prompt)


def answered_prompt(render: Render, question: str, answer: str) -> list[int]:
    """Return the prompt for generation, continued as a finished turn is."""
    opening = _common_end(*(render(each) for each in _QUESTIONS))
    closing = _common_end(*(render(each, answer) for each in _QUESTIONS))
    shared = len(common_start(opening, closing))
    prompt = render(question)
    surplus = _common_end(prompt, opening[shared:])
    return prompt[: len(prompt) - len(surplus)] + closing[shared:]


def with_fixed_date(template: Any) -> str:
    """Return a template, or the default of several, with ``DATE`` in place of today."""
    text = template["default"] if isinstance(template, dict) else template
    return _NOW.sub(lambda call: literal(DATE.strftime(call[2])), text)


def with_default_system(template: str, turn: dict[str, Any]) -> str:
    """Return a template that begins with ``turn`` unless it gets a system message."""
    return (
        "{% if messages[0].role != 'system' %}"
        "{% set messages = " + literal([turn]) + " + messages %}{% endif %}" + template
    )


def with_replacement(template: str, old: str, new: str) -> str:
    """Return a template whose output has ``new`` in place of the first ``old``."""
    arguments = f"{literal(old)}, {literal(new)}, 1"
    body = template.removesuffix("\n")
    return f"{{% filter replace({arguments}) %}}\n{body}{{% endfilter %}}"


def without_prompt_ending(template: str, ending: str) -> str:
    """Return a template whose prompt for generation lacks this ending."""
    if not ending:
        return template
    applies = f"add_generation_prompt and rendered.endswith({literal(ending)})"
    return (
        "{% set rendered %}\n" + template.removesuffix("\n") + "{% endset %}"
        f"{{{{ rendered[:-{len(ending)}] if {applies} else rendered }}}}"
    )
