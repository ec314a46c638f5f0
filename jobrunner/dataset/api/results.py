"""Running a dataset's job, reading its records back, and describing it.

`collect` and `count` return their results through storage: the job commits an ordinary temporary output, which the
submitter reads and deletes. `materialize` keeps such an output while something refers to it.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from html import escape
from typing import TYPE_CHECKING, Any, TypeVar

from msgspec.structs import replace

from jobrunner.client.job import Input, Job, job_from_graph
from jobrunner.client.launch.request import LocalQuery
from jobrunner.client.submission.planning_lock import planning_lock
from jobrunner.data.columns.fields import as_written_row
from jobrunner.data.formats.lazy_imports import pa
from jobrunner.data.formats.outputs import OutputFormat
from jobrunner.data.formats.provenance import Provenance
from jobrunner.data.formats.registry import input_format, is_built_in
from jobrunner.data.formats.scans import UnreadableSourceError
from jobrunner.data.formats.source_kinds import may_know_columns
from jobrunner.data.formats.tabular.arrow_ipc import Arrow, ArrowStream
from jobrunner.data.formats.textual.jsonl import JsonLines
from jobrunner.data.formats.textual.text import Text
from jobrunner.data.storage.options import StorageOptions
from jobrunner.data.storage.planning_cache import planning_cache_scope
from jobrunner.data.storage.read_ahead import tails
from jobrunner.data.storage.temporary import leased, new_temporary_url
from jobrunner.data.storage.traffic import traffic
from jobrunner.dataset.api.collected_records import load_records
from jobrunner.dataset.api.local_execution import (
    is_preview,
    is_quick_to_display,
    local_query,
    local_write,
    looks_large,
    may_write_locally,
    needs_cluster,
)
from jobrunner.dataset.api.slow_paths import schema_advice
from jobrunner.dataset.api.stored_results import StoredResult
from jobrunner.dataset.loads.deferred import DeferredPlan
from jobrunner.dataset.loads.existing_rows import without_missing_tables
from jobrunner.dataset.lowering.compiler import CompiledPlan, Compiler, compile_plan
from jobrunner.dataset.lowering.known_types import mixed_in_columns
from jobrunner.dataset.operators.chain import dict_rows
from jobrunner.dataset.operators.materialized import RecordDecoder, decode_batches, stored_fields
from jobrunner.dataset.plan.estimates import local_files
from jobrunner.dataset.plan.graph import CallSite, Node, topological
from jobrunner.dataset.plan.nodes import (
    AggregateNode,
    DecodeNode,
    LimitNode,
    ReadNode,
    StoredFields,
    provenance_of,
    reads_of,
    whole_plan,
)
from jobrunner.dataset.plan.schemas import ResolvedPlan, resolve
from jobrunner.engine.functions.rate_limit import CallLimits
from jobrunner.engine.graph.stages import JobGraph, graph_of
from jobrunner.engine.planner.task_rules import TaskRules
from jobrunner.engine.shipping.loading.importing import is_worker_importing
from jobrunner.protocol.cluster import NewTemporaryUrl, TemporaryUrl
from jobrunner.protocol.default_options import configured_options, with_defaults
from jobrunner.protocol.run_options import (
    CollectOptions,
    LaunchOptions,
    OutputMode,
    RunOptions,
    TaskOptions,
    WriteOptions,
    select_options,
)
from jobrunner.protocol.status import describe_totals
from jobrunner.protocol.values import MAIN_OUTPUT
from jobrunner.support.error_text import counted
from jobrunner.support.errors import JobrunnerError, SpecError, TaskError
from jobrunner.support.settings.loader import checked_settings
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spec.params import encode_param, sets_in
from jobrunner.support.system.portability.machine_info import machine_bytes
from jobrunner.support.system.portability.process_memory import private_bytes
from jobrunner.support.system.time_limit import OutOfTime, time_limit

if TYPE_CHECKING:
    from jobrunner.client.launch.from_python import QueryResult
    from jobrunner.client.remote.handle import JobResult

T = TypeVar("T")

PREVIEW_ROWS = 10
_PREVIEW_S = 10
_OBJECT_BYTES_MIN = 100  # For each collected row, or each line that encodes one.
_UNSHARED_DIRECTORY_MESSAGE = (
    "output: collect(), materialize() and the like put their result in a temporary directory, which the workers' hosts "
    "cannot see; set the cluster's output.temporary_url to storage that they share with this machine, or name a new "
    'directory there, as in output="s3://bucket/tmp/1"'
)


class Explanation(str):
    """A string that the REPL or a notebook displays without quotes or escapes."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


