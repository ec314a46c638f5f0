"""Job submission, in five steps that this module defines in order.

    submit ─┬─ prepare: 1. validate ──► 2. list the input ──► 3. plan ──► BuiltJob
            └─ send:    4. upload the plan and the code ──► 5. submit ──► JobHandle

`prepare` needs no running cluster, so `run.py` calls it while an embedded cluster starts, and then calls `send`.

Most imports are lazy: commands that submit no job do not need them, and in `jobrunner run` they overlap with master
startup.
"""

import contextlib
import dataclasses
import getpass
import io
import logging
import os
import secrets
import sys
import time
from collections.abc import Callable, Iterator
from functools import cache
from itertools import chain, islice
from typing import TYPE_CHECKING, Protocol, Unpack, cast

import msgspec

from jobrunner.client.cluster_connection import ClusterConnection
from jobrunner.client.handle import ENDED, JobHandle
from jobrunner.errors import JobrunnerError, OutputBusy, Refused, SpecError, Unknown, UnknownJob
from jobrunner.failpoints import failpoint
from jobrunner.formats.inputs import FileInputFormat, InputFormat
from jobrunner.formats.registry import input_format, is_table, output_format, require_extras
from jobrunner.formats.values.items import ITEMS_URL, Items
from jobrunner.functions.random_numbers import draw_seeds
from jobrunner.functions.total_order import cut_points
from jobrunner.graph.definition import Input, JobDefinition, read_resource_request
from jobrunner.graph.workloads import workloads_of
from jobrunner.ids import Hash, JobId, new_job_id
from jobrunner.planner.splits import Division, SplitRequest, plan_splits, read_context
from jobrunner.protocol.client import (
    SOURCES_MAX,
    BlobsHeld,
    GetJob,
    HaveBlobs,
    JobStatus,
    PutBlob,
    Submitted,
    SubmitWithBlobs,
    limit_note,
)
from jobrunner.protocol.host import is_loopback
from jobrunner.protocol.messages import Ack
from jobrunner.protocol.run_options import SubmitOptions, check_utf8, parse_urls, resolve_options
from jobrunner.protocol.secret_masking import mask_params, program_command
from jobrunner.protocol.values import DEFAULT_QUEUE, Priority, ResourceRequest
from jobrunner.shipping.loading.importing import refuse_during_import
from jobrunner.shipping.packing.pickling import pack_job, snapshot_of, step_codes
from jobrunner.spec.settings import Settings
from jobrunner.storage.blobs import Spools, open_blob
from jobrunner.storage.urls import canonical_url, refuse_ray_working_directory, shown_url
from jobrunner.submission.exclusive import exclusive
from jobrunner.submission.pipes import pipe_name, store_pipe
from jobrunner.submission.trial import check_trial_output, trial_division
from jobrunner.system.portable import machine_bytes

if TYPE_CHECKING:
    from jobrunner.planner.build import BuiltJob
    from jobrunner.resume.submitter.resumption import KeptWork, Resumption
    from jobrunner.spec.job import JobSpec
    from jobrunner.spec.plan_values import CommitPlan, InputFile, OutputTarget

logger = logging.getLogger(__name__)

HASH_VERSION = 1  # Duplicates shuffle.partition to avoid importing numpy. A test keeps the two in sync.
_IN_MEMORY_FACTOR = 4  # With this much memory per input byte, map output stays in the page cache.
_CLEAN_UP_S = 10.0  # Upper bound on the cleanup time of a finished job.
_SMALL_BLOB_SHARE = 16  # Blobs up to 1/16 of a chunk are sent inline with the job, which saves a round trip.
_SUBMIT_TRIES = 3
_machine_bytes = cache(machine_bytes)  # Reading the cgroup limits would be a tenth of a small submission.


