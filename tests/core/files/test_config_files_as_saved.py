"""Configuration files are read however an editor saved them, or the cause is named."""

import pytest

from dfl_unlearn._core.files.config_file import read_config_file
from dfl_unlearn.errors import ConfigError

PLAIN = '# Zoë\'s ring\nseed = 3\n\n[topology]\nuse = "ring"\nn = 6\n'
TABLES = {"seed": 3, "topology": {"use": "ring", "n": 6}}


def read(tmp_path, text, name="x.toml"):
    place = tmp_path / name
    place.write_bytes(text.encode())
    return read_config_file(place)


@pytest.mark.parametrize(
    "text",
    [
        PLAIN,
        PLAIN.replace("\n", "\r\n"),
        PLAIN.replace("\n", "\r"),
        "\ufeff" + PLAIN.replace("\n", "\r\n"),
        PLAIN.rstrip(),
        PLAIN.replace("\n", "  \n\n"),
    ],
    ids=["plain", "windows", "old mac", "byte order mark", "no last end", "empty rows"],
)
def test_every_way_to_save_a_configuration_gives_the_same(tmp_path, text):
    assert read(tmp_path, text) == TABLES


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (PLAIN.replace('"ring"', "“ring”"), "line 5 has a left double quotation mark"),
        (PLAIN.replace('"ring"', "„ring“"), "line 5 has a double low-9 quotation mark"),
        (PLAIN.replace("n = 6", "n\u00a0= 6"), "line 6 has a no-break space"),
        (PLAIN.replace("n = 6", "n = \u22126"), "line 6 has a minus sign"),
        (f"```toml\n{PLAIN}```", "line 1 has a grave accent"),
        ("name = 'a “b”'\nseed =\n", r"line 2, column 7\)$"),
    ],
)
def test_letters_that_an_editor_exchanged_are_named(tmp_path, text, message):
    with pytest.raises(ConfigError, match=message):
        read(tmp_path, text)


def test_curly_quotes_in_json_are_named(tmp_path):
    with pytest.raises(ConfigError, match="line 2 has a right double quotation mark"):
        read(tmp_path, '{"seed":\n ”3”}', "x.json")


def test_an_empty_file_is_said_to_be_empty(tmp_path, caplog):
    assert read(tmp_path, "\n") == {}
    assert "x.toml: is empty, so every setting has its default" in caplog.text


@pytest.mark.parametrize(
    "text", ["a." * 4000 + "a = 1", "[" + '"a" . ' * 40 + "a]", "a = " + "[" * 40]
)
def test_deep_nesting_is_refused_before_parsing(tmp_path, monkeypatch, text):
    monkeypatch.delattr("tomllib.loads")
    with pytest.raises(ConfigError, match="nested deeper than 32"):
        read(tmp_path, text)


def test_numbers_strings_and_comments_are_no_nesting(tmp_path):
    text = f"# {'.[' * 40}\na = {[0.5] * 40}\nb = '{'.[' * 40}'"
    assert read(tmp_path, text) == {"a": [0.5] * 40, "b": ".[" * 40}
