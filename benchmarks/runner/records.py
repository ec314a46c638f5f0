"""The results of one run of a benchmark, and where and when they were measured."""

import datetime
import os
import platform
import re
from pathlib import Path

import msgspec

from benchmarks.runner.definition import CPUS, ROOT, Benchmark, Samples
from benchmarks.runner.installation import output_of

RECORDS = ROOT / "benchmarks/records"


class Machine(msgspec.Struct, frozen=True):
    processor: str
    cpus: int
    memory_gib: int
    linux: str
    python: str


class Record(msgspec.Struct, frozen=True):
    commit: str
    date: datetime.date
    machine: Machine
    size: int
    unit: str
    rounds: int
    sides: dict[str, dict[str, str]]  # The versions of each side's packages and programs.
    samples: Samples


def has_uncommitted_code() -> bool:
    return bool(output_of("git", "-C", ROOT, "status", "--porcelain", "--", "*.py", "*.java", "*.proto", "uv.lock"))


def new_record(benchmark: Benchmark, sides: dict[str, dict[str, str]]) -> Record:
    """Return a record without samples."""
    commit = output_of("git", "-C", ROOT, "rev-parse", "--short=8", "HEAD")
    if has_uncommitted_code():
        commit += " with changes"
    return Record(
        commit=commit,
        date=datetime.datetime.now(datetime.UTC).date(),
        machine=_this_machine(),
        size=benchmark.size,
        unit=benchmark.unit,
        rounds=benchmark.rounds,
        sides=sides,
        samples={},
    )


def _this_machine() -> Machine:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return Machine(
        processor=model[1] if model else platform.machine(),
        cpus=CPUS,
        memory_gib=round(memory_bytes / 2**30),
        linux=platform.release().partition("-")[0],
        python=platform.python_version(),
    )


def save_record(name: str, record: Record) -> None:
    text = msgspec.json.format(msgspec.json.encode(record)).decode()
    with_lists_on_one_line = re.sub(r"\[\n([^]]*)\]", lambda match: f"[{' '.join(match[1].split())}]", text)
    RECORDS.mkdir(exist_ok=True)
    (RECORDS / f"{name}.json").write_text(with_lists_on_one_line + "\n")


def load_records() -> dict[str, Record]:
    return {path.stem: msgspec.json.decode(path.read_bytes(), type=Record) for path in RECORDS.glob("*.json")}