def collect_options(call_options: CollectOptions) -> CollectOptions:
    """Return the options of a query, with defaults filled in. Raises TypeError or SpecError."""
    options = with_defaults(CollectOptions, call_options)
    if options.get("job_id") and not options.get("output"):
        raise SpecError("job_id= needs output= here, because the id is stored with the output")
    return options


def default_settings() -> Settings | Mapping[str, object] | None:
    """Return the settings given to `jr.configure()`, for the calls that read sources but take no options."""
    return configured_options().get("settings")


def storage_of(options: LaunchOptions) -> StorageOptions:
    """Return the storage options of a run. On a running cluster, they come from the client's settings."""
    if options.get("cluster") is None:
        return StorageOptions(checked_settings(options.get("settings")).storage)

    from jobrunner.client.launch.from_python import open_cluster

    with open_cluster(options) as client:
        return StorageOptions(client.settings.storage)


def default_storage() -> StorageOptions:
    """Return the storage options that go with `default_settings`."""
    return storage_of(configured_options())


def as_planned_now(root: Node) -> Node:
    """Return the plan that a run would have now, for the calls that only describe it."""
    return without_missing_tables(root, default_settings(), warns=False)


def _resolve_query(root: Node, options: CollectOptions, *, needs_result: bool = True) -> ResolvedPlan:
    settings = options.get("settings")
    plan = resolve(without_missing_tables(root, settings), settings, needs_result=needs_result)
    return replace(plan, keeps_sources=bool(options.get("limit")))


def _expecting_run(root: Node, options: Mapping[str, object]) -> AbstractContextManager[None]:
    """Start an embedded cluster early, so that it imports its modules while this process plans the job."""
    # Lazy, because workers import this module too.
    from jobrunner.client.launch.cluster_start import expecting_run

    formats = [input_format(node.source.format) for node in reads_of(root)]
    preload = [
        "jobrunner.dataset.operators.chain",
        *(type(format).__module__ for format in formats if is_built_in(format)),
    ]
    urls = [node.source.urls for node in reads_of(root)]
    inputs = (source for node in topological(root) if not node.functions for source in node.inputs)
    starts_without_function = any(not source.inputs for source in inputs)
    has_records = not all(map(may_know_columns, formats)) or any(node.functions for node in topological(root))
    may_aggregate_records = has_records and any(isinstance(node, AggregateNode) for node in topological(root))
    if may_aggregate_records or (starts_without_function and any(type(format) is JsonLines for format in formats)):
        preload.append("jobrunner.dataset.operators.records.column_folding")
    if any(may_know_columns(format) for format in formats):
        preload.append("jobrunner.data.formats.projection")
        if starts_without_function:
            preload += ["jobrunner.dataset.operators.tables.dictionaries", "jobrunner.dataset.operators.tables.joins"]
        if any("pyarrow.parquet" in format.preload for format in formats):
            preload.append("pyarrow.parquet")
    return expecting_run(options, preload, urls=urls)


@contextmanager
def _running_query(root: Node, options: CollectOptions) -> Iterator[None]:
    """Apply a query's storage options, and start its cluster early if it will need one."""
    # Without a cluster, only cache the footers and small files that are read.
    preparation: AbstractContextManager[None] = tails
    if needs_cluster(root, options) or looks_large(reads_of(root)):
        preparation = _expecting_run(root, options)

    with preparation, storage_of(options).applied():
        yield