class JobRequest(msgspec.Struct, frozen=True):
    """One run of a job: its validated options, and the values that are derived from them."""

    options: SubmitOptions  # Complete: an option that was not given has its default.
    input: tuple[tuple[str, ...], ...]  # URLs for each of the job's sources.
    job_id: JobId
    command: str  # Displayed by `status`.
    items: Input | None = None  # The option `items`, which replaces the job's own input.
    is_printed: bool = False  # The output is temporary: the caller prints or returns its records.

    def applied_to(self, job: JobDefinition) -> JobDefinition:
        """Return the job as this run executes it."""
        if self.items is None:
            return job
        return dataclasses.replace(job, inputs=(self.items,), input_format="text")

    @property
    def output(self) -> str:
        return os.fspath(self.options["output"])

    @property
    def is_repeatable(self) -> bool:
        """True if the caller chose the job id, so the cluster may already have this job."""
        return self.options["job_id"] is not None


class Destination(Protocol):
    """The cluster that receives a job. `Client` implements this."""

    addresses: tuple[str, ...]
    connection: ClusterConnection
    settings: Settings

    def slots(self) -> int: ...
    def kept_work(self, user: str, output: str) -> "KeptWork": ...


def submit(cluster: Destination, job: JobDefinition, request: JobRequest) -> JobHandle:
    """Submit a job to a running cluster. Raises the errors of `prepare` and `send`."""
    from jobrunner.submission.leftovers import clean_up_leftovers

    def is_active(other: JobId) -> bool:
        try:
            return not cluster.connection.call(GetJob(other), JobStatus).cleaned_up
        except UnknownJob:
            return False

    if request.is_repeatable:
        with contextlib.suppress(UnknownJob):
            cluster.connection.call(GetJob(request.job_id), JobStatus)
            return JobHandle(cluster.connection, request.job_id)  # Skip validation: its output may exist by now.
    clean_up_leftovers(request.output, request.job_id, cluster.settings, is_active, format=job.output_format)
    one_host = all(is_loopback(address.rpartition(":")[0]) for address in cluster.addresses)
    built = prepare(job, request, cluster.settings, slots=cluster.slots, one_host=one_host, kept=cluster.kept_work)
    return send(cluster, built)


@exclusive()
def prepare(
    job: JobDefinition,
    request: JobRequest,
    settings: Settings,
    *,
    slots: Callable[[], int],
    one_host: bool = False,
    kept: "Callable[[str, str], KeptWork] | None" = None,
) -> "BuiltJob":
    """Validate the job, list its input and plan it.

    `slots` returns the cluster's slot count and is called only if the plan depends on it. `one_host` means that all
    workers run on this machine. `kept` returns the cluster's finished work for a user and an output, to resume from.

    Raises SpecError, for example for missing inputs (reported together), an existing output or an unpicklable function.
    """
    from jobrunner.storage.filesystem import use_config_dir
    from jobrunner.submission.input_check import StoredFiles

    settings = _with_job_settings(job, settings)
    use_config_dir(settings.storage.config_dir)

    job = request.applied_to(job)
    spec = validate(job, request)
    _check_extras(spec)
    output = _check_output(spec, settings)
    spec = msgspec.structs.replace(spec, output_format=output.format or spec.output_format)
    resumption = _resumption(request, spec, output.url, settings, kept)
    slots = resumption.planned_slots(slots)
    if spec.limit:
        check_trial_output(spec, output)

    splitting = SplitRequest(
        workloads=workloads_of(job),
        section=settings.input,
        slots=slots,
        mappers=request.options["mappers"],
        slots_max=request.options["slots_max"],
    )
    spools = Spools(settings.limits.job_data_bytes_max)
    division = plan_splits(_list_input(spec, settings, splitting, spools), splitting, StoredFiles())
    settings = msgspec.structs.replace(settings, input=division.section)
    if spec.limit:
        division = trial_division(job, spec, division, settings)

    return _plan(job, request, spec, output, division, settings, spools, resumption, slots=slots, one_host=one_host)


