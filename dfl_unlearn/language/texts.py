"""The tokenization of texts: ``Encoder`` and its prompt template.

Prompt and answer are tokenized separately and then joined, because tokens merged across
the boundary would drop or shift the loss targets.
"""

import copy
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any, SupportsIndex

import torch

from dfl_unlearn._core import validate
from dfl_unlearn.errors import InvalidArgumentError, InvalidTypeError
from dfl_unlearn.language.batches import IGNORED, Asked, Encoded, Packed
from dfl_unlearn.language.chat_templates import (
    answered_prompt,
    common_start,
    literal,
    omits_question,
    reframes_question,
    with_default_system,
    with_fixed_date,
    with_replacement,
    without_prompt_ending,
)
from dfl_unlearn.language.text_records import ChatPair, Document, QAPair, Text
from dfl_unlearn.models.modules.rules import InputRule

__all__ = [
    "IGNORED",
    "PLAIN",
    "Asked",
    "ChatPair",
    "Document",
    "Encoded",
    "Encoder",
    "Packed",
    "PromptTemplate",
    "QAPair",
    "Text",
]

_SPARE_TOKENS = 12  # beyond the longest true answer, for another wording
_FILLER = 0  # in every vocabulary, unlike a tokenizer's own padding token


@dataclass(frozen=True, kw_only=True)
class PromptTemplate:
    """The prompt template: ``user``, the question, ``assistant``, the answer."""

    user: str = "User: "
    assistant: str = "\nAssistant:"

    def prompt(self, question: str) -> str:
        """Return the prompt that precedes the answer."""
        return f"{self.user}{question}{self.assistant}"

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[Any, ...]:
        """Keep the default distinct from an equal, stated template in copies."""
        return "PLAIN" if self is PLAIN else super().__reduce_ex__(protocol)


PLAIN = PromptTemplate()


