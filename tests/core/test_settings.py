"""Settings as words: what is at its default is left out, what differs is found."""

from dataclasses import dataclass, field

from dfl_unlearn._core.key_value_format import (
    distinguishing_settings,
    format_settings_line,
    non_default_settings,
)


@dataclass(frozen=True)
class Inner:
    rate: float = 0.1
    kind: str = "plain"


@dataclass(frozen=True)
class Other:
    steps: int = 2


@dataclass(frozen=True)
class Outer:
    epsilon: float = 1.0
    inner: Inner | Other = field(default_factory=lambda: Inner(rate=0.5))
    names: tuple[str, ...] = ()


def test_defaults_are_left_out_unless_they_are_asked_for():
    assert non_default_settings(Outer()) == {}
    assert non_default_settings(Outer(), always=("epsilon",)) == {"epsilon": 1.0}
    assert non_default_settings(Outer(epsilon=2.0)) == {"epsilon": 2.0}


def test_nested_settings_are_compared_with_the_outer_default():
    assert non_default_settings(Outer(inner=Inner())) == {"inner.rate": 0.1}
    assert non_default_settings(Outer(inner=Inner(rate=0.5))) == {}


def test_another_class_is_named():
    found = non_default_settings(Outer(inner=Other(steps=5)))
    assert found == {"inner": "Other", "inner.steps": 5}


def test_words_are_those_of_the_command_line_and_have_no_spaces():
    settings = {"epsilon": 0.5, "scope": "view", "on": True, "names": ("a b", "ü")}
    line = format_settings_line(settings)
    assert line == 'epsilon=0.5 scope=view on=true names=["a\\u0020b","ü"]'
    assert len(line.split()) == len(settings)


def test_equal_numbers_give_equal_words_and_texts_that_look_like_them_do_not():
    assert format_settings_line({"n": 1}) == format_settings_line({"n": 1.0}) == "n=1"
    assert format_settings_line({"n": "1"}) != "n=1"
    assert format_settings_line({"n": "true"}) != format_settings_line({"n": True})


def test_objects_without_a_text_of_their_own_are_their_class():
    assert format_settings_line({"x": object()}) == "x=object"


def test_what_differs_is_what_remains():
    lines = ["a=1 b=2", "a=1 b=3", "a=1 b=2 c=4"]
    assert distinguishing_settings(lines) == {
        "a=1 b=2": "b=2 c=default",
        "a=1 b=3": "b=3 c=default",
        "a=1 b=2 c=4": "b=2 c=4",
    }
    assert distinguishing_settings(["a=1", "a=1"]) == {"a=1": ""}