def send(cluster: Destination, built: "BuiltJob") -> JobHandle:
    """Upload the blobs (plan, code and data) that the masters lack, and submit the job.

    Raises Refused if the masters reject the job, and Unknown, with the job id in its `job` field, if the outcome is
    indeterminate.
    """
    failpoint("client.submit.before")
    message = SubmitWithBlobs(built.submit, _small_blobs(built, cluster.settings))
    _upload_large(cluster, built)
    _upload_missing(cluster, built, message)
    try:
        with sentinel(built.plan):
            response = _submit_uploaded(cluster, built, message)
    except Unknown as error:
        job = built.submit.job
        raise Unknown(f"{error}; submitting again with job id {job} is safe", job=job) from error
    failpoint("client.submit.after")
    return JobHandle(cluster.connection, response.job)


# --- 1. validate ------------------------------------------------------------------------------------------------------


def make_request(job: JobDefinition, *, command: str | None = None, **given: Unpack[SubmitOptions]) -> JobRequest:
    """Validate the options of a run, generating a job id if none is given. Raises SpecError.

    `command` is the submitting command that `status` displays. It defaults to this program, without its arguments.
    """
    refuse_during_import()
    if not isinstance(job, JobDefinition):
        raise SpecError(f"job: found {job!r}, allowed: a Job, as Job(map=...)")
    options = resolve_options(SubmitOptions, given)
    urls = cast(tuple[str, ...], options["input"])
    items = None
    if options["items"] is not None:
        if urls or not job.has_uniform_inputs:
            other = "input" if urls else "the job's own inputs"
            raise SpecError(f"items: given together with {other}, allowed: Job(inputs=[Input.from_items(...), ...])")
        items = Input.from_items(options["items"], job.sources[0].map)
    if "if_exists" in given and is_table(job.output_format):
        allowed = "none with a table, whose format has a mode, as in Delta(mode='overwrite')"
        raise SpecError(f"--if-exists: found {options['if_exists']}, allowed: {allowed}")
    return JobRequest(
        options,
        input=((ITEMS_URL,),) if items else _sources(job, urls),
        items=items,
        job_id=JobId(options["job_id"] or new_job_id(time.time_ns() // 1_000_000, secrets.randbits(80))),
        command=program_command(sys.argv) if command is None else command,
    )


def validate(job: JobDefinition, request: JobRequest) -> "JobSpec":
    """Return the validated JobSpec, without any I/O. Raises SpecError.

    If the number of reducers depends on the slot count, it is 1 at this point.
    """
    from jobrunner.spec.job import InputSpec, job_spec

    job = request.applied_to(job)
    stages = job.stages
    options = request.options
    if options["reducers"] is not None:
        reducers = options["reducers"]
    else:
        reducers = int(any(one.is_reduce for one in stages))
    name = job.name or options["name"] or _function_name(job.first.map)
    check_utf8("name", [name])
    first, *more = zip(request.input, (input_format(source.format) for source in job.sources), strict=False)
    return job_spec(
        {
            "job": request.job_id,
            "name": name,
            "inputs": first[0],
            "output": request.output,
            "reducers": reducers,
            "if_exists": options["if_exists"],
            "params": options["params"] or {},
            "stages": stages,
            "input_format": first[1],
            "more_inputs": tuple(InputSpec(*one) for one in more),
            "on_error": job.on_error,
            "limit": options["limit"] or 0,
            "output_format": output_format(job.output_format),
            "named_outputs": job.named_outputs,
            "is_printed": request.is_printed,
        }
    )


def _check_extras(spec: "JobSpec") -> None:
    outputs = (output_format(stage.output_format or spec.output_format) for stage in spec.stages if stage.output)
    require_extras([*(source.format for source in spec.sources), *outputs])


def _with_job_settings(job: JobDefinition, settings: Settings) -> Settings:
    for key, value in job._settings.items():
        section, _, name = key.partition(".")
        changed = msgspec.structs.replace(getattr(settings, section), **{name: value})
        settings = msgspec.structs.replace(settings, **{section: changed})
    return settings


def _check_output(spec: "JobSpec", settings: Settings) -> "OutputTarget":
    """Check that the job may write its output. Return its canonical URL and its committer."""
    from jobrunner.commit.committer import OutputRequest
    from jobrunner.commit.registry import TABLE, choose_committer, committer_named

    if settings.output.external_lock:
        from jobrunner.external_locks.address import parse_external_lock

        parse_external_lock(settings.output.external_lock)
    inputs = tuple(chain.from_iterable(_file_urls(spec)))
    others = [source for source in spec.sources if not isinstance(source.format, FileInputFormat)]
    sources = tuple((url, source.format) for source in others for url in source.urls)
    _check_table_is_alone(spec, settings)
    is_to_table = is_table(spec.output_format)
    if is_to_table:
        committer = committer_named(TABLE)
    else:
        committer = choose_committer(spec.output, settings.output.commit)
    request = OutputRequest(
        spec.output, spec.if_exists, inputs, spec.job, spec.output_format, sources, bool(spec.limit)
    )
    target = committer.validate(request)
    refuse_ray_working_directory("output", target.url)
    if spec.if_exists == "replace":
        _check_partitioning(spec, target.url)
    return target


def _check_table_is_alone(spec: "JobSpec", settings: Settings) -> None:
    """Reject other outputs beside a table, since no transaction would cover both."""
    formats = {stage.output: stage.output_format or spec.output_format for stage in spec.stages if stage.output}
    formats |= spec.named_outputs
    if not any(map(is_table, formats.values())):
        return
    if len(formats) > 1:
        found = ", ".join(formats)
        raise SpecError(f"outputs: found {found}, allowed: no named outputs together with a Delta or Iceberg table")
    if "keep" in (spec.on_error, settings.input.bad_records):
        raise SpecError("input.bad_records, on_error: found keep, allowed: fail or skip, because the output is a table")


def _check_partitioning(spec: "JobSpec", url: str) -> None:
    """Refuse to replace partitions that the job cannot write again. The publisher checks their values."""
    from jobrunner.commit.directory.paths import SUCCESS
    from jobrunner.commit.manifest import decode_manifest, describe_dropped, partitions_of
    from jobrunner.storage.filesystem import open_input
    from jobrunner.storage.partition_columns import path_columns

    try:
        with open_input(f"{url}/{SUCCESS}") as file:
            old = partitions_of((part.output, part.name) for part in decode_manifest(file.read(), where=url).files)
    except (OSError, JobrunnerError):  # There is no output, or not one of a committer that writes a manifest.
        return
    formats = {one.output: one.output_format or spec.output_format for one in spec.stages if one.output}
    columns = {name: list(format.partitioning()) for name, format in (formats | spec.named_outputs).items()}
    if dropped := [name for (output, key), name in old.items() if list(path_columns(key)) != columns.get(output)]:
        raise SpecError(f"output: {describe_dropped(shown_url(url), dropped)}")


def _resumption(
    request: JobRequest, spec: "JobSpec", output: str, settings: Settings, kept: "Callable[[str, str], KeptWork] | None"
) -> "Resumption":
    """Check the checkpoint, and look for finished work if the run resumes."""
    from jobrunner.resume.submitter.resumption import KeptWork, Resumption, check_checkpoint, scope_for

    options = request.options
    user = request.options["user"] or this_user()
    if spec.limit and (options["resume"] or options["checkpoint"]):
        raise SpecError("limit: given together with resume or checkpoint, allowed: one of them")
    if options["ignore_code_changes"] and not options["resume"]:
        raise SpecError("ignore_code_changes: given without resume, allowed: only with it")
    if spec.limit:
        keeping = msgspec.structs.replace(settings.resume, bytes_max=0)
    else:
        keeping = settings.resume
    checkpoint = ""
    if options["checkpoint"]:
        checkpoint = check_checkpoint(os.fspath(options["checkpoint"]), output)
    work = None
    if options["resume"]:
        work = kept(user, output) if kept else KeptWork()
    scope = scope_for(user, output, spec.name)
    return Resumption(scope, keeping, checkpoint, work, ignores_code=options["ignore_code_changes"])


def _sources(job: JobDefinition, urls: tuple[str, ...]) -> tuple[tuple[str, ...], ...]:
    """Return the URLs for each source: `urls` if given, otherwise those of `Job.inputs`."""
    if not urls:
        if not job.inputs:
            raise SpecError("input: found none, allowed: at least one file, glob, directory or URL, or items")
        return tuple(parse_urls("input", source.urls) for source in job.sources)
    if not job.has_uniform_inputs:
        reason = "because the job's own inputs have several formats or map functions"
        raise SpecError(f"input: found {urls[0]}, allowed: none, {reason}")
    if isinstance(job.sources[0].format, Items):
        raise SpecError(f"input: found {urls[0]}, allowed: none, because the job reads its own items")
    return (urls,)


def _function_name(function: object) -> str:
    name = getattr(function, "__name__", None) or type(function).__name__
    return str(name).strip("<>")


# --- 2. list the input ------------------------------------------------------------------------------------------------


def _list_input(spec: "JobSpec", settings: Settings, splitting: SplitRequest, spools: Spools) -> "list[InputFile]":
    """Return the files of all sources, sorted by source. For a source without files, each split counts as one."""
    from jobrunner.planner.build import logged_bytes_max
    from jobrunner.storage.listing import list_sources
    from jobrunner.submission.input_check import check_directories, list_splits

    by_name = {index for index, source in enumerate(spec.sources) if _shows_file_names(source.format)}
    sources = _file_urls(spec)
    if pipes := [url for urls in sources for url in urls if pipe_name(url)]:
        list_sources([[url for url in urls if url not in pipes] for urls in sources])  # Fail before consuming a pipe.
    listing = list_sources(sources, of_records=by_name, stored={url: store_pipe(url, spools) for url in pipes})
    listing = check_directories(listing, refuses=settings.input.directory_checks == "fail")
    files = list(listing.files)
    for index, source in enumerate(spec.sources):
        if not isinstance(source.format, FileInputFormat):
            context = read_context(settings.input, splitting.wanted_tasks(index))
            bytes_max = logged_bytes_max(settings.limits)
            files += list_splits(source.format, source.urls, index, context, spools, bytes_max=bytes_max)
    check_utf8("input", [file.url for file in files])
    return sorted(files, key=lambda file: file.source)


def _shows_file_names(format: InputFormat) -> bool:
    return format.one_record_per_file or format.chooses_splits


def _file_urls(spec: "JobSpec") -> list[tuple[str, ...]]:
    """Return the URLs of each source, or none for a source that does not consist of files."""
    return [source.urls if isinstance(source.format, FileInputFormat) else () for source in spec.sources]


# --- 3. plan ----------------------------------------------------------------------------------------------------------


def _plan(
    job: JobDefinition,
    request: JobRequest,
    spec: "JobSpec",
    output: "OutputTarget",
    division: Division,
    settings: Settings,
    spools: Spools,
    resumption: "Resumption",
    *,
    slots: Callable[[], int],
    one_host: bool,
) -> "BuiltJob":
    """Pickle the functions, and build the plan and the message that submits it."""
    from jobrunner.planner.build import build_job

    input_bytes = sum(file.bytes for file in division.files)
    settings, resources = _with_memory(job, settings)
    if one_host and settings.shuffle.compression == "auto" and 0 <= input_bytes * _IN_MEMORY_FACTOR < _machine_bytes():
        settings = msgspec.structs.replace(
            settings, shuffle=msgspec.structs.replace(settings.shuffle, compression="none")
        )
    snapshot = snapshot_of(job)
    code = pack_job(job, spools, snapshot=snapshot, bytes_max=settings.limits.job_bytes_max)
    resumption.read_code(job, snapshot, code)
    if spec.has_reduce and request.options["reducers"] is None:
        spec = msgspec.structs.replace(spec, reducers=max(1, slots()))
    foldable = any(stage.has_builtin_reducer for stage in spec.stages)
    is_one_range = len(division.files) == 1 and sum(map(len, division.splits)) <= 1
    has_one_map = is_one_range and input_bytes <= settings.input.split_bytes  # No partition gets split.
    built = build_job(
        spec,
        division,
        settings,
        cuts=resumption.earlier_cuts(job, spec.reducers) or _sample_cuts(job, spec, division, settings, code),
        code=code,
        target=output,
        hash_version=HASH_VERSION,
        submitted_ms=time.time_ns() // 1_000_000,
        user=request.options["user"] or this_user(),
        slots=slots() if foldable and not has_one_map else 0,
        shown_params=mask_params({name: str(value) for name, value in spec.params.items()}),
        command=request.command,
        shown_sources=_shown_sources(spec),
        brings_files=bool(job.files or job.archives or job.requirements or job.keeps_processes),
        seeds=draw_seeds(),
        spools=spools,
        revise=resumption.complete,
    )
    if 2 * (tasks := len(built.plan.splits)) <= (mappers := request.options["mappers"] or 0):
        logger.warning("mappers: %d requested, but the input can only be divided into %d", mappers, tasks)
    if built.submit.not_promised:
        logger.warning("output %s: %s", shown_url(output.url), "; ".join(built.submit.not_promised))
    if spec.limit:
        warnings = (*built.submit.not_promised, limit_note(spec.limit))
        built = msgspec.structs.replace(built, submit=msgspec.structs.replace(built.submit, not_promised=warnings))
    if settings.input.locality and not one_host:
        built = _with_locations(built, settings)
    return _with_sharing(built, request.options, resources)


def _with_memory(job: JobDefinition, settings: Settings) -> tuple[Settings, ResourceRequest]:
    """Return the settings, with the requested memory as the attempt memory limit, and the per-task resource request."""
    resources = read_resource_request(job.cpus, job.memory, job.gpus)
    if resources.memory_bytes:
        attempt = msgspec.structs.replace(settings.attempt, memory_bytes=resources.memory_bytes)
        return msgspec.structs.replace(settings, attempt=attempt), resources
    return settings, msgspec.structs.replace(resources, memory_bytes=settings.attempt.memory_bytes)


def _sample_cuts(
    job: JobDefinition, spec: "JobSpec", division: Division, settings: Settings, code: bytes
) -> list[bytes] | None:
    """Return the encoded partition boundaries, or None unless the first step uses TotalOrder()."""
    if not job.samples_input:
        return None
    if spec.limit:  # A sample would pass further records to the map function. One reducer gets all keys instead.
        return cut_points((), spec.reducers)
    from jobrunner.planner.build import input_plans
    from jobrunner.shipping.bundle import open_code
    from jobrunner.shipping.loading.side_files import files_here
    from jobrunner.submission.input_sampler import sample_cuts

    with files_here(open_code(code).files):
        return sample_cuts(
            step_codes(job)[0],
            input_plans(spec, settings)[0],
            division.files,
            reducers=spec.reducers,
            job=spec.job,
            params=spec.params,
            whole_files=division.has_whole_files,
        )


def this_user() -> str:
    """Return the name under which jobs are submitted by default."""
    try:
        return getpass.getuser()
    except (OSError, KeyError, ImportError):  # A container's user may have no name.
        return ""


def _shown_sources(spec: "JobSpec") -> tuple[str, ...]:
    """Return the first input URLs for `status`. Paths are made absolute, since they are viewed from elsewhere."""
    urls = (
        pipe_name(url) or canonical_url(url) if isinstance(source.format, FileInputFormat) else url
        for source in spec.sources
        for url in source.urls
    )
    return tuple(map(shown_url, islice(urls, SOURCES_MAX)))


def _with_locations(built: "BuiltJob", settings: Settings) -> "BuiltJob":
    """Return the job annotated with the hosts that store its splits."""
    from jobrunner.planner.build import with_locations
    from jobrunner.storage.locations import locate_files

    extents = locate_files(built.plan.inputs)
    return with_locations(built, extents, bytes_max=settings.limits.job_bytes_max)


def _with_sharing(built: "BuiltJob", options: SubmitOptions, resources: ResourceRequest) -> "BuiltJob":
    """Return the job with its scheduling parameters set."""
    submit = msgspec.structs.replace(
        built.submit,
        queue=options["queue"] or DEFAULT_QUEUE,
        priority=Priority(options["priority"]),
        slots_max=options["slots_max"] or 0,
        resources=resources,
    )
    return msgspec.structs.replace(built, submit=submit)


# --- 4. upload --------------------------------------------------------------------------------------------------------


def _small_blobs(built: "BuiltJob", settings: Settings) -> dict[Hash, bytes]:
    bytes_max = settings.limits.chunk_bytes // _SMALL_BLOB_SHARE
    return {name: built.blobs[name] for name in built.submit.blobs if len(built.blobs[name]) <= bytes_max}


def _upload_large(cluster: Destination, built: "BuiltJob") -> None:
    """Store the blobs that bypass the log on a commit quorum of the masters."""
    for large in built.submit.large_blobs:
        from jobrunner.rpc.transfer import BlobId  # Imports aiohttp, which is slow.

        with io.BytesIO(built.blobs[large.hash]) if large.hash in built.blobs else open_blob(large.hash) as file:
            cluster.connection.upload_blob(BlobId(built.submit.job, large.hash), file, large.bytes)


def _upload_missing(cluster: Destination, built: "BuiltJob", message: SubmitWithBlobs) -> bool:
    """Upload the blobs that are neither on the masters nor in `message`. Return True if there were any."""
    chunk_bytes = cluster.settings.limits.chunk_bytes
    others = [name for name in dict.fromkeys(built.submit.blobs) if name not in message.blobs]
    if others:
        missing = cluster.connection.call(HaveBlobs(others), BlobsHeld).missing
    else:
        missing = []
    for name in missing:
        data = built.blobs[name]
        for offset in range(0, len(data), chunk_bytes):
            cluster.connection.call(PutBlob(name, offset, len(data), data[offset : offset + chunk_bytes]), Ack)
    return bool(missing)


# --- 5. submit --------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def sentinel(plan: "CommitPlan") -> Iterator[None]:
    """Write the sentinel with which workers verify that they see the same output (see commit/directory/paths.py).

    Job cleanup deletes the sentinel, unless the body raises a definite rejection. Raises SpecError if writing fails.
    """
    from jobrunner.commit.registry import committer_for

    committer = committer_for(plan)
    try:
        committer.write_sentinel()
    except OSError as error:
        reason = shown_url(error.strerror or str(error))
        raise SpecError(f"output: cannot write to {shown_url(plan.output.url)}: {reason}") from error
    try:
        yield
    except JobrunnerError as error:
        if not isinstance(error, Unknown):
            with contextlib.suppress(OSError):
                committer.delete_sentinel()
        raise


def _submit_uploaded(cluster: Destination, built: "BuiltJob", message: SubmitWithBlobs) -> Submitted:
    """Submit the job, retrying a limited number of times after transient refusals."""
    for _ in range(_SUBMIT_TRIES - 1):
        try:
            return cluster.connection.call(message, Submitted)
        except Refused as refusal:
            # Order matters: cleaning up a finished job also deletes its code, which this job may share.
            output_is_free = _wait_for_clean_up(cluster, refusal)
            if not (_upload_missing(cluster, built, message) or output_is_free):
                raise
    return cluster.connection.call(message, Submitted)


def _wait_for_clean_up(cluster: Destination, refusal: Refused) -> bool:
    """Wait for the cleanup of a finished job that still holds the output. Return True if the output is now free."""
    if not (isinstance(refusal, OutputBusy) and refusal.fields["job"]):
        return False
    holder = JobHandle(cluster.connection, JobId(refusal.fields["job"]))
    try:
        return holder.status().state in ENDED and bool(holder.ended(_CLEAN_UP_S, cleanup=True))
    except (TimeoutError, UnknownJob):
        return False
