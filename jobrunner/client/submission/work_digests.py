"""The digests of what a job with a `job_id` reads: its items, its filters, and the versions of its files and tables.

They must be equal for a true repetition, also in another process or directory. So no order counts, since items may come
from a set, and neither do the names of files. Small local inputs count by their content, because a scheduler's retry
may download them again.
"""

import hashlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain

from msgspec.structs import replace

from jobrunner.client.submission.output_choice import choose_output
from jobrunner.commit.object_store.paths import ROOT
from jobrunner.data.formats.provenance import Provenance
from jobrunner.data.formats.source_kinds import listing_options
from jobrunner.data.storage.filesystem import map_urls
from jobrunner.data.storage.globs import ListingOptions
from jobrunner.data.storage.listing import list_inputs
from jobrunner.data.storage.partition_columns import file_columns
from jobrunner.data.storage.urls import canonical_url, is_local
from jobrunner.engine.planner.request import JobRequest
from jobrunner.engine.program.fingerprint import Fingerprinter
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spec.job_key import WORK_DIGEST_CHARS, Work, selection_digest
from jobrunner.support.spec.plan_values import InputFile

# Up to this size, the submitter reads all local input files.
_READ_BYTES_MAX = 256 << 20


def value_digest(value: object) -> str:
    return unordered_digest([value])


def unordered_digest(values: Iterable[object]) -> str:
    """Return a digest that is the same for equal values, in any order and in any process."""
    fingerprints = map(partial(Fingerprinter().fingerprint, is_ordered=False), values)
    total = sum(map(int.from_bytes, fingerprints))
    return hashlib.sha256(b"%d" % total).hexdigest()


def with_work(request: JobRequest, settings: Settings) -> JobRequest:
    """Return the request with its work in its key, if it has a key. Input that is gone is no error."""
    if request.key is None or request.key.work is not None:
        return request

    # Sets, because the optimizer may read a source several times.
    selection = set(request.graph.description.filters())
    files = set[InputFile]()
    tables: dict[str, int] = {}
    for source in request.graph.sources:
        if source.incremental is None and not source.is_for_checks:
            provenance = source.provenance()
            selection.update(map(unordered_digest, provenance.values))
            urls = provenance.files if source.origin is None else provenance.earlier_files
            listings = map_urls(partial(_files_at, options=listing_options(source.format)), urls, urls=urls)
            files.update(chain.from_iterable(listings))
            # The values include any pinned version, which later ones do not change.
            if not provenance.values:
                tables |= _table_versions(provenance, request, settings)

    # After `materialize`, a job may replace the files that it has read.
    output = f"{canonical_url(request.output)}/"
    inputs = [file for file in files if not file.url.startswith(output)]
    reads_content = sum(file.bytes for file in inputs if is_local(file.url)) <= _READ_BYTES_MAX
    versions = ((file_columns(file), _version_of(file, reads_content=reads_content)) for file in inputs)
    bound = set(request.graph.description.bound_values())
    work = Work(
        selection=selection_digest(unordered_digest(selection), unordered_digest(selection | bound)),
        files=unordered_digest(chain(versions, tables.values()))[:WORK_DIGEST_CHARS],
        file_count=len(inputs) + len(tables),
        newest_ms=max([0, *(file.mtime_ns // 1_000_000 for file in inputs)]),
    )
    return replace(request, key=request.key.with_work(work))


def _table_versions(provenance: Provenance, request: JobRequest, settings: Settings) -> dict[str, int]:
    """Return the versions of the input tables by location. The output is left out, since the job itself changes it."""
    # Unless the job is a repetition, its planning reports the error.
    with suppress(SpecError):
        versions = {table.location: table.version for table in (*provenance.latest_versions(), *provenance.snapshots)}
        if versions:
            committer, output_request = choose_output(request, settings)
            versions.pop(committer.locate(output_request), None)
        return versions
    return {}


def _files_at(url: str, options: ListingOptions) -> Sequence[InputFile]:
    from jobrunner.client.submission.input_check import check_directories
    from jobrunner.client.submission.pipes import pipe_name

    # Unless the job is a repetition, its planning reports the error.
    with suppress(SpecError):
        listing = list_inputs([] if pipe_name(url) else [url], options)
        # On an object store, the parts of a job's output may have hidden paths.
        if any(ROOT in (directory.names or ()) for directory in listing.directories):
            listing = check_directories(listing, refuses=False, warns=False)
        return listing.files
    return ()


def _version_of(file: InputFile, *, reads_content: bool) -> object:
    if reads_content and is_local(file.url) and file.bytes >= 0:
        with suppress(OSError), open(file.url, "rb") as stream:
            return hashlib.file_digest(stream, "sha256").digest()
    return file.bytes, file.etag or file.mtime_ns
