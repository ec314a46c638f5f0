"""Planning `on_changed="replace"`, with which a path stands for its rows.

Only a path that may have rows is sought in the table, so a night without corrections is an ordinary append. The record
has the paths that loads have written. Each load adds those that other writers have stored since the last one.
"""

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from jobrunner.data.formats.column_options import ColumnOptions
from jobrunner.data.formats.options import hints_of, with_hints
from jobrunner.data.formats.read_context import ByteRange
from jobrunner.data.formats.readers import open_range
from jobrunner.data.formats.textual.csv import Csv
from jobrunner.data.storage.urls import shown_url
from jobrunner.engine.graph.stages import Source
from jobrunner.engine.planner.file_cuts import read_context
from jobrunner.engine.planner.request import JobRequest
from jobrunner.lakehouse.commit.destination import Destination
from jobrunner.lakehouse.commit.loaded_files import FileEntries, FileVersion, LoadedFiles, file_key
from jobrunner.lakehouse.commit.terms import Replacement
from jobrunner.lakehouse.loads.file_changes import FileChanges
from jobrunner.support.errors import BadInput, SpecError
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spec.plan_values import InferredTypes, InputFile

_OPTION = 'on_changed="replace"'
_REBUILD = 'run this job once with mode="overwrite" and without on_changed=, which drops the rows of deleted files'

_HAS_ROWS = "#rows"  # In the record, it follows a path that another writer has stored in the table.
_UNKNOWN_PATH = "unknown"  # The `loaded_as` of a file whose rows cannot be found.


def replaced_column(request: JobRequest) -> str | None:
    """Return the column with the paths, or None unless the load replaces rows. Raises SpecError."""
    sources = [source for source in request.graph.sources if source.incremental and not source.is_for_checks]
    choices = {source.incremental.on_changed for source in sources if source.incremental}
    if "replace" not in choices:
        return None
    formats = [source.format for source in sources]
    columns = {hints_of(format).path_column if isinstance(format, ColumnOptions) else None for format in formats}
    if None in columns:
        raise SpecError(f"{_OPTION} finds the rows of a file by its path, so its source needs include_file_paths=")
    if len(columns) > 1 or len(choices) > 1:
        raise SpecError(f"{_OPTION} must be given to all incremental sources, with the same include_file_paths=")
    if request.mode != "append":
        raise SpecError(f'{_OPTION} needs mode="append", not "{request.mode}"')
    return columns.pop()


class Corrections:
    """The paths that have rows in a table. The record must gain `entries`, and among its types the `notes`."""

    def __init__(self, column: str, loaded: LoadedFiles, recorded: FileEntries, table: Destination, job: str) -> None:
        self._column = column
        self._table = table
        self._recorded = recorded
        self.entries = dict[str, FileVersion | None]()
        note = f"paths in {column}"
        version = table.snapshot.version if table.snapshot else -1
        self.notes: InferredTypes = {note: {"job": job, "version": str(version)}}

        stored = table.stored_paths(column, loaded.types.get(note)) if table.exists else set()
        keys = {file_key(path) for path in stored if isinstance(path, str)}
        self.entries |= dict.fromkeys(key + _HAS_ROWS for key in sorted(keys) if not recorded.get(key))

        # Earlier loads may have stored no paths or altered ones, or have moved files without recording from where.
        has_lost_rows = None in stored or not all(map(recorded.get, keys))
        if note not in loaded.types and has_lost_rows:
            for key, file in recorded.items():
                if file and file.bytes and not file.loaded_as and key not in keys:
                    self.entries[key] = replace(file, loaded_as=_UNKNOWN_PATH)

    def replacement(self, files: Sequence[InputFile], changes: FileChanges) -> Replacement:
        """Return what a job that reads these files must delete. Raises SpecError if it could lose or double rows."""
        moved = changes.moved_paths()
        for key in (file_key(file.url) for file in files):
            self._check(key, changes, moved)

        def may_have_rows(path: str) -> bool:
            mark = file_key(path) + _HAS_ROWS
            return file_key(path) in changes.changed or mark in self._recorded or mark in self.entries

        paths = tuple(dict.fromkeys(file.url for file in files))
        return self._table.with_files(Replacement(self._column, paths), list(filter(may_have_rows, paths)))

    def _check(self, key: str, changes: FileChanges, moved: Collection[str]) -> None:
        earlier = self.entries.get(key) or changes.recorded(key)
        problem = f"input: {_OPTION} cannot load {key}"
        if earlier and earlier.loaded_as == _UNKNOWN_PATH:
            raise SpecError(f"{problem}, because its earlier rows lack its path in {self._column!r}; {_REBUILD}")
        if earlier and earlier.loaded_as:
            raise SpecError(f"{problem}, because it has moved from {earlier.loaded_as}; {_REBUILD}")
        if key in moved:
            raise SpecError(
                f"{problem}, because a loaded file has moved from that path; if this is another file, give it a name "
                f"of its own; if it is a correction, {_REBUILD}"
            )
        if key in changes.rewritten:
            raise SpecError(f"{problem}, because its directory was rewritten, and other files have gone; {_REBUILD}")
        if key in changes.copies:
            raise SpecError(f"{problem} ({changes.changed[key]}); if it is a delivery of its own, rename it")
        if key in changes.changed and not (earlier and earlier.bytes):
            raise SpecError(f"{problem}, which is no corrected file ({changes.changed[key]}); remove it, or {_REBUILD}")


def refuse_unreadable(source: Source, file: InputFile, columns: Collection[str], settings: Settings) -> None:
    """Raise SpecError if a changed file has content, but no rows. Taken for empty, it would delete good rows.

    `columns` are those that earlier loads are known to have had.
    """
    format = source.format
    assert isinstance(format, ColumnOptions)
    reasons = list[str]()
    context = replace(read_context(settings.input), partitioned=False, skip_record=lambda *bad: reasons.append(bad[-1]))
    if isinstance(format, Csv):
        format = replace(format, infer_types=False)
    try:
        if not file.bytes or any(open_range(format, ByteRange(file, 0, abs(file.bytes), context))):
            return
    except BadInput as error:
        reasons.append(error.message)
    if isinstance(format, Csv) and not reasons:
        # One line of any text, such as a server's error, looks like a header.
        header = with_hints(replace(format, columns=()), path_column=None).table_schema([file], context)
        if header and set(header.names).isdisjoint(columns):
            reasons.append("its only line names none of the table's columns")
    if reasons:
        raise SpecError(
            f"input: nothing can be parsed of the changed file {shown_url(file.url)} ({reasons[0]}); to withdraw all "
            "its rows, make it empty"
        )
