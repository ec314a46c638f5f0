"""Every source, operation and writer on large input, beside what a user would write instead.

The peer is DuckDB, the format's own library, or a process pool that calls the same functions.
"""

import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from statistics import geometric_mean, median
from typing import NamedTuple

from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, Peer, Samples, Side, Table, Trial
from benchmarks.sweep import answers, data, functions, jobs, operations, sources, writers  # noqa: F401 - they add entries
from benchmarks.sweep.entries import ENTRIES
from benchmarks.sweep.sides import with_jobrunner, with_peer

_FORMATS = ("fastavro==1.16.0", "warcio==1.8.2")
_PEER = Peer(packages=(*peers.DUCKDB.packages, *peers.TABLE_LIBRARIES.packages, peers.PANDAS, *_FORMATS))

# Below this, a ratio mostly compares the starts of two programs.
_LONG_S = 2


class Times(NamedTuple):
    name: str
    ours: float
    peer: float

    @property
    def ratio(self) -> float:
        return self.ours / self.peer


@contextmanager
def linked_data(trial: Trial) -> Iterator[None]:
    for path in trial.data.iterdir():
        trial.output.with_name(path.name).symlink_to(path)
    if old_output := ENTRIES[trial.workload].old_output:
        shutil.copytree(trial.data / old_output, trial.output)
    yield


def tabulate(samples: Samples, sides: Sequence[str]) -> list[Table]:
    """Return a summary, and all entries with the worst ratio first."""
    ours, peer = sides[:2]
    entries = [Times(name, median(row[ours]), median(row[peer])) for name, row in samples.items()]
    entries.sort(key=lambda times: times.ratio, reverse=True)

    summary = [["", "Entries", "Geometric mean", "Worst ratio", "Most seconds lost"]]
    long_entries = [times for times in entries if times.peer >= _LONG_S]
    for label, group in (("All", entries), (f"The peer needs {_LONG_S} s or more", long_entries)):
        if group:
            mean = geometric_mean(times.ratio for times in group)
            lost = max(times.ours - times.peer for times in group)
            summary.append([label, str(len(group)), f"{mean:.2f}", f"{group[0].ratio:.2f}", f"{lost:.2f}"])
    rows = [[times.name, f"{times.ours:.2f}", f"{times.peer:.2f}", f"{times.ratio:.2f}"] for times in entries]
    return [summary, [["Seconds", ours, peer, "Ratio"], *rows]]


BENCHMARK = Benchmark(
    workloads=list(ENTRIES),
    sides=[Side("jobrunner", with_jobrunner), Side("Peer", with_peer, _PEER)],
    unit="rows",
    size=12_000_000,
    tiny_size=4_000,
    rounds=1,
    generate=data.generate,
    fixture=linked_data,
    answer=answers.answer,
    is_same=answers.is_same,
    packages=(peers.PANDAS, *_FORMATS, "pyorc==0.12.0"),
    tabulate=tabulate,
    published_rows=5,
)
