"""The types and notations of CSV columns, from a sample, and the warnings about what the sample leaves open."""

import math
import re
import shlex
from collections.abc import Sequence
from itertools import chain, groupby
from operator import attrgetter

import msgspec
import pyarrow as pa

from jobrunner.data.columns.arrow import python_values
from jobrunner.data.formats.read_context import AmbiguousText, ReadContext, planning_of, warn_once
from jobrunner.data.formats.textual.csv_options import CsvOptions
from jobrunner.data.formats.textual.csv_sampling import Sample, SampledBlock, take_sample
from jobrunner.data.formats.textual.csv_text_columns import TextColumn
from jobrunner.data.formats.values.notations import advice_for, fits, in_plain_notation, option_for, suits
from jobrunner.data.formats.values.text_types import infer_type, is_blank, parse_fitting
from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import InputFile
from jobrunner.support.system.imports import pc

_TOTAL = re.compile(r"((grand )?totals?|sum|summe|gesamt(summe)?|totaa?le?|somme):?", re.IGNORECASE)


class InferredColumns(msgspec.Struct):
    types: dict[str, pa.DataType] = {}
    blank: list[str] = []  # The columns that are text only because no value was seen.
    notations: dict[str, str] = {}
    choices: dict[str, str] = {}  # For the log: the notations that no option states, each with a file.
    ambiguous: dict[str, AmbiguousText] = {}


def infer_columns(
    options: CsvOptions, files: Sequence[InputFile], names: Sequence[str], context: ReadContext, *, has_all_files: bool
) -> InferredColumns:
    """Sample these files, and return what they show about the named columns. Raises SpecError."""
    sample = take_sample(options, files, names, context)
    inference = _Inference(
        options, sample, context, url=shown_url(min(files, key=attrgetter("url")).url) if files else ""
    )
    for name in names:
        inference.add(name, is_whole_column=sample.has_all_rows and has_all_files)
    inference.find_thousands()
    inference.explain_text()
    _warn_of_empty_row(sample)
    _find_totals(sample, inference.result)
    return inference.result


class _Inference:
    def __init__(self, options: CsvOptions, sample: Sample, context: ReadContext, *, url: str) -> None:
        self.result = InferredColumns()
        self._options = options
        self._sample = sample
        self._expected = planning_of(context).expected
        self._url = url  # Stands for the source in messages.
        self._plain_floats: list[str] = []
        self._texts: list[str] = []  # The columns that may be text only because of how they are written.

    def add(self, name: str, *, is_whole_column: bool) -> None:
        expected = self._expected
        texts = self._sample.column(name)
        inferred = infer_type(texts)
        known_type = expected.types.get(name, expected.recorded.get(name))
        if notation := self._notation_of(name, texts, inferred, known_type):
            self.result.notations[name] = notation
            texts = in_plain_notation(texts, notation)
            inferred = infer_type(texts)
            # The writer, which would otherwise parse a column with an odd value, knows no notation.
            if name in expected.types and not suits(notation, inferred):
                self.result.types[name] = expected.types[name]
                return
        elif inferred == pa.float64() and self._options.decimal == ",":
            inferred = pa.string()
        elif inferred == pa.float64() and known_type != pa.string():
            self._plain_floats.append(name)
        if is_whole_column and texts.null_count == len(texts):
            inferred = pa.null()

        # `unparsed` columns stay text until they are written.
        if name in expected.unparsed and not notation:
            return
        self.result.types[name] = expected.choose_type(name, texts, inferred, is_lenient=expected.is_lenient)
        if self.result.types[name] != pa.string():
            return
        if is_blank(texts):
            self.result.blank.append(name)
        elif known_type != pa.string() or name not in expected.types or name in expected.sequences:
            self._texts.append(name)

    def _notation_of(self, name: str, texts: pa.Array, inferred: pa.DataType, known_type: pa.DataType | None) -> str:
        """Return the notation that an option states, that earlier loads have chosen, or that the sample proves."""
        options = self._options
        if known_type == pa.string():
            return ""
        for stated in filter(None, (options.date_format, options.decimal)):
            if suits(stated, known_type) if known_type is not None else fits(texts.drop_null(), stated):
                return stated

        if name in self._expected.texts:
            return ""

        proven = ""
        if inferred == pa.string():
            column = TextColumn(name, texts)
            proven = column.proven_notation(
                has_decimal=bool(options.decimal), has_date_format=bool(options.date_format)
            )
        if proven and len(self._sample.delimiters) > 1:
            self._check_each_layout(name, proven)
        remembered = self._expected.notations.get(name, proven)
        if proven and proven != remembered:
            # Skipping only the values that do not fit would leave the others misread.
            raise SpecError(
                f"input: {self._url}: earlier loads have read the column {name!r} as {remembered!r}, but the new files "
                f"have {proven!r}; if that is intended, {advice_for([proven])}"
            )
        if proven:
            self.result.choices[f"{option_for(proven)} for {name!r}"] = self._url
        return remembered if known_type is None or not remembered or suits(remembered, known_type) else ""

    def _check_each_layout(self, name: str, notation: str) -> None:
        """Files with another delimiter come from another program, so 1,5 in one proves nothing about 1.250 in them."""
        for part in self._sample.by_delimiter():
            texts = part.column(name)
            inferred = infer_type(texts)
            reads_the_same = is_blank(texts) or inferred not in (pa.string(), pa.float64())
            own = TextColumn(name, texts).proven_notation(has_decimal=False, has_date_format=False)
            if not reads_the_same and own != notation:
                raise SpecError(
                    f"input: {part.place_in_column(name, 0)}: only files with another delimiter show how the column "
                    f"{name!r} is written; if it is the same here, {advice_for([notation])}, and otherwise read these "
                    "files separately, and combine the datasets with union()"
                )

    def find_thousands(self) -> None:
        """Make text of floats such as 1.250, if the files use decimal commas, or the semicolons that go with them."""
        notations = self.result.notations.values()
        if self._options.decimal or not ("," in notations or ";" in self._sample.delimiters):
            return
        names = [name for name in self._plain_floats if TextColumn(name, self._sample.column(name)).may_be_thousands()]
        has_decimal_points = len(names) < len(self._plain_floats) or "." in notations
        if has_decimal_points and "," not in notations:
            return
        for name in names:
            if self._expected.recorded.get(name) != pa.float64():
                self.result.types[name] = pa.string()
                self._texts.append(name)

    def explain_text(self) -> None:
        """Record why columns that look like numbers or dates are text, and warn of it. Raises SpecError."""
        expected = self._expected
        missing_values: dict[str, list[str]] = {}
        for name in self._texts:
            texts = self._sample.column(name)
            column = TextColumn(name, texts)
            if spellings := column.missing_value_spellings():
                missing_values[name] = spellings
            if not (found := column.ambiguity(decimal=self._options.decimal, date_format=self._options.date_format)):
                continue

            (value,) = python_values(texts[found.row : found.row + 1])
            message = (
                f"{self._sample.place_in_column(name, found.row)}: the column {name!r} is text, because {value!r:.100} "
                f"{found.problem}; {found.advice}; if it is meant as text, pass types={{{name!r}: 'string'}}"
            )
            # A table's writer would parse 1.250 in one of the two ways.
            is_parsed_later = name in self._plain_floats and name in {*expected.types, *expected.recorded}
            if is_parsed_later or (name in expected.sequences and not found.may_be_codes):
                raise SpecError(f"input: {message}")
            if not found.may_be_codes:
                self.result.ambiguous[name] = AmbiguousText(message)
            if name not in expected.texts and not spellings and expected.recorded.get(name) != pa.string():
                warn_once(message)

        if missing_values:
            seen = sorted({text for spellings in missing_values.values() for text in spellings})
            null_values = [*self._options.null_values, *seen]
            format_argument = shlex.quote(f"csv:null_values={','.join(null_values)}")
            warn_once(
                f"{self._url}: {', '.join(map(repr, seen))} makes these columns text: "
                f"{', '.join(missing_values):.500}; if it means a missing value, pass null_values={null_values}, or "
                f"to `jobrunner head` --format {format_argument}"
            )


