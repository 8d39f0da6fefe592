"""One table, saved in many ways, is read the same or refused with its line."""

import numpy as np
import pytest

from dfl_unlearn.data.formats.csv_table import read_csv
from dfl_unlearn.errors import DataError, InputFileError

PLAIN = """age,income,city,ill
34,1200.5,Köln,yes
51,3100.25,"Paris, Nord",no
28,990,Roma,no
"""
TABLE = {
    "age": [34, 51, 28],
    "income": [1200.5, 3100.25, 990],
    "city": ["Köln", "Paris, Nord", "Roma"],
    "ill": ["yes", "no", "no"],
}


def read(tmp_path, content, columns=("ill",), **options):
    place = tmp_path / "table.csv"
    place.write_bytes(content if isinstance(content, bytes) else content.encode())
    return read_csv(place, columns=columns, **options)


def semicolons(text=PLAIN):
    quoted = text.replace('"Paris, Nord"', "Paris# Nord")
    return quoted.replace(",", ";").replace("#", ",")


def commas():
    """As a German spreadsheet writes it."""
    return semicolons().replace(".", ",")


WAYS = {
    "plain": PLAIN,
    "windows": PLAIN.replace("\n", "\r\n"),
    "old mac": PLAIN.replace("\n", "\r"),
    "byte order mark": "\ufeff" + PLAIN,
    "no last line end": PLAIN.rstrip(),
    "semicolons": semicolons(),
    "tabs": semicolons().replace(";", "\t"),
    "decimal commas": commas(),
    "thousands points": commas().replace("1200,5", "1.200,5").replace("3100", "3.100"),
    "thousands spaces": commas().replace("1200", "1\u202f200").replace("3100", "3 100"),
    "thousands commas": PLAIN.replace("1200.5", '"1,200.5"'),
    "title rows": "Patients of 2024,,,\n\n" + PLAIN,
    "a title with the label": "ill\n" + PLAIN,
    "separator line": "sep=;\n" + semicolons(),
    "empty rows": PLAIN.replace("51,", "\n  \n,,,\n51,") + ",,,\n\n",
    "last separator": PLAIN.replace("\n", ",\n"),
    "last separator below": PLAIN.replace("\n", ",\n").replace("ill,", "ill", 1),
    "quotes": "\n".join(
        ",".join(f'"{cell}"' for cell in line.split("|"))
        for line in semicolons().replace(";", "|").strip().split("\n")
    ),
    "spaces": semicolons().replace(";", " ; "),
    "accents apart": PLAIN.replace("ö", "o\u0308"),
    "exponents": PLAIN.replace("1200.5", "1.2005E+03").replace("990", "9.9e2"),
    "wide digits": PLAIN.replace("990", "\uff19\uff19\uff10"),
    "capitals": PLAIN.replace("ill", "Ill", 1),
}


@pytest.mark.parametrize("way", WAYS)
def test_every_way_to_save_a_table_gives_the_same(tmp_path, way):
    frame = read(tmp_path, WAYS[way])
    frame.columns = [name.casefold() for name in frame.columns]
    names = [name for name in frame.columns if name in TABLE]
    assert names == list(TABLE)
    assert frame.drop(columns=names).shape[1] == 0
    for name, values in TABLE.items():
        assert frame[name].tolist() == values, name


def test_rows_keep_their_line_in_the_file(tmp_path):
    text = 'a title\n\nx,ill\n1,"two\nlines"\n\n2,b\n'
    assert read(tmp_path, text).index.tolist() == [4, 7]
    assert read(tmp_path, "sep=,\nx,ill\n1,a\n").index.tolist() == [3]


@pytest.mark.parametrize(
    ("rows", "message"),
    [
        ("1.234;a\n1,5;b", r"csv:2: '1\.234' may have .* given '1,5' in line 3"),
        ("0.5;a\n1,5;b", r"csv:2: '0\.5' may have .* given '1,5' in line 3"),
        ("1.234;a\n2.500;b", r"csv:2: '1\.234' may have .*decimal='\.'"),
        ("1.200.300;a\n2.5;b", r"csv:3: '2\.5' .* given '1\.200\.300' in line 2"),
        ("1.5;a\n2,345;b", r"csv:3: '2,345' may have .* given '1\.5' in line 2"),
    ],
)
def test_numbers_with_two_meanings_are_refused(tmp_path, rows, message):
    with pytest.raises(DataError, match=message):
        read(tmp_path, f"x;ill\n{rows}\n")


def test_a_stated_decimal_mark_settles_it(tmp_path):
    text = "x;ill\n1.234;a\n2.500;b\n"
    assert read(tmp_path, text, decimal=".")["x"].tolist() == [1.234, 2.5]
    assert read(tmp_path, text, decimal=",")["x"].tolist() == [1234, 2500]
    with pytest.raises(DataError, match=r"csv:2: column 'x' .* got '1\.5'"):
        read(tmp_path, "x;ill\n1.5;a\n2,5;b\n", decimal=",")


def test_three_decimals_are_decimals_where_others_prove_it(tmp_path):
    text = "x;z;ill\n1.234;0.5;a\n2.500;7;b\n"
    assert read(tmp_path, text)["x"].tolist() == [1.234, 2.5]
    assert read(tmp_path, "x,ill\n1.234,a\n2.500,b\n")["x"].tolist() == [1.234, 2.5]


def test_a_typeset_minus_is_a_minus(tmp_path):
    assert read(tmp_path, "x,ill\n\u22121.5,a\n2,b\n")["x"].tolist() == [-1.5, 2]


def test_empty_cells_are_missing_whatever_stands_there(tmp_path):
    frame = read(tmp_path, "x,ill\n1,a\n,b\nN/A,c\n2.5,d\n4,\n")
    np.testing.assert_array_equal(frame["x"], [1, np.nan, np.nan, 2.5, 4])
    assert frame["ill"].isna().tolist() == [False] * 4 + [True]


@pytest.mark.parametrize(
    ("content", "error", "message"),
    [
        ("x,y\n1,2\n", DataError, r"column names \['ill'\], got \['x', 'y'\]"),
        ("x,ill\n", DataError, "must have rows below its header"),
        ("", DataError, "must have a row with the column names"),
        ("x,ill\n1,a\n2,b\nabout 3,c\n", DataError, "csv:4: column 'x' .*'about 3'"),
        ("x,ill\n1,a\n#REF!,b\n3,b\n", DataError, "csv:3: column 'x' .*'#REF!'"),
        ("x,ill\n1,a,5\n", DataError, "csv:2: must have 2 cells .* got more"),
        ("x,ill,x\n1,a,5\n", DataError, r"csv:1: columns must have different names"),
        ('x,ill\n1,"a\n2,b\n', InputFileError, "quotes that do not close"),
        (b"x,ill\n1,K\xf6ln\n", InputFileError, "save it as UTF-8"),
    ],
)
def test_other_tables_are_refused_with_their_line(tmp_path, content, error, message):
    with pytest.raises(error, match=message):
        read(tmp_path, content)
