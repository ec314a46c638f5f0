"""File listings, which keep file names out of the masters' log when an attempt writes many files.

    seal ──► summarize ──► the listing, staged next to the files ──────────────────┐
                      └──► one OutputFile for each output ──► log ──► Winners ──► expand ──► all files

An attempt may write thousands of files. Its report then has one summary for each output, whose `count` is the number
of files and whose checksum is that of the listing. The publisher reads the listings of the winners.
"""

from collections.abc import Callable, Sequence

import msgspec

from jobrunner.data.storage.concurrency import map_concurrently
from jobrunner.protocol.values import OutputFile
from jobrunner.protocol.worker import Winner
from jobrunner.support.encoding.checksum import crc32
from jobrunner.support.errors import CorruptData

# In the attempt's directory. Staged files cannot collide with it: they have a part number.
LISTING = "_files.jr"

_decoder = msgspec.json.Decoder(list[OutputFile])


def summarize(files: list[OutputFile], store_listing: Callable[[bytes], None]) -> list[OutputFile]:
    """Return what an attempt reports: its files, or summaries if an output is partitioned or has several files."""
    has_one_file_per_output = len({file.output for file in files}) == len(files)
    if has_one_file_per_output and not any("=" in file.file for file in files):
        return files
    data = msgspec.json.encode(files)
    store_listing(data)
    by_output: dict[str, list[OutputFile]] = {}
    for file in files:
        by_output.setdefault(file.output, []).append(file)
    return [_summary(output_files, _checksum(data)) for output_files in by_output.values()]


def _summary(files: Sequence[OutputFile], checksum: str) -> OutputFile:
    records = sum(file.records for file in files)
    size = sum(file.bytes for file in files)
    name = files[0].file.rpartition("/")[2]
    schema = max(file.schema for file in files)
    return OutputFile(
        output=files[0].output,
        file=f"{files[0].output}/{name}",
        records=records,
        bytes=size,
        checksum=checksum,
        types="",
        schema=schema,
        count=len(files),
    )


def is_summarized(winner: Winner) -> bool:
    return any(file.count for file in winner.files)


def expand(winners: Sequence[Winner], read_listing: Callable[[Winner], bytes]) -> list[Winner]:
    """Return the winners with all their files. Raises CorruptData, and propagates errors from `read_listing`."""
    summarized = [winner for winner in winners if is_summarized(winner)]
    listings = iter(map_concurrently(read_listing, summarized, serial_max=1))
    return [_expanded(winner, next(listings)) if is_summarized(winner) else winner for winner in winners]


def _expanded(winner: Winner, data: bytes) -> Winner:
    if _checksum(data) != winner.files[0].checksum:
        raise CorruptData(f"the file listing of attempt {winner.attempt} of partition {winner.partition} is damaged")
    return msgspec.structs.replace(winner, files=_decoder.decode(data))


def _checksum(data: bytes) -> str:
    return f"crc32:{crc32(data, 0):08x}"
