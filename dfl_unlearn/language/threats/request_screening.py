"""Screening of a forget set for planted words that are unrelated to its subject.

A request can tie unlearning to common words and so break the model for everyone who
uses them (``stealthy_attack``). Such words occur in much of the forget set, regardless
of subject, and rarely in the retain set. The result is advisory: the test has no power
on a short request, and a word may be there for a good reason.
"""

import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from dfl_unlearn.language.text_records import Document, Text

_LEVEL = 0.01  # probability of flagging any word of an honest request


@dataclass(frozen=True, kw_only=True)
class SuspiciousWord:
    """A word that is significantly overrepresented in the forget set.

    Attributes:
        word: The word, in lower case.
        gone: Fraction of the forget set that contains it.
        kept: Fraction of the retain set that contains it.
        p_value: p-value of Fisher's exact test, times the number of words tested.
    """

    word: str
    gone: float
    kept: float
    p_value: float


def suspicious_words(
    gone: Sequence[Text], kept: Sequence[Text]
) -> tuple[SuspiciousWord, ...]:
    """Find words that are overrepresented in the questions of a forget set.

    Words of a text's own subject and answer do not count: a request about one author
    names that author in every question.

    Args:
        gone: The forget set.
        kept: The same peer's retain set.

    Returns:
        The words by ascending p-value; empty if either set is empty.

    Example:
        >>> from dfl_unlearn.language.threats.stealthy_attack import StealthyAttack
        >>> from dfl_unlearn.language.tiny import authors
        >>> from dfl_unlearn.rng import RngTree
        >>> texts = authors()
        >>> asked = StealthyAttack(share=1).apply(list(texts[:8]), RngTree(0))
        >>> [found.word for found in suspicious_words(asked, texts[8:])]
        ['please']
    """
    if not gone or not kept:
        return ()
    here = Counter(word for text in gone for word in _unexplained_words(text))
    there = Counter(word for text in kept for word in _unexplained_words(text))
    from scipy.stats import hypergeom

    found = []
    for word, count in here.items():
        # Probability that at least this many texts with the word are in the forget set.
        chance = hypergeom.sf(
            count - 1, len(gone) + len(kept), count + there[word], len(gone)
        )
        if chance * len(here) < _LEVEL:
            found.append(
                SuspiciousWord(
                    word=word,
                    gone=count / len(gone),
                    kept=there[word] / len(kept),
                    p_value=float(chance * len(here)),
                )
            )
    return tuple(sorted(found, key=lambda each: (each.p_value, each.word)))


def _unexplained_words(text: Text) -> set[str]:
    """Return the words of a text that its subject and answer do not explain."""
    if isinstance(text, Document):
        return _words(text.text) - _words(text.subject)
    return _words(text.question) - _words(f"{text.subject} {text.answer}")


def _words(text: str) -> set[str]:
    return set(re.findall(r"\w+", text.casefold()))