class Runs:
    """Runs the jobs of one dataset, and remembers the latest run for `explain`."""

    def __init__(self, node: Node, *, is_preview: bool = False) -> None:
        self._node = node
        self._is_preview = is_preview
        self._last_run: tuple[CompiledPlan, JobResult, TaskRules] | None = None

    def write(
        self,
        deferred: DeferredPlan,
        url: str | os.PathLike[str],
        format: OutputFormat | str,
        mode: OutputMode | None,
        call_options: WriteOptions,
    ) -> JobResult:
        options: dict[str, Any] = {**with_defaults(WriteOptions, call_options), "output": url}
        if mode is not None:
            options["mode"] = mode
        local = local_write(self._node, deferred, options) if may_write_locally(self._node, format, options) else None
        with tails if local else _expecting_run(self._node, options):
            job = deferred.to_job(format, **select_options(TaskOptions, options))
            result = _run(job, options, local)
            if deferred.compiled is not None:
                self._remember(deferred.compiled, result, options)
            return result

    @traffic.planning()  # Counts the storage traffic of planning as part of the job's.
    def count(self, options: CollectOptions) -> int:
        options = collect_options(options)
        with _running_query(self._node, options):
            plan = _resolve_query(self._node, options, needs_result=False)
            compiled = compile_plan(plan, "count", "lines")
            return self._read_back(compiled, options, lambda query: sum(map(int, query.result.results())))

    @traffic.planning()
    def collect(self, node: Node, options: CollectOptions) -> list[Any]:
        options = collect_options(options)
        with _running_query(self._node, options):
            return self._records(_resolve_query(node, options), options)

    @traffic.planning()
    def to_arrow(self, options: CollectOptions) -> pa.Table:
        options = collect_options(options)
        with _running_query(self._node, options):
            return self._table(_resolve_query(self._node, options), options)

    def show(self, node: LimitNode, options: CollectOptions) -> None:
        options = collect_options(options)
        # A script may look at its data outside its main guard. A worker's import can start no job, and nobody sees it.
        if not (is_worker_importing() and is_preview(node, options)):
            print(_as_text(self.first_rows(node, options)))

    @traffic.planning()
    def first_rows(self, node: LimitNode, options: CollectOptions) -> pa.Table | list[object]:
        """Return the records of a limit, as a table if they have a schema."""
        # A preview is not a run of the dataset that `explain` should describe.
        runs = Runs(node, is_preview=True) if is_preview(node, options) else self
        with tails, storage_of(options).applied():
            plan = _resolve_query(node, options)
            if plan.is_typed(plan.root):
                return runs._table(plan, options)
            return runs._records(plan, options)

    @traffic.planning()
    def materialize(self, call: CallSite, options: CollectOptions) -> Node:
        """Store the records, and return a plan that reads them."""
        options = collect_options(options)
        if options.get("limit"):
            raise SpecError(
                "materialize() cannot take limit=, because a later write would mistake the trial's records for a full "
                "result; pass limit= to a write without materialize(), or call limit(n) first"
            )
        for read in reads_of(self._node):
            if read.source.incremental:
                raise SpecError(
                    f"materialize() cannot follow {read.call} with incremental=True, because no table would record "
                    "what was loaded; write the new rows to a table, and compute from that"
                )

        with _running_query(self._node, options), ExitStack() as cleanup:
            with planning_cache_scope():
                plan = _resolve_query(self._node, options)
                if plan.is_typed(plan.root):
                    compiled = compile_plan(plan, "rows", _lossless_format(plan), is_ordered=True)
                else:
                    compiled = compile_plan(plan, "encoded", "lines", is_ordered=True)
                _refuse_lost_records(compiled.graph, options)
                origin = _origin_of(self._node, compiled, options)

            query = self._run_job(compiled, options, cleanup.enter_context(_with_output(options)))
            result = query.result
            # With `job_id`, an earlier run may have stored the records.
            if result.report.committed_by != result.id:
                origin = replace(origin, unknown_versions=tuple(snapshot.location for snapshot in origin.snapshots))

            origin = replace(origin, owners=(StoredResult(result.output, cleanup.pop_all()),))
            return _plan_of_stored(compiled, query, call, origin, whole_plan(self._node))

    def _records(self, plan: ResolvedPlan, options: CollectOptions) -> list[Any]:
        if plan.is_typed(plan.root):
            return [
                row for batch in self._table(plan, options, as_objects=True).to_batches() for row in dict_rows(batch)
            ]
        compiled = compile_plan(plan, "pickles", "lines", is_collected=True)

        def read(query: QueryResult) -> list[Any]:
            _check_fits(query.result, as_objects=True)
            return load_records(list(query.result.results()), query.classes, query.result)

        return self._read_back(compiled, options, read)

    def _table(self, plan: ResolvedPlan, options: CollectOptions, *, as_objects: bool = False) -> pa.Table:
        from jobrunner.commit.reader import open_output

        format = _lossless_format(plan)

        def read(query: QueryResult) -> pa.Table:
            _check_fits(query.result, as_objects=as_objects)
            return pa.RecordBatchReader.from_stream(open_output(query.result.output, format=format)).read_all()

        compiled = compile_plan(plan, "rows", format, is_collected=True)
        return self._read_back(compiled, options, read)

    def _read_back(self, compiled: CompiledPlan, options: CollectOptions, read: Callable[[QueryResult], T]) -> T:
        """Run a job, and call `read` on its result before the temporary output is deleted."""
        with _with_output(options) as job_options:
            return read(self._run_job(compiled, options, job_options))

    def _run_job(self, compiled: CompiledPlan, options: CollectOptions, job_options: dict[str, Any]) -> QueryResult:
        """Run a query with the user's `options`. `job_options` are the same, but always have an output."""
        from jobrunner.client.launch.from_python import run_query

        job = job_from_graph(
            compiled.graph, outputs=compiled.graph.named_outputs, **select_options(TaskOptions, options)
        )
        if self._is_preview:
            local: LocalQuery | None = LocalQuery(is_preview=True)
        else:
            local = local_query(self._node, compiled.optimized, job, options)
        try:
            query = run_query(job, _run_options(job, job_options), local)
        except TaskError as error:
            if error.fields.get("is_output_denied") and not options.get("output"):
                raise SpecError(_UNSHARED_DIRECTORY_MESSAGE) from None
            raise
        self._remember(compiled, query.result, options)
        return query

    def _remember(self, compiled: CompiledPlan, result: JobResult, options: Mapping[str, Any]) -> None:
        # Otherwise there was nothing to run.
        if result.status.stages:
            rules = TaskRules(compiled.graph, mappers=options.get("mappers"), reducers=options.get("reducers"))
            self._last_run = compiled, result, rules

    def explain(self) -> str:
        if self._last_run is None:
            with default_storage().applied():
                plan = resolve(as_planned_now(self._node), default_settings(), tolerated=UnreadableSourceError)
                compiled = compile_plan(plan, "rows", "arrow")
                return Explanation("\n".join(_stage_lines(compiled, None, TaskRules(compiled.graph))))
        compiled, result, rules = self._last_run
        advice = [f"advice: {hint}" for hint in (*result.status.advice, *schema_advice(compiled, result.status))]
        return Explanation("\n".join([f"job {result.id}", *_stage_lines(compiled, result, rules), *advice]))


