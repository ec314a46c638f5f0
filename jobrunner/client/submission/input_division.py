"""Lists a job's input files, and divides them into splits: the pieces of input that map tasks read."""

from collections.abc import Callable
from functools import partial
from itertools import chain

import msgspec

from jobrunner.client.submission.pipes import pipe_name, store_pipe
from jobrunner.client.submission.trial import trial_division
from jobrunner.data.formats.inputs import FileInputFormat
from jobrunner.data.formats.read_context import with_planning
from jobrunner.data.formats.source_kinds import MemorySource, listing_options, scan_listing_of
from jobrunner.data.storage.blobs import BlobSpools
from jobrunner.engine.planner.build import logged_bytes_max
from jobrunner.engine.planner.file_cuts import read_context
from jobrunner.engine.planner.request import JobRequest
from jobrunner.engine.planner.splits import InputDivision, plan_splits, with_shared_splits
from jobrunner.engine.planner.task_goals import SplitRequest
from jobrunner.engine.planner.workloads import Workload, workloads_of
from jobrunner.protocol.run_options import check_utf8
from jobrunner.support.ids import StageName
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spec.plan_values import FileRange, PlannedInput, files_among


def divide_input(
    request: JobRequest, settings: Settings, slots: Callable[[], int], spools: BlobSpools
) -> InputDivision:
    """List the input, check that its files match their formats, and divide it into splits."""
    from jobrunner.client.submission.input_check import StoredFiles

    split_request = SplitRequest(
        workloads=workloads_of(request.graph, request.options["mappers"]),
        section=settings.input,
        slots=slots,
        slots_max=request.options["slots_max"],
        tasks_max=settings.limits.tasks_max,
    )
    files, opaque_rows = _list_input(request, settings, split_request, spools)
    if request.is_preview:
        return _preview_division(request, files, split_request)
    owners = request.graph.split_owners()
    division = plan_splits([file for file in files if file.source not in owners], split_request, StoredFiles())
    division = msgspec.structs.replace(division, rows=division.rows + opaque_rows)
    if owners:
        division = with_shared_splits(division, owners)
    if request.limit:
        return trial_division(request, division)
    return division


def known_rows(request: JobRequest, division: InputDivision) -> dict[StageName, int]:
    """Return the number of input rows of each stage for which it is known."""
    if request.limit:
        return {}
    by_source = dict(division.exact_rows)
    for index, (_, format) in enumerate(request.sources()):
        if isinstance(source := format.open_source(), MemorySource):
            by_source[index] = source.count

    by_stage = dict[StageName, int]()
    for stage in request.graph.stages:
        indexes = request.graph.source_indexes(stage)
        if indexes and all(index in by_source for index in indexes):
            by_stage[StageName(stage.name)] = sum(by_source[index] for index in indexes)
    return by_stage


def _preview_division(request: JobRequest, files: list[PlannedInput], split_request: SplitRequest) -> InputDivision:
    """Return one split with the whole input. Otherwise every task would read up to the limit."""
    from jobrunner.client.submission.input_check import StoredFiles

    (source,) = request.graph.sources
    if scan_listing_of(source.format):
        # Looking for places to cut these files would open them all. An unknown size is -1.
        ranges = [FileRange(index, 0, abs(file.bytes)) for index, file in enumerate(files_among(files))]
        return InputDivision(files=files, splits=[[ranges] if ranges else []], section=split_request.section)
    division = plan_splits(files, split_request, StoredFiles())
    ranges = list(chain.from_iterable(division.splits[0]))
    return msgspec.structs.replace(division, splits=[[ranges] if ranges else []])


def _list_input(
    request: JobRequest, settings: Settings, split_request: SplitRequest, spools: BlobSpools
) -> tuple[list[PlannedInput], int]:
    """Return the files of all sources, or the splits of those that do not consist of files, sorted by source.

    Also return the rows in those splits, as far as their sources have counted them for a model.
    """
    from jobrunner.client.submission.input_check import check_directories, list_splits
    from jobrunner.data.storage.listing import list_sources

    sources = request.graph.sources
    options = {index: listing_options(source.format) for index, source in enumerate(sources)}
    file_urls = _file_urls(request)

    prelisted = {index: source.incremental.files for index, source in enumerate(sources) if source.incremental}
    warnings = list[str]()
    for index, source in enumerate(sources):
        # A dataset has already listed and chosen its files.
        if scan_listing := scan_listing_of(source.format):
            prelisted[index] = scan_listing.files
            warnings += scan_listing.warnings

    pipes = [url for url in chain.from_iterable(file_urls) if pipe_name(url)]
    for index in prelisted:
        file_urls[index] = ()

    # Fail for a missing file before consuming a pipe.
    if pipes:
        list_sources([[url for url in urls if url not in pipes] for urls in file_urls])
    stored_pipes = {url: store_pipe(url, spools) for url in pipes}

    listing = list_sources(file_urls, options, stored=stored_pipes)
    listing = msgspec.structs.replace(listing, warnings=warnings)
    listed = check_directories(listing, refuses=settings.input.directory_checks == "fail").files

    row_counts = list[int]()

    def task_rows(workload: Workload, tasks: int, rows: int) -> int:
        row_counts.append(rows)
        return split_request.task_rows(workload, rows, tasks)

    files = list[PlannedInput]()
    # The data of splits beyond this size goes to a large blob.
    bytes_max = logged_bytes_max(settings.limits)
    for index, (urls, format) in enumerate(request.sources()):
        if isinstance(format, FileInputFormat):
            files += [file for file in listed if file.source == index]
            files += [msgspec.structs.replace(file, source=index) for file in prelisted.get(index, ())]
        else:
            workload = split_request.workloads[index]
            context = read_context(settings.input, split_request.tasks_min(workload) or 0)
            scan_tasks = None
            if not split_request.has_custom_split_bytes:
                scan_tasks = partial(split_request.scan_tasks, calls_python=workload.calls_python)
            context = with_planning(context, scan_tasks=scan_tasks, scale_split_bytes=split_request.split_bytes)
            if workload.counts_rows:
                context = with_planning(context, task_rows=partial(task_rows, workload, context.tasks))
            if request.is_preview or request.is_read_here:
                # Without a number of tasks, a source need not look into its data to divide it.
                context = with_planning(read_context(settings.input), is_read_here=True)
            if incremental := sources[index].incremental:
                context = with_planning(context, table_scans=incremental.table_scans())
            files += list_splits(format, urls, index, context, spools, bytes_max=bytes_max)

    check_utf8("input", [file.url for file in files])
    return files, sum(row_counts)


def _file_urls(request: JobRequest) -> list[tuple[str, ...]]:
    """Return the URLs of each source, or none for a source that does not consist of files."""
    return [urls if isinstance(format, FileInputFormat) else () for urls, format in request.sources()]
