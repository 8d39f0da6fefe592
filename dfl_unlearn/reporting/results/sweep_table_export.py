"""Data frames as the contents of CSV and Parquet files."""

import csv
import io
from typing import TYPE_CHECKING

from dfl_unlearn.evaluation.tables.metric_table import escape_formula

if TYPE_CHECKING:
    import pandas as pd


def frame_to_csv(frame: "pd.DataFrame") -> bytes:
    """Return a frame as CSV, using Arrow, which is much faster than pandas.

    Strings that a spreadsheet would evaluate as formulas get a leading apostrophe.
    Non-finite values are written as ``nan``, ``inf`` or ``-inf``.
    """
    import pandas as pd
    import pyarrow as pa
    from pyarrow.csv import WriteOptions, write_csv

    columns, quoted = {}, False
    for place, name in enumerate(frame.columns):
        column = frame[name]
        if column.dtype.kind in "iuf" and column.dtype != "Int64":  # it may have gaps
            cells = pa.array(column.to_numpy(), from_pandas=False)
        else:
            codes, known = pd.factorize(column)  # -1 is a missing value
            texts = [escape_formula(v) if isinstance(v, str) else str(v) for v in known]
            quoted |= any(set(text) & set('",\r\n') for text in texts)
            cells = pa.array([*texts, ""], pa.string()).take(codes % (len(texts) + 1))
        columns[str(place)] = cells
    head = io.StringIO()
    csv.writer(head, lineterminator="\n").writerow(map(escape_formula, frame.columns))
    buffer = io.BytesIO(head.getvalue().encode())
    buffer.seek(0, io.SEEK_END)
    how = WriteOptions(
        include_header=False, quoting_style="needed" if quoted else "none"
    )
    write_csv(pa.table(columns), buffer, how)
    return buffer.getvalue()


def frame_to_parquet(frame: "pd.DataFrame") -> bytes:
    """Return a frame as Parquet; columns of mixed type become strings."""
    import pandas as pd

    frame = frame.copy(deep=False)
    for column in frame.columns:
        known = frame[column].dropna()
        if pd.api.types.infer_dtype(known).startswith("mixed"):
            frame[column] = frame[column].map(str, na_action="ignore").astype("str")
    buffer = io.BytesIO()
    frame.to_parquet(buffer, index=False)
    return buffer.getvalue()