def _check_fits(result: JobResult, *, as_objects: bool) -> None:
    """Raise SpecError if a result clearly cannot be loaded. The kernel would kill the program without a message."""
    written = result.status.written
    needed_bytes = written.bytes
    if as_objects:
        # The stored form stays in memory until all objects exist.
        needed_bytes += max(written.bytes, written.records * _OBJECT_BYTES_MIN)

    total_bytes = machine_bytes()
    free_bytes = total_bytes - private_bytes(os.getpid())
    if total_bytes and needed_bytes > free_bytes:
        raise SpecError(
            f"the result needs at least {needed_bytes >> 20:,} MiB of memory, but this program can get at most "
            f"{free_bytes >> 20:,} MiB more; store it with write_parquet() and read it in parts, or use limit()"
        )


def _lossless_format(plan: ResolvedPlan) -> Arrow:
    schema = plan.arrow_schema(plan.root)
    return Arrow() if schema is None or Arrow().stored_schema(schema) == schema else ArrowStream()


def _refuse_lost_records(graph: JobGraph, options: CollectOptions) -> None:
    """Raise SpecError if `Runs.materialize` would keep bad records only among its temporary files."""
    default = checked_settings(options.get("settings")).input.bad_records
    if not options.get("output") and (graph.keeps_bad_records or graph.keeps_unreadable_records(default)):
        raise SpecError(
            'materialize() would delete the records of on_error="keep" with its temporary files; pass it output= to '
            'keep them there, or use on_error="skip"'
        )


def _origin_of(root: Node, compiled: CompiledPlan, options: CollectOptions) -> Provenance:
    """Return what later writes must know about the input of `Runs.materialize`. Call it before the job runs."""
    # Unlike the stages, the plan has the table of a `skip_existing` whether or not that exists.
    planned = provenance_of(root)
    identity = set(planned.identity)
    for name, value in dict(options.get("params") or {}).items():
        encoded = "" if value is None else encode_param(name, value)
        # Only the encoded form of a set is the same in every process.
        identity.add(f"{name}={encoded if sets_in(encoded) else value}")

    # A scan need not report its version, so the current one is recorded too.
    scanned = compiled.graph.provenance()
    snapshots = [*scanned.snapshots, *scanned.latest_versions()]
    by_version = {(snapshot.location, snapshot.version): snapshot for snapshot in snapshots}
    missing_tables = [table for table in planned.tables if table not in scanned.tables]
    return Provenance(
        identity=tuple(sorted(identity)),
        snapshots=tuple(by_version.values()),
        unknown_versions=scanned.unknown_versions,
        missing_tables=(*planned.missing_tables, *missing_tables),
        earlier_files=(*planned.earlier_files, *planned.files),
        values=planned.values,
    )


