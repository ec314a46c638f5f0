"""Loading a pipeline into a table over three nights and at once. The tables must be equal, or the load refused.

The pipeline's first source arrives as three files. It ends with expressions on every column, which show its zone, scale
or width. If an append is refused, a merge by all values is tried.
The same files are also corrected, emptied and renamed.
"""

import os
import random
import tempfile
from collections import Counter
from dataclasses import replace
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from typing import Any

import pyarrow as pa

import jobrunner as jr
from tests.support.pipelines.scripts import IDENTITY, Difference, Line, Pipeline
from tests.support.pipelines.steps import generate
from tests.support.pipelines.tables import RATING, Column, Tables, write_file

_RUN: dict[str, Any] = {"inline": True, "slots": 1}
_WRITES: dict[str, dict[str, Any]] = {"append": {}, "merge": {"on": "row", "sequence_by": "version"}}
_STORED_TYPES = (pa.int32(), pa.int64(), pa.string(), pa.decimal128(15, 2), pa.timestamp("us", "Europe/Berlin"))
_EXPRESSIONS = {
    "int": ["{}.cast('string')", "{}.hash()"],
    "decimal": ["{}.cast('string')", "{} > 0.1"],
    # Either zero may stand for a repeated key, and adding 0 removes the sign.
    "float": ["({} + 0).cast('string')", f"{{}} >= {RATING}"],
    "text": ["{}.cast('string').fill_null('none')", "{}.hash()"],
    "timestamp": ["{}.cast('string')", "{}.dt.date()", "{}.dt.hour()"],
    "date": ["{}.dt.weekday()", "{}.cast('string')"],
    "bool": ["~{}"],
}


def compare_loads(seed: int, tables: Tables) -> str:
    """Load the pipeline of a seed in both ways, and return the outcome. Raises Difference."""
    pipeline = generate(seed, tables, allows_failure=False)
    if ".sample(" in pipeline.script():
        return "load is exempt"

    chance = random.Random(f"nights {seed}")
    path = chance.choice(["typed", "typed", "python"])
    format = next((name for name in ("csv", "json", "parquet") if f"read_{name}" in pipeline.lines[0].typed), "arrow")
    nights = _divide(replace(pipeline, lines=pipeline.lines[:1]).dataset().to_arrow(**_RUN), chance)
    if not any(nights):
        return "load has no input"

    if format != "arrow":
        with tempfile.TemporaryDirectory() as name:
            _compare_corrections(Path(name), format, nights, chance)

    for mode in _WRITES:
        with tempfile.TemporaryDirectory() as name:
            directory = Path(name)
            nightly, at_once = (
                _as_load(pipeline, directory, format, nights, incremental=each) for each in (True, False)
            )
            with nightly.reporting(path, f"write_delta(mode={mode!r})  # Nights of {list(map(len, nights))} rows."):
                if _load_nights(nightly.dataset(path), directory, format, nights, mode=mode):
                    # Without rows or a schema, an ordinary write cannot create a table.
                    if pipeline.rows:
                        _write(at_once.dataset(path), directory / "once", mode)
                    _compare(_rows_of(directory / "nightly"), _rows_of(directory / "once"))
                    return f"{mode} agrees"
    return "load is refused"


