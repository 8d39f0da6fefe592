"""Texts are read the same however the file was saved."""

import json

import pytest

from dfl_unlearn.errors import InputFileError
from dfl_unlearn.language.text_files import read_texts
from dfl_unlearn.language.texts import Document, QAPair

PAIR = {"question": "Who is Zoë?", "answer": "A painter."}
TEXTS = (QAPair(**PAIR), Document(text="One fact."))
LINES = [json.dumps(PAIR, ensure_ascii=False), '{"text": "One fact."}']


def read(tmp_path, content):
    place = tmp_path / "texts.jsonl"
    place.write_bytes(content.encode() if isinstance(content, str) else content)
    return read_texts(place)


@pytest.mark.parametrize("letter", ["\u2028", "\u2029", "\x85"])
def test_separators_inside_a_text_do_not_end_its_line(tmp_path, letter):
    line = json.dumps({"text": f"first{letter}second"}, ensure_ascii=False)
    assert read(tmp_path, f"{line}\n{LINES[0]}\n") == (
        Document(text=f"first{letter}second"),
        TEXTS[0],
    )


@pytest.mark.parametrize(
    "content",
    [
        "\n".join(LINES),
        "\r\n".join(LINES) + "\r\n",
        "\r".join(LINES),
        "\ufeff" + "\n".join(LINES),
        "\n\n" + "\n  \n".join(LINES) + "\n\n",
        f"[\n{LINES[0]},\n{LINES[1]}\n]\n",
        "\n".join(json.dumps(json.loads(line)) for line in LINES),
        "\n".join(LINES).replace("ë", "e\u0308"),
        "\n".join(LINES).replace("One fact", "One\u00a0fact"),
    ],
    ids=["plain", "crlf", "cr", "mark", "empty", "array", "escapes", "nfd", "nbsp"],
)
def test_every_way_to_save_a_file_gives_the_same_texts(tmp_path, content):
    assert read(tmp_path, content) == TEXTS


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("```json\n" + LINES[0], r":1: must be one JSON object, got '```json'"),
        (f"{LINES[0]},\n{LINES[1]}", r":1: must be one JSON object"),
        ('{"text": "a\\u0000"}', r":1: must be text, got a NUL"),
        (f"[{LINES[0]}, 3]", r"entry 2: must be one JSON object, got int"),
        (f"[{LINES[0]}", "must be a JSON array or one object a line"),
        ("[]", "must have a line with a text"),
    ],
)
def test_other_lines_are_named(tmp_path, content, message):
    with pytest.raises(InputFileError, match=message):
        read(tmp_path, content)