def _plan_of_stored(
    compiled: CompiledPlan, query: QueryResult, call: CallSite, origin: Provenance, origin_plan: Node
) -> Node:
    """Return a plan that reads the output of `Runs.materialize`."""
    url = query.result.output
    read = partial(ReadNode, call, (), origin=origin, origin_plan=origin_plan)
    schema = compiled.optimized.row_schemas[compiled.optimized.root]
    if not schema.is_open:
        # Without `columns`, a directory such as `day=1` in the path would add one.
        return read(Input((url,), Arrow(columns=tuple(schema.types)), on_error="fail"))

    lines = read(Input((f"{url}/{MAIN_OUTPUT}",), Text(encoding="utf-8"), on_error="fail"))
    fields = StoredFields(
        names=stored_fields(url), mark_depth=compiled.mark_depth, mixed_in=mixed_in_columns(compiled.optimized)
    )
    decoded = partial(DecodeNode, call, (lines,), limits=CallLimits(), stored_schema=schema, fields=fields)
    if compiled.gives_batches:
        return decoded(method="map_batches", function=decode_batches)
    return decoded(method="map", function=RecordDecoder(query.classes))


@contextmanager
def _with_output(options: CollectOptions) -> Iterator[dict[str, Any]]:
    """Yield the options with `output` set. If the user gave none, it is a temporary directory, deleted on exit."""
    from jobrunner.cluster.run_directory import temporary_output

    run_options: dict[str, Any] = {**options}
    with ExitStack() as stack:
        if not run_options.get("output") and (shared := _shared_temporary_url(options)).url:
            run_options["output"] = shared.url
            stack.enter_context(leased(shared.url, ttl_ms=shared.ttl_ms))
        run_options["output"] = run_options.get("output") or stack.enter_context(temporary_output())
        yield run_options