def _compare_corrections(directory: Path, format: str, nights: list[pa.Table], chance: random.Random) -> None:
    """Load with `on_changed="replace"`, and compare with a table that is rebuilt from the final files."""
    landing = directory / "landing"
    landing.mkdir()
    options = {"types": {field.name: str(field.type) for field in nights[0].schema}} if format == "csv" else {}
    read = partial(getattr(jr, f"read_{format}"), landing, include_file_paths="path", **options)

    def as_text(row: dict[str, Any]) -> dict[str, str]:
        values = sorted(item for item in row.items() if item[1] is not None and item[0] != "path")
        return {"row": repr(values), "path": row["path"]}

    def write(rows: jr.Dataset[Any], name: str) -> None:
        schema = {"row": "string", "path": "string"}
        rows.map(as_text).write_delta(directory / name, mode="append", schema=schema, **_RUN)

    def deliver(path: Path, rows: pa.Table) -> None:
        write_file(rows, path, format, group_rows=1_000)
        os.utime(path, (time := next(times), time))

    times = count(1_700_000_000)
    paths = [landing / f"{night}.{format}" for night in range(len(nights))]
    for path, rows in zip(paths, nights, strict=True):
        deliver(path, rows)
    write(read(incremental=True, on_changed="replace"), "nightly")

    corrected, emptied, renamed = chance.sample(paths, 3)
    deliver(corrected, nights[0][len(nights[0]) // 2 :])
    deliver(emptied, nights[0][:0])
    renamed.rename(renamed.with_stem("done"))
    write(read(incremental=True, on_changed="replace"), "nightly")

    write(read(), "once")
    tables = (jr.open_output(directory / name) for name in ("nightly", "once"))
    _compare(*(Counter(row["row"] for row in rows) for rows in tables))


def _divide(table: pa.Table, chance: random.Random) -> list[pa.Table]:
    """Return the rows of three nights. After the first, a column without values may have no type."""
    cuts = sorted(chance.randint(min(1, len(table)), len(table)) for _ in range(2))
    first, *others = (table[start:end] for start, end in pairwise([0, *cuts, len(table)]))

    def without_blank_types(rows: pa.Table) -> pa.Table:
        columns = [pa.nulls(len(rows)) if column.null_count == len(rows) else column for column in rows.columns]
        return pa.table(columns, rows.column_names)

    return [first, *(without_blank_types(rows) if chance.random() < 0.5 else rows for rows in others)]


def _as_load(
    pipeline: Pipeline, directory: Path, format: str, nights: list[pa.Table], *, incremental: bool
) -> Pipeline:
    source, *steps = pipeline.lines
    arguments = f"'{directory}/landing'"
    if format == "csv":
        arguments += f", types={_unsettled_types(nights[0])}"
    call = f"jr.read({arguments}, 'arrow'" if format == "arrow" else f"jr.read_{format}({arguments}"
    code = f"{call}, incremental={incremental})"

    values = [value for name, column in pipeline.columns.items() for value in _expressions(name, column)]
    outputs = {f"v{number}": value for number, value in enumerate(values)}
    selected = ", ".join(f"{name}={value}" for name, value in outputs.items())
    row = f"jr.apply(lambda *values: repr(values), *{list(outputs)}, type='string')"
    ending = f"{pipeline.lines[-1].name}.select({selected}).with_columns(row={row}, version=1)"
    return replace(pipeline, lines=(Line(source.name, code, code + IDENTITY), *steps, Line("loaded", ending, ending)))


def _unsettled_types(first_night: pa.Table) -> dict[str, str]:
    """Return the CSV columns whose inferred type a later night could change. The others are left to inference."""

    def is_settled(name: str) -> bool:
        values = first_night[name].drop_null().to_pylist()
        return any(isinstance(value, int) or value.isalpha() for value in values)

    typed = (field for field in first_night.schema if field.type != pa.null())
    return {field.name: str(field.type) for field in typed if not is_settled(field.name)}


def _expressions(name: str, column: Column) -> list[str]:
    templates = _EXPRESSIONS.get(column.kind.family, ["jr.apply(repr, {}, type='string')"])
    if column.type in _STORED_TYPES:
        templates = [*templates, "{}"]
    return [template.format(f"col({name!r})") for template in templates]


def _load_nights(rows: jr.Dataset[Any], directory: Path, format: str, nights: list[pa.Table], *, mode: str) -> bool:
    """Return False if the load is refused, which must happen on the first night."""
    (directory / "landing").mkdir()
    for night, table in enumerate(nights):
        write_file(table, directory / "landing" / f"{night}.{format}", format, group_rows=1_000)
        try:
            _write(rows, directory / "nightly", mode)
        except jr.SpecError as error:
            if night or "incremental" not in str(error):
                raise
            return False
    return True


def _write(rows: jr.Dataset[Any], table: Path, mode: Any) -> None:
    rows.write_delta(table, mode=mode, schema_mode="merge", **_WRITES[mode], **_RUN)


def _rows_of(table: Path) -> Counter[str]:
    """Return the rows without their Nones, because a column that has no other value may be missing."""
    rows = jr.open_output(table) if (table / "_delta_log").exists() else ()
    return Counter(repr(sorted(item for item in row.items() if item[1] is not None)) for row in rows)


def _compare(nightly: Counter[str], at_once: Counter[str]) -> None:
    if nightly != at_once:
        details = f"only nightly {list(nightly - at_once)!r:.1000}\nonly at once {list(at_once - nightly)!r:.1000}"
        raise Difference("three nights give other rows", details)
