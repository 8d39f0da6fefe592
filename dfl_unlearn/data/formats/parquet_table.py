"""Reading of a Parquet file, or a partitioned folder of them, into a DataFrame."""

import re
from collections.abc import Collection
from pathlib import Path
from typing import Any

from dfl_unlearn._core import validate
from dfl_unlearn._core.run_size_limits import LOAD_BYTES
from dfl_unlearn.errors import InputFileError, InputTooLargeError


def read_parquet(
    path: Path, *, texts: Collection[str] = (), checks_cells: bool = True
) -> Any:
    """Read a table after checking its size.

    Subfolders such as ``site=004`` give a column; those of ``texts`` stay as written,
    and so do hexadecimal codes, if ``checks_cells`` is set.
    """
    import pyarrow.parquet as pq

    where = validate.safe_path(path)
    if not (path.is_file() or path.is_dir()):
        raise InputFileError(f"{where}: no such file")
    try:
        if path.is_dir():
            folder = _open_folder(path, texts, checks_cells)
            read, parts = folder.to_table, [x.metadata for x in folder.get_fragments()]
        else:
            file = pq.ParquetFile(path)
            read, parts = file.read, [file.metadata]
        groups = [x.row_group(k) for x in parts for k in range(x.num_row_groups)]
        # Repeated values take almost no room in the file.
        size = sum(
            max(x.total_byte_size, 4 * x.num_rows * x.num_columns) for x in groups
        )
        if parts and size <= LOAD_BYTES.most:
            return read().to_pandas()
    except Exception as error:  # pyarrow raises many types on damaged files
        raise InputFileError(
            f"{where}: must be an undamaged Parquet file, or a folder of only such "
            f"files, got {type(error).__name__}: "
            f"{validate.strip_control_chars(str(error))[:200]}; replace it with a "
            "fresh copy"
        ) from error
    if not parts:
        raise InputFileError(f"{where}: must hold Parquet files, got none; give a file")
    raise InputTooLargeError(
        f"{where}: holds {size / 2**20:,.0f} MB; limit "
        f"{LOAD_BYTES.most / 2**20:,.0f} MB; take fewer rows or columns"
    )


def _open_folder(path: Path, texts: Collection[str], checks_cells: bool) -> Any:
    import pyarrow as pa
    import pyarrow.dataset as ds

    folder = ds.dataset(path, format="parquet", partitioning="hive")
    if checks_cells:
        texts = {*texts, *re.findall(r"([^/\n]+)=0[xX]", "\n".join(folder.files))}
    keys = {
        key: pa.string() if key in texts else folder.schema.field(key).type
        for part in folder.get_fragments()
        for key in ds.get_partition_keys(part.partition_expression)
    }
    named = ds.partitioning(pa.schema(keys), flavor="hive")
    return ds.dataset(path, format="parquet", partitioning=named)