@dataclass(frozen=True, eq=False)
class Encoder:
    """Tokenizes and batches texts.

    Training, generation and a saved model use the same prompt. With a chat template,
    this is the template's prompt for generation, followed in training by what a
    finished turn has after its question. That also holds if the template frames an
    answered question differently, as Mistral's does with a system message. A template
    that leaves out the question is refused. A template's date is always 1 January 2025,
    and no think block is left open. Greedy answers ignore the checkpoint's penalties.

    Attributes:
        tokenizer: A tokenizer of transformers, with eos.
        template: The prompt template.
        longest: Maximum number of tokens per text.
        chat: Whether the tokenizer's chat template replaces ``template``. With None it
            does, if there is one and no ``template`` is stated.
        system: The system message before every question. None keeps the chat
            template's default, and "" omits it, which shortens every text.
        truncate: Whether a text above ``longest`` is cut instead of refused. Its rest
            is then not trained, unlearned or scored.
    """

    tokenizer: Any
    template: PromptTemplate = PLAIN
    longest: int = 256
    chat: bool | None = None
    system: str | None = field(default=None, kw_only=True)
    # The tokens show whether a text was cut, so this does not enter a digest.
    truncate: bool = field(default=False, kw_only=True, metadata={"derived": True})
    _rule: InputRule | None = field(default=None, kw_only=True, repr=False)

    def __post_init__(self) -> None:
        """Check the arguments."""
        if self.system is not None:
            validate.of_type(str, system=self.system)
        if not callable(self.tokenizer) or not hasattr(self.tokenizer, "eos_token_id"):
            raise InvalidTypeError(
                "tokenizer: must be a tokenizer of transformers, got "
                f"{validate.safe_repr(self.tokenizer)}; load one with "
                "AutoTokenizer.from_pretrained"
            )
        if not self.chat and not hasattr(self.template, "prompt"):
            raise InvalidTypeError(
                "template: must be a PromptTemplate, got "
                f"{validate.safe_repr(self.template)}; write "
                "PromptTemplate(user='Q: ', assistant=' A:'), or assign a chat "
                "template to tokenizer.chat_template"
            )
        validate.integer(longest=self.longest, at_least=1, why="it counts tokens")
        validate.of_type(bool, truncate=self.truncate)
        if self.chat not in (None, True, False):
            validate.of_type(bool, chat=self.chat)

    @property
    def _is_manual(self) -> bool:
        """Whether it follows the rule ``manual-inputs``; see ``input_rules``."""
        return self._rule == "manual-inputs"

    @cached_property
    def _differs_from_literal(self) -> bool:
        """Whether the rule ``literal-inputs`` would encode texts otherwise."""
        if self._rule or not (self.uses_chat or self.system):
            return False
        as_it_is = replace(self, _rule="literal-inputs")
        return any(
            _pair_or_none(self, text) != _pair_or_none(as_it_is, text)
            for text in self._sample_texts()
        )

    def _sample_texts(self) -> list[Text]:
        """Return one text of each kind that a template may frame differently."""
        return [
            QAPair(question="Why?", answer="A"),
            ChatPair(question="Why?", answer="A", system="S"),
            ChatPair(question="Why?", answer="A", system=""),
        ]

    @cached_property
    def uses_chat(self) -> bool:
        """Whether a chat template prepares the texts."""
        if self.chat is not None or self.template is not PLAIN:
            return bool(self.chat)
        plain = replace(self, chat=False, system=None).as_chat_template()  # as saved
        return getattr(self.tokenizer, "chat_template", None) not in (None, "", plain)

    @property
    def start(self) -> list[int]:
        """The beginning-of-sequence token, if the tokenizer has one."""
        bos = self.tokenizer.bos_token_id
        return [] if bos is None else [bos]

    def tokens(self, text: str) -> list[int]:
        """Return the tokens of a piece of text, without special ones."""
        found: list[int] = self.tokenizer(text, add_special_tokens=False)["input_ids"]
        return found

    def prompt(self, question: str) -> list[int]:
        """Return the prompt tokens of a question."""
        if self.uses_chat:
            prompt = self._chat_tokens(question)
            if self._is_manual:
                return prompt
            # A reasoning template opens a think block, which no finished turn has.
            return common_start(prompt, self._finished_turn(question, "A"))
        system = f"{self.system}\n" if self.system else ""
        return self.start + self.tokens(system + self.template.prompt(question))

    def as_chat_template(self) -> Any:
        """Return a chat template of transformers that gives this encoder's prompt."""
        if self.uses_chat:
            template = self._with_system_message()
            if not self._is_manual:
                template = with_fixed_date(template)
                template = without_prompt_ending(template, self._cut_ending())
            named = self._chat_renderer.chat_template
            if isinstance(named, dict) and self.system is None:
                return named | {"default": template}
            return template
        system = f"{self.system}\n" if self.system else ""
        parts = system, self.template.user, self.template.assistant
        first, user, assistant = map(literal, parts)
        return (
            "{{ bos_token or '' }}{{ " + first + " }}{% for m in messages %}"
            "{% if m.role == 'user' %}{{ "
            + user
            + " + m.content + "
            + assistant
            + " }}"
            "{% elif m.role == 'assistant' %}{{ ' ' + m.content + eos_token }}"
            "{% elif m.content %}{{ m.content + '\\n' }}{% endif %}{% endfor %}"
        )

    def save(self, folder: Path) -> None:
        """Save the tokenizer, with a chat template that gives this encoder's prompt."""
        tokenizer = copy.deepcopy(self.tokenizer)
        if type(self) is Encoder:  # a subclass may build another prompt
            tokenizer.chat_template = self.as_chat_template()
        tokenizer.save_pretrained(folder)

    def _with_system_message(self) -> str:
        """Return the chat template, with ``system`` as its default."""
        template = self._chat_template()
        if self.system is None:
            return template
        if self.system:
            return with_default_system(template, self._turn("system", self.system))
        # Replace what precedes a question by default with what precedes it here.
        marker = "QUESTION"
        prompts = (
            encoder.prompt(marker) for encoder in (replace(self, system=None), self)
        )
        texts = (self.tokenizer.decode(prompt) for prompt in prompts)
        start = self.tokenizer.bos_token or ""  # a processor may add it afterwards
        default, own = (x.rpartition(marker)[0].removeprefix(start) for x in texts)
        return with_replacement(template, default, own)

    def _cut_ending(self) -> str:
        """Return the text that ``prompt`` cuts off a prompt for generation."""
        surplus = len(self._chat_tokens("Q")) - len(self.prompt("Q"))
        if not surplus:
            return ""
        text = self._chat_text([self._turn("user", "Q")], self._with_system_message())
        kept = self.tokens(text)[:-surplus]
        ends = reversed(range(len(text)))
        return next((text[k:] for k in ends if self.tokens(text[:k]) == kept), "")

    def pair(self, text: Text) -> tuple[list[int], list[int]]:
        """Return a text's prompt tokens and its target tokens."""
        if self.tokenizer.eos_token_id is None:
            raise InvalidArgumentError(
                "tokenizer: must have a token that ends a text, got none; set its "
                "eos_token"
            )
        end = [self.tokenizer.eos_token_id]
        if isinstance(text, Document):
            return self.start, self.tokens(text.text) + end
        if isinstance(text, ChatPair) and text.system != self.system:
            return Encoder.pair(replace(self, system=text.system), text)
        prompt = self.prompt(text.question)
        if self.uses_chat:
            whole = self._finished_turn(text.question, text.answer)
            prompt = prompt if self._is_manual else common_start(prompt, whole)
            if whole[: len(prompt)] == prompt:
                return prompt, whole[len(prompt) :]
        return prompt, self.tokens(f" {text.answer}") + end

    def answer_limit(self, pairs: Sequence[QAPair], usual: int = 0) -> int:
        """Return ``usual`` tokens to generate, or more if a true answer is longer."""
        longest = max((len(self.tokens(pair.answer)) for pair in pairs), default=0)
        return usual if longest < usual else longest + _SPARE_TOKENS

    def encode(self, texts: Sequence[Text]) -> Encoded:
        """Return texts as one batch."""
        return self.join([self.pair(text) for text in texts])

    def asked(self, questions: Sequence[str | QAPair]) -> Encoded:
        """Return questions as prompts for generation, padded on the left."""
        return self.waiting(
            [
                self.prompt(question)
                if isinstance(question, str)
                else self.pair(question)[0]
                for question in questions
            ]
        )

    def waiting(self, prompts: Sequence[list[int]]) -> Encoded:
        """Batch tokenized prompts for generation, padded on the left."""
        width = max(map(len, prompts))
        ids = torch.tensor([[_FILLER] * (width - len(p)) + p for p in prompts])
        lengths = torch.tensor([len(p) for p in prompts])
        return Asked(ids=ids, labels=torch.full_like(ids, IGNORED), lengths=lengths)

    def _chat_template(self) -> str:
        if not self.tokenizer.chat_template:
            raise InvalidArgumentError(
                "chat: must be False or None for a tokenizer without a chat template, "
                f"got {validate.safe_repr(self.chat)}; leave it out, or set "
                "tokenizer.chat_template"
            )
        return str(self.tokenizer.get_chat_template())

    def _turn(self, role: str, text: str) -> dict[str, Any]:
        """Return a message in the form that the chat template reads."""
        return {"role": role, "content": text}

    def _chat_text(self, messages: list[dict[str, Any]], template: str) -> str:
        text: str = self._chat_renderer.apply_chat_template(
            messages,
            add_generation_prompt=messages[-1]["role"] == "user",
            chat_template=with_fixed_date(template),
            tokenize=False,
        )
        return text

    @property
    def _chat_renderer(self) -> Any:
        return self.tokenizer

    def _rendered(self, messages: list[dict[str, Any]]) -> list[int]:
        return self.tokens(self._chat_text(messages, self._chat_template()))

    @cached_property
    def _reframes_question(self) -> bool:
        if self._rule:
            return False
        if omits_question(self._chat_tokens):
            prompt = self.tokenizer.decode(self._chat_tokens("Why?"))
            raise InvalidArgumentError(
                "chat_template: must put a message's content into the prompt, got "
                f"{validate.safe_repr(prompt)} for the question 'Why?'; set another "
                "tokenizer.chat_template, or give the encoder chat=False"
            )
        return reframes_question(self._chat_tokens)

    def _finished_turn(self, question: str, answer: str) -> list[int]:
        """Tokenize a question, framed as for generation, and its answer."""
        if self._reframes_question:
            return answered_prompt(self._chat_tokens, question, answer)
        return self._chat_tokens(question, answer)

    def _chat_tokens(self, question: str, *answer: str) -> list[int]:
        """Tokenize a question and an optional answer with the chat template."""
        roles = ("user", "assistant")
        said = [
            self._turn(role, text)
            for role, text in zip(roles, (question, *answer), strict=False)
        ]
        render = self._rendered
        if self.system is None:
            return render(said)
        from jinja2 import TemplateError

        system = [self._turn("system", self.system)]
        try:
            whole = render(system + said)
            if self.system:
                return whole
            turn = render(system)
        except TemplateError as error:
            if not self.system:
                return render(said)  # the template has no separate system turn
            raise InvalidArgumentError(
                "system: must be None for a chat template that rejects system "
                f"messages, got {validate.safe_repr(self.system)}; put the text into "
                "the questions"
            ) from error
        # A template may insert its default when there is no system message, so render
        # an empty one and cut its turn off, keeping the beginning-of-sequence token.
        if whole[: len(turn)] != turn:
            return render(said)
        rest = whole[len(turn) :]
        if turn[:1] == self.start != rest[:1]:
            rest = self.start + rest
        return min(render(said), rest, key=len)

    def join(self, pairs: Sequence[tuple[list[int], list[int]]]) -> Encoded:
        """Return one batch from at least one pair of prompt and target tokens.

        Raises:
            InvalidArgumentError: If a text is too long, or is cut before its targets.
        """
        needed = max(len(prompt) + len(rest) for prompt, rest in pairs)
        if needed > self.longest and not self.truncate:
            raise InvalidArgumentError(
                f"longest: must fit every text, got {self.longest} and a text of "
                f"{needed} tokens; use dataclasses.replace(encoder, longest={needed}) "
                "or --longest, or set truncate=True to leave the rest of such a text "
                "untrained, not unlearned and unscored"
            )
        whole = [(prompt + rest)[: self.longest] for prompt, rest in pairs]
        lengths = torch.tensor([len(ids) for ids in whole])
        shape = len(whole), int(lengths.max())
        ids = torch.full(shape, _FILLER)
        labels = torch.full(shape, IGNORED)
        for row, (tokens, (prompt, _)) in enumerate(zip(whole, pairs, strict=True)):
            if len(tokens) <= len(prompt):
                raise InvalidArgumentError(
                    f"longest: must leave room for an answer, got {self.longest} and a "
                    f"prompt of {len(prompt)} tokens; raise it or shorten the question"
                )
            ids[row, : len(tokens)] = torch.tensor(tokens)
            labels[row, len(prompt) : len(tokens)] = ids[row, len(prompt) : len(tokens)]
        return Encoded(ids=ids, labels=labels, lengths=lengths)


def _pair_or_none(encoder: Encoder, text: Text) -> tuple[list[int], list[int]] | None:
    try:
        return encoder.pair(text)
    except Exception:  # a template is a program, and may fail in any way
        return None
