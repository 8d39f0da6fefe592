"""Chat templates of transformers, made to give the same prompt on every day."""

import json
import re
from datetime import datetime
from itertools import takewhile
from typing import Any, TypeVar

DATE = datetime(2025, 1, 1)
"""What a template's ``strftime_now`` returns; retraining needs the same tokens."""

_NOW = re.compile(r"""strftime_now\(\s*(["'])(.*?)\1\s*\)""")
_Items = TypeVar("_Items", str, list[int])


def literal(value: object) -> str:
    """Return a value as an expression of a chat template, in which text stays text."""
    return json.dumps(value, ensure_ascii=False)


def common_start(one: _Items, other: _Items) -> _Items:
    """Return the longest prefix of both."""
    agreements = (a == b for a, b in zip(one, other, strict=False))
    return one[: sum(takewhile(bool, agreements))]


def with_fixed_date(template: Any) -> str:
    """Return a template, or the default of several, with ``DATE`` in place of today."""
    text = template["default"] if isinstance(template, dict) else template
    return _NOW.sub(lambda call: literal(DATE.strftime(call[2])), text)


def for_export(template: Any, tokenizer: Any) -> Any:
    """Return a template with ``DATE``, whose prompt opens no think block."""
    if isinstance(template, dict):
        return template | {"default": for_export(template["default"], tokenizer)}
    template = with_fixed_date(template)
    chat = [{"role": "user", "content": "Q"}, {"role": "assistant", "content": "A"}]
    options = {"chat_template": template, "tokenize": False}
    prompt = tokenizer.apply_chat_template(
        chat[:1], add_generation_prompt=True, **options
    )
    whole = tokenizer.apply_chat_template(chat, **options)
    surplus = len(prompt) - len(common_start(prompt, whole))
    if not surplus:
        return template
    return (
        "{% set rendered %}\n" + template.removesuffix("\n") + "{% endset %}"
        f"{{{{ rendered[:-{surplus}] if add_generation_prompt else rendered }}}}"
    )
