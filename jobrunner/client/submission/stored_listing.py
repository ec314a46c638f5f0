"""Stores a long list of input files and splits in separate blobs, so that the job's plan stays small.

The plan then refers to them with a `planner.plan.StoredListing`.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from jobrunner.data.storage.blobs import BlobSpools
from jobrunner.data.storage.record_files import pack_records
from jobrunner.engine.planner.plan import JobPlan, StoredListing, encode_listing, encode_split
from jobrunner.engine.resume.records import encode_records, run_of
from jobrunner.support.ids import Hash


def with_stored_listing(plan: JobPlan, spools: BlobSpools) -> JobPlan:
    """Store the plan's files and splits as large blobs, and return a plan that refers to them. Raises SpecError."""

    def store(name: str, chunks: Iterable[bytes]) -> Hash:
        spool = spools.create(name)
        spool.append(chunks)
        return spool.finish().hash

    records = [encode_split(plan.split(number)) for number in range(len(plan.splits))]
    journal = None
    if plan.resume is not None and plan.resume.bytes_max:
        # Finished work is kept locally, for a later run to resume.
        journal = store("<record of the run>", [encode_records(run_of(plan))])
    listing = StoredListing(
        splits=store("<splits>", pack_records(records)),
        whole=store("<list of files>", [encode_listing(plan)]),
        journal=journal,
        # One file of each input path, with which workers check their access.
        path_files=plan.path_files,
    )
    return replace(plan, listing=listing)
