"""`verify` for tables."""

from collections.abc import Iterable
from typing import TYPE_CHECKING

from jobrunner.commit.manifest import Manifest
from jobrunner.commit.reader import VerifyReport, part_problems
from jobrunner.data.storage.client_cache import refreshing_once
from jobrunner.data.storage.filesystem import stat_input
from jobrunner.data.storage.urls import shown_url
from jobrunner.lakehouse.commit.discovery import find_table, job_file
from jobrunner.lakehouse.commit.loaded_files import read_loaded_files
from jobrunner.lakehouse.commit.reading import manifests_of
from jobrunner.lakehouse.format.formats import load_snapshot, open_table
from jobrunner.lakehouse.format.table import table_errors
from jobrunner.support.errors import SpecError

if TYPE_CHECKING:
    from jobrunner.lakehouse.format.scan_file import ScanFile


def verify_table(url: str) -> VerifyReport:
    """Check the size of each file in the current snapshot, and the checksum of each file that jobrunner wrote."""
    try:
        address = find_table(url)
        if address is None:
            raise SpecError(f"the table {shown_url(url)} does not exist")
        with table_errors("read", address):
            snapshot = load_snapshot(address)
            files = snapshot.contents(()).files
            manifests = manifests_of(snapshot.location, files)
    except SpecError as error:
        return VerifyReport(url, problems=[error.message])

    problems = file_problems(snapshot.location, files, manifests)
    try:
        # The check may have taken so long that a job has replaced the old snapshot's list of loaded files.
        with table_errors("read", address):
            read_loaded_files(address, open_table(address).load())
    except SpecError as error:
        problems.append(error.message)

    return VerifyReport(
        path=snapshot.location,
        job=manifests[-1].job if manifests else None,
        parts=len(files),
        records=sum(file.records for file in files),
        bytes=sum(file.bytes for file in files),
        problems=problems,
    )


@refreshing_once()
def file_problems(location: str, files: Iterable["ScanFile"], manifests: Iterable[Manifest]) -> list[str]:
    """Compare a table's files with their recorded sizes, and with the checksums in the manifests."""
    parts = {key: part for manifest in manifests for part in manifest.parts if (key := job_file(part.path))}
    problems = list[str]()
    for file in files:
        if (key := job_file(file.url)) in parts:
            problems += part_problems(location, parts[key], counts_lines=False)
            continue
        try:
            size = stat_input(file.url).bytes
            if size != file.bytes:
                problems.append(f"{shown_url(file.url)} has {size} bytes, not {file.bytes}")
        except FileNotFoundError:
            problems.append(f"{shown_url(file.url)} is missing")
    return problems
