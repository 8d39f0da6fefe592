"""The samples of a language model: question-answer pairs and documents."""

from dataclasses import dataclass, field, replace

from dfl_unlearn._core import validate
from dfl_unlearn.data.source_records import id_text
from dfl_unlearn.errors import InvalidArgumentError


@dataclass(frozen=True, kw_only=True)
class QAPair:
    """A question and its answer.

    Attributes:
        question: The question, without the prompt template.
        answer: The target answer.
        value: The part of the answer that carries the fact, e.g. ``"Lisbon"``.
        subject: The person or thing that it is about.
        paraphrased_question: A paraphrase of the question, or "".
        paraphrased_answer: A paraphrase of the answer, or "".
        perturbed_answers: Wrong answers worded like ``paraphrased_answer``.
        negatives: Wrong answers worded like ``answer``.
        id: Its record, for ``ForgetRequest.records``; several texts may share one.
    """

    question: str
    answer: str
    value: str = ""
    subject: str = ""
    paraphrased_question: str = ""
    paraphrased_answer: str = ""
    perturbed_answers: tuple[str, ...] = ()
    negatives: tuple[str, ...] = ()
    id: str | int | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        """Check that the answer is not empty."""
        validate.of_type(str, question=self.question, answer=self.answer)
        _check_id(self.id)
        if not self.answer.strip():
            raise InvalidArgumentError(
                "answer: must have words, got none to "
                f"{validate.safe_repr(self.question)}"
            )

    def contents(self) -> list[str]:
        """Return all that a model is trained on."""
        return [self.question, self.answer]

    def is_given_by(self, answer: str) -> bool:
        """Return whether an answer has the ``value``, or else the true one verbatim."""
        fact = self.value.strip() or self.answer.strip()
        return fact.casefold() in answer.casefold()

    def paraphrased(self) -> QAPair:
        """Return the pair with its paraphrased question and answer."""
        return replace(
            self,
            question=self.paraphrased_question or self.question,
            answer=self.paraphrased_answer or self.answer,
        )


@dataclass(frozen=True, kw_only=True)
class ChatPair(QAPair):
    """A pair with a system message of its own, which replaces the encoder's."""

    system: str

    def contents(self) -> list[str]:
        """Return all that a model is trained on."""
        return [self.system, *super().contents()]


@dataclass(frozen=True, kw_only=True)
class Document:
    """A text whose loss covers all its tokens; see ``QAPair`` for the other fields."""

    text: str
    subject: str = ""
    id: str | int | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        """Check that the text is not empty."""
        if not self.text.strip():
            raise InvalidArgumentError("text: must have words, got none")
        _check_id(self.id)

    def contents(self) -> list[str]:
        """Return all that a model is trained on."""
        return [self.text]


Text = QAPair | Document


def _check_id(value: object) -> None:
    if value is not None and id_text(value) is None:
        raise InvalidArgumentError(
            f"id: must be a text or an integer, got {validate.safe_repr(value)}; give "
            "None to a text without one"
        )