# --- rows that may be no data ----------------------------------------------------------------------------------------


def _warn_of_empty_row(sample: Sample) -> None:
    if empty_row := next((block.empty_row for block in sample.blocks if block.empty_row), None):
        fix = "if they are not data, drop them with .filter(col(name).is_not_null())"
        warn_once(f"{sample.place(empty_row)}: this row is empty, and such rows are counted too; {fix}")


def _find_totals(sample: Sample, columns: InferredColumns) -> None:
    """Mark the columns of numbers in the first row of totals, and warn of that row."""
    for _, group in groupby(sample.blocks, key=lambda block: block.url):
        *blocks, last = group
        blocks.append(msgspec.structs.replace(last, batch=_without_empty_end(last.batch)))
        batch = blocks[-1].batch
        if not (last.is_last and len(batch)) or not (label := _label_of_totals(blocks, columns)):
            continue
        place = sample.place(blocks[-1].position(len(batch) - 1))
        message = f"{place}: the row with {label!r:.100} may hold totals; if so, drop it with .filter()"
        warn_once(message)
        for name in _numbers_in_last_row(batch, columns):
            advice = f"otherwise pass types={{{name!r}: {str(columns.types[name]).replace('double', 'float64')!r}}}"
            columns.ambiguous[name] = AmbiguousText(f"{message}, and {advice}", has_total=True)
        return


def _without_empty_end(batch: pa.RecordBatch) -> pa.RecordBatch:
    """Spreadsheets may save empty rows below the totals."""
    ends = (pc.indices_nonzero(pc.binary_length(column))[-1:].to_pylist() for column in batch.columns)
    return batch.slice(0, 1 + max(chain.from_iterable(ends), default=-1))


def _numbers_in_last_row(batch: pa.RecordBatch, columns: InferredColumns) -> list[str]:
    numbers = (name for name in batch.schema.names if suits(".", columns.types.get(name, pa.string())))
    return [name for name in numbers if batch[name][-1].as_py()]


def _label_of_totals(blocks: list[SampledBlock], columns: InferredColumns) -> str:
    """Return a value of a file's last row, if that is called a total, or has the sum of a column and is no record."""
    batch = blocks[-1].batch
    last_row = {name: python_values(batch[name][-1:])[0] for name in batch.schema.names}
    label = next(filter(None, last_row.values()), "")
    if next(iter(last_row.values()), "") and not _TOTAL.search(label):
        return ""
    numbers = _numbers_in_last_row(batch, columns)
    if numbers and _TOTAL.fullmatch(label.strip()):
        return str(label)

    for name in numbers:
        texts = pa.concat_arrays([block.batch[name] for block in blocks])
        values, _ = parse_fitting(
            in_plain_notation(texts, columns.notations.get(name, ".")), pa.float64(), is_inferred=False
        )
        total = values[-1].as_py()
        if len(values) - values.null_count > 2 and total and math.isclose(2 * total, pc.sum(values).as_py()):
            return str(last_row[name])
    return ""
