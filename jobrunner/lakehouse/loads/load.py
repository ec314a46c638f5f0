"""The runner's `Load` for a write to a table, and the values that a dataset's rules share with it."""

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Protocol, cast

import msgspec
from msgspec.structs import replace

from jobrunner.client.submission.output_choice import choose_output
from jobrunner.data.formats.provenance import Provenance
from jobrunner.data.formats.registry import load_format
from jobrunner.engine.graph.load import ChosenInput
from jobrunner.engine.graph.stages import JobGraph, Source
from jobrunner.engine.planner.request import JobRequest
from jobrunner.lakehouse.commit.terms import LoadTerms
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spec.plan_values import InferredTypes, InputFile, NewFiles
from jobrunner.support.spelling import option

if TYPE_CHECKING:
    from jobrunner.lakehouse.format.increments import TableIncrement


NO_FILTERS = "none"


class NewInput(ChosenInput, frozen=True):
    """What an incremental source has not yet loaded into the output table."""

    tables: "Sequence[TableIncrement]" = ()  # Instead of `files`, for Delta and Iceberg.
    read_files: Sequence[InputFile] = ()  # With data quality checks: `files`, and those that only the checks read.
    earlier_loads: int = 0  # The number of loads that the output table has recorded.
    loaded: Mapping[str, Sequence[InputFile]] = {}  # Its files that earlier runs have loaded, by their `filters`.
    filters: str = NO_FILTERS  # A digest of the filters on its rows.
    filtered_otherwise: Sequence[InputFile] = ()  # Those of `loaded_otherwise` that this run wants.

    def loaded_otherwise(self) -> list[InputFile]:
        """Return the loaded files that are known to have had other filters."""
        others = (filters for filters in self.loaded if filters and self.filters not in filters.split())
        return [file for filters in others for file in self.loaded[filters]]

    def table_scans(self) -> dict[str, object]:
        return {table.location: table.scan for table in self.tables}


def new_input(source: Source) -> NewInput | None:
    """Return the new input of a source, or None if the source is read in full."""
    chosen = source.incremental
    if chosen is None or isinstance(chosen, NewInput):
        return chosen
    return NewInput(chosen.on_changed)


class TableLoad(msgspec.Struct, frozen=True):
    """What planning has found out about a write. With the defaults, the write is no load."""

    skips_own_rows: bool = False  # A `skip_existing` reads the output.
    failed_rows_return: bool = False
    terms: LoadTerms = LoadTerms()
    new_files: NewFiles | None = None
    # Until a dataset is compiled, the types that earlier loads have recorded. Then those that this load records.
    inferred_types: InferredTypes = {}

    def commit_data(self) -> NewFiles | None:
        return self.new_files and replace(self.new_files, types=self.inferred_types | self.new_files.types)

    def commit_terms(self) -> LoadTerms:
        return self.terms

    def fingerprint_parts(self, output_format: object, merge_files: bytes, *, is_reduce: bool) -> Mapping[str, object]:
        """Describe the table of a merge. Any stage may convert the new rows, and only reduce stages read the table."""
        # The tasks that replace rows get the table's files as their input.
        if self.terms.replacement is not None:
            return {}
        target = load_format(output_format).target
        parts: dict[str, object] = {"the schema of the table": replace(target, merged_version=None)}
        if is_reduce:
            parts["the table"] = merge_files
        return parts


def load_of(graph: JobGraph) -> TableLoad:
    return graph.load if isinstance(graph.load, TableLoad) else TableLoad()


class LoadRules(Protocol):
    """What the logical plan of a dataset contributes to a load."""

    def checked_as_load(
        self, graph: JobGraph, is_output: Callable[[Provenance], bool], *, mode: str, per_run: bool
    ) -> TableLoad:
        """Apply the rules for new rows, which come from an incremental source or from `skip_existing` on the output.

        Raises SpecError if several runs could lose rows or, unless `per_run`, give another table than a single run.
        """
        ...

    def with_wanted_files(self, graph: JobGraph, settings: Settings) -> JobGraph:
        """Drop new files in partitions that filters exclude, and describe the other filters in each `NewInput`."""
        ...


def rules_of(graph: JobGraph) -> LoadRules | None:
    return cast(LoadRules | None, graph.logical_plan)


def checked_load(request: JobRequest, settings: Settings) -> TableLoad:
    """Apply a dataset's rules for new rows, and return what they have found. Raises SpecError."""
    rules = rules_of(request.graph)
    if rules is None:
        return TableLoad()

    def is_output(input: Provenance) -> bool:
        committer, output_request = choose_output(request, settings)
        return committer.is_own_input(replace(output_request, input=input))

    return rules.checked_as_load(request.graph, is_output, mode=request.mode, per_run=request.options["per_run"])


def per_run_error(problem: str, *, cause: str = "an incremental source") -> SpecError:
    """Return the error for a step whose result would depend on how the input is divided among runs."""
    return SpecError(
        f"with {cause}, {problem}; load the rows into a table first and compute from all of that table, "
        f"or pass {option('per_run', True)} to get a result for each run's rows alone"
    )
