"""Generate 100-byte records, sort them globally by their first 10 bytes, and validate the result.

python examples/terasort.py generate records --mib 10
jobrunner run examples/terasort.py records --output sorted --reducers 4
python examples/terasort.py validate records sorted

`examples/terasort.py:lines` sorts variable-length text lines instead.
"""

import argparse
import sys
from pathlib import Path

import numpy as np
import pyarrow as pa

from jobrunner import FixedLength, Identity, Job, TotalOrder, batch

LENGTH, KEY = 100, 10


@batch
def record(records: pa.RecordBatch) -> pa.RecordBatch:
    """Return the batch unchanged, since FixedLength(100, 10) already provides the key and value columns."""
    return records


@batch
def line_as_key(lines: pa.RecordBatch) -> pa.RecordBatch:
    return pa.record_batch({"key": lines.column("line"), "value": pa.nulls(len(lines))})


job = Job(
    map=record,
    reduce=Identity(),
    partition=TotalOrder(),
    input_format=FixedLength(LENGTH, KEY),
    output_format=FixedLength(LENGTH),
)
lines = Job(map=line_as_key, reduce=Identity(), partition=TotalOrder(), output_format="lines")


def generate(directory: Path, mib: int, seed: int) -> None:
    """Write numbered records with random keys, one file per 64 MiB. The output is deterministic for a given seed."""
    directory.mkdir(parents=True)
    left, number = (mib << 20) // LENGTH, 0
    while left:
        count = min(left, (64 << 20) // LENGTH)
        rng = np.random.default_rng([seed, number])
        cells = np.full((count, LENGTH), ord("."), np.uint8)
        cells[:, :KEY] = rng.integers(33, 127, (count, KEY), np.uint8)
        cells[:, KEY : KEY + 16] = np.frombuffer(
            b"".join(b"%016x" % index for index in range(number << 32, (number << 32) + count)), np.uint8
        ).reshape(count, 16)
        cells[:, -1] = ord("\n")
        cells.tofile(directory / f"records-{number:05d}")
        left, number = left - count, number + 1


def validate(source: Path, output: Path) -> str:
    """Return an error message, or "" if `output` is sorted and has the same order-independent checksum as `source`."""
    expected, found = (sum_of(path) for path in (parts(source), parts(output)))
    if found != expected:
        return f"{found[0]} records with sum {found[1]:016x}, expected {expected[0]} with sum {expected[1]:016x}"
    last = b""
    for path in parts(output):
        cells = np.fromfile(path, np.uint8).reshape(-1, LENGTH)
        keys = np.ascontiguousarray(cells[:, :KEY]).view(f"S{KEY}").ravel()
        if len(keys) and (bool((keys[1:] < keys[:-1]).any()) or bytes(keys[0]) < last):
            return f"{path}: keys are out of order"
        last = bytes(keys[-1]) if len(keys) else last
    return ""


def sum_of(paths: list[Path]) -> tuple[int, int]:
    """Return the number of records and the sum of their hashes."""
    weights = np.random.default_rng(7).integers(1, 1 << 63, LENGTH, np.uint64)
    count, total = 0, 0
    for path in paths:
        cells = np.memmap(path, np.uint8, "r").reshape(-1, LENGTH) if path.stat().st_size else np.empty((0, LENGTH))
        for start in range(0, len(cells), 100_000):
            hashes = (cells[start : start + 100_000].astype(np.uint64) * weights).sum(axis=1, dtype=np.uint64)
            hashes = (hashes ^ (hashes >> np.uint64(29))) * np.uint64(0xBF58476D1CE4E5B9)
            total += int((hashes ^ (hashes >> np.uint64(32))).sum(dtype=np.uint64))
        count += len(cells)
    return count, total % (1 << 64)


def parts(directory: Path) -> list[Path]:
    return sorted(path for path in directory.iterdir() if path.name[0] not in "._")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    make = commands.add_parser("generate")
    make.add_argument("directory", type=Path)
    make.add_argument("--mib", type=int, default=64)
    make.add_argument("--seed", type=int, default=1)
    check = commands.add_parser("validate")
    check.add_argument("source", type=Path)
    check.add_argument("output", type=Path)
    args = parser.parse_args()
    if args.command == "generate":
        generate(args.directory, args.mib, args.seed)
        return 0
    wrong = validate(args.source, args.output)
    print(wrong or "sorted, and complete", file=sys.stderr if wrong else sys.stdout)
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