def _shared_temporary_url(options: CollectOptions) -> TemporaryUrl:
    """Return a new output below `output.temporary_url` if workers may be on other machines, else no URL."""
    from jobrunner.client.launch.from_python import open_cluster

    if options.get("cluster") is not None:
        from jobrunner.client.remote.client import remote_cluster

        with open_cluster(options) as client:
            return remote_cluster(client).connection.call(NewTemporaryUrl(), TemporaryUrl)
    if options.get("ray") and (section := checked_settings(options.get("settings")).output).temporary_url:
        url = new_temporary_url(section.temporary_url, "ray", time.time_ns() // 1_000_000)
        return TemporaryUrl(url, section.temporary_ttl_ms)
    return TemporaryUrl("")


def _run(job: Job, options: dict[str, Any], local: LocalQuery | None = None) -> JobResult:
    # Lazy, because workers import this module too.
    from jobrunner.client.launch.from_python import run_from_python

    return run_from_python(job, _run_options(job, options), local)


def _run_options(job: Job, options: dict[str, Any]) -> RunOptions:
    if options.get("reducers") and not (graph_of(job).has_reduce or graph_of(job).logical_plan):
        # The caller cannot know whether the query has a reduce stage.
        del options["reducers"]
    return select_options(RunOptions, options)


# --- descriptions ----------------------------------------------------------------------------------------------------


def _stage_lines(compiled: CompiledPlan, result: JobResult | None, rules: TaskRules) -> Iterator[str]:
    statuses = {}
    if result:
        statuses = {str(stage.name): stage for stage in result.status.stages}
    for stage in compiled.graph.stages:
        yield f"{stage.name}: {stage.label}"
        notes = compiled.notes.get(stage.name, ())
        yield from (f"    {note}" for note in notes)
        if stage.parents:
            yield f"    reads {', '.join(stage.parents)} ({stage.edge_kind.replace('_', '-')})"
        if stage.broadcasts:
            yield f"    reads {', '.join(stage.broadcasts)} (broadcast)"
        yield f"    tasks: {rules.of(stage).reason}"
        if result is not None:
            status = statuses[stage.name]
            yield f"    {counted(status.tasks, 'task')}; {describe_totals(status)}"
            yield from (f"    {function}" for function in status.functions)
        elif stage.sources and not notes and (files := local_files(stage.sources[0], stage.sources[0].incremental)):
            size = sum(max(0, file.bytes) for file in files)
            yield f"    reads {size} bytes in {counted(len(files), 'file')}"

    from jobrunner.engine.shipping.packing.pickling import how_code_ships  # Lazy, because workers never need it.

    with planning_lock():
        sentences = list(how_code_ships(compiled.graph))
    yield from (f"code: {sentence}" for sentence in sentences)


def _as_rows(records: Sequence[object]) -> tuple[list[object], list[Mapping[object, object]]]:
    rows: list[Mapping[object, object]] = []
    for record in records:
        row = as_written_row(record)
        if row is None:
            row = {"record": record}
        rows.append(row)
    return list({name: None for row in rows for name in row}), rows


def _as_text(first_rows: pa.Table | list[object]) -> str:
    """Return the result of `Runs.first_rows` as a table for a terminal."""
    from jobrunner.dataset.api.display import format_table, shown_column

    if isinstance(first_rows, pa.Table):
        return format_table(first_rows)
    names, rows = _as_rows(first_rows)
    columns = [shown_column([row.get(name) for row in rows]) for name in names]
    return format_table(pa.Table.from_arrays(columns, names=list(map(str, names))))


def notebook_html(node: Node, limited: LimitNode) -> str:
    """Render a node's schema and plan as HTML, with the rows of `limited` if they are cheap to compute."""
    from jobrunner.client.remote.notebook import table_html

    parts = []
    try:
        with default_storage().applied():
            plan = resolve(as_planned_now(node), default_settings())
        schema = plan.arrow_schema(plan.root)
        if schema is not None:
            parts.append(
                table_html(["column", "type"], zip(schema.names, map(str, schema.types), strict=True), "Schema")
            )
        parts.append(f"<p>Plan</p><pre>{escape(Runs(node).explain())}</pre>")
        parts.insert(0, _preview_html(limited))
    except JobrunnerError as error:
        text = "\n".join([error.message, *getattr(error, "__notes__", ())])
        parts.append(f"<pre>{escape(text)}</pre>")
    return "".join(parts)


def _preview_html(node: LimitNode) -> str:
    from jobrunner.client.remote.notebook import table_html
    from jobrunner.dataset.expressions.polars_expressions import PolarsFunction

    # The function that decodes materialized records is not the user's.
    steps = [step for step in topological(node) if not isinstance(step, DecodeNode)]
    functions = [function for step in steps for function in step.functions]
    if not all(isinstance(function, PolarsFunction) for function in functions):
        return "<p>Call <code>show()</code> to see rows. That runs your functions.</p>"

    if not _is_quick(node):
        return "<p>Call <code>show()</code> to see rows. That reads the whole input.</p>"

    # The size of the input does not show that a join multiplies rows, or that a filter rarely matches.
    try:
        with time_limit(_PREVIEW_S):
            records = _first_rows_in_process(node)
    except OutOfTime:
        return f"<p>Call <code>show()</code> to see rows. They were not ready after {_PREVIEW_S} seconds.</p>"

    if not isinstance(records, list):
        from jobrunner.dataset.operators.tables.columns import shown_row

        records = [shown_row(batch, row) for batch in records.to_batches() for row in range(len(batch))]

    names, rows = _as_rows(records)
    caption = f"The first {PREVIEW_ROWS} rows" if len(rows) == PREVIEW_ROWS else counted(len(rows), "row")
    return table_html(names, ([row.get(name) for name in names] for row in rows), caption)


def _is_quick(node: LimitNode) -> bool:
    if is_preview(node, {}):
        return True
    with default_storage().applied():
        plan = resolve(as_planned_now(node), default_settings())
        return is_quick_to_display(Compiler(plan).plan)


def _first_rows_in_process(node: LimitNode) -> pa.Table | list[object]:
    options: CollectOptions = {"settings": default_settings()}
    if not is_preview(node, options):
        # A single task stops reading as soon as a limit is reached.
        options |= {"inline": True, "slots": 1, "mappers": 1}
    return Runs(node).first_rows(node, options)
