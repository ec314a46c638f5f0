"""The comparison table of jobrunner and its peers, measured in interleaved runs of the peers' benchmark harness.

    python -m benchmarks.table PEERS [SUITE ...] [--only NAME,NAME] [--runs 5] [--slow-runs 1]
                                     [--data DIR] [--venvs DIR] [--out DIR]
    python -m benchmarks.table PEERS --print

PEERS is the harness directory (compare.py, suites.py); its README explains how to create the data and virtual
environments. Each suite is one run of compare.py, which alternates the commands, verifies every output, and measures
wall time and the memory of the process tree. Dirty pages are flushed between commands, because only jobrunner syncs its
output and would otherwise wait for the others' writes. Results are saved row by row in OUT/table.json, so the table can
be built over several invocations.

A virtual machine's speed can vary by half within minutes. Programs that are nearly as fast as jobrunner are therefore
interleaved with it, and run more often than the slow ones, which run separately. The ratio of two interleaved programs
is the median of their per-round ratios.
"""

import argparse
import compileall
import json
import os
import platform
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
_WORDS = " --input {{data}}/{} --output {{out}}"
_W1, _W64, _TINY = (_WORDS.format(name) for name in ("words-512m", "words-64m", "tiny"))
_CSV = " --input {data}/tables/orders-csv --users {data}/tables/users.csv --output {out}"
_PARQUET = " --input {data}/tables/orders-parquet --users {data}/tables/users.parquet --output {out}"
_SYNC = "sync-before-"
_SLOW = ("pyspark", "hadoop", "ray", "dask", "mrjob")  # Name prefixes of the slow programs.
_PACKAGES = ("polars", "duckdb", "pyarrow", "pyspark", "dask", "ray", "mrjob")


@dataclass(frozen=True)
class Suite:
    """A benchmark suite: our variants by name and arguments (the first is the baseline), and the other participants."""

    work: str
    ours: dict[str, str]
    others: tuple[str, ...]
    figure: str = ""  # A metric that programs report on their last line; "" means wall time.

    def cost(self, row: dict[str, Any]) -> float:
        """Return the seconds in total, per job or per task."""
        if not self.figure:
            return float(row["wall_median"])
        value = float(row["report_median"][self.figure])
        return 1 / value if self.figure == "tasks_per_s" else value

    def shown(self, row: dict[str, Any]) -> str:
        cost = self.cost(row)
        if self.figure == "tasks_per_s":
            return f"{1 / cost:,.0f}/s"
        return f"{1000 * cost:.0f} ms" if self.figure or cost < 1 else f"{cost:.1f} s"

    def ratio(self, row: dict[str, Any], other: dict[str, Any]) -> float:
        """Return a row's cost relative to the other's."""
        if self.figure or row["turns"] != other["turns"] or not row["ok"] == other["ok"] == len(row["runs"]):
            return self.cost(row) / self.cost(other)
        return statistics.median(
            mine["wall_s"] / theirs["wall_s"] for mine, theirs in zip(row["runs"], other["runs"], strict=True)
        )


def _ours(arguments: str, **names: str) -> dict[str, str]:
    """Return our workloads, labeled by programming style."""
    return {
        f"jobrunner-{name.replace('_', '-')}": f"benchmarks.workloads {workload}{arguments}"
        for name, workload in names.items()
    }


def _warm(arguments: str) -> dict[str, str]:
    return {"jobrunner-cluster": f"benchmarks.warm {arguments}"}


SUITES = {
    "w1": Suite(
        "word count of 512 MiB, Python functions",
        _ours(_W1, pairs_sum="w1", list_sum="w1list", list_count="w1listcount", keys_count="w1count"),
        ("mp-counter", "pyspark-rdd", "hadoop-mr-local", "ray-tasks"),
    ),
    "w1-64m": Suite(
        "the same of 64 MiB", _ours(_W64, pairs_sum="w1"), ("mp-counter", "dask-bag-cluster", "mrjob-local")
    ),
    "w2": Suite(
        "word count of 512 MiB, native operators",
        _ours(_W1, count_words="w2", batch="w2batch", batch_kernels="w2kernels"),
        ("polars", "duckdb", "pyspark-df", "ray-data-arrow"),
    ),
    "w3": Suite(
        "sort of 1 GiB of 100-byte records",
        _ours(_WORDS.format("records-1g") + " --parts 8", total_order="w3"),
        ("duckdb", "polars", "pyspark-df", "pyspark-rdd", "hadoop-mr-local", "ray-data-parquet"),
    ),
    "w4py": Suite(
        "join and group-by of 10 M rows, Python functions",
        _ours(_CSV, whole_split="w4py", by_line="w4pyclass"),
        ("mp", "pyspark-rdd", "hadoop-mr-local", "dask-bag"),
    ),
    "w4": Suite(
        "join and group-by of 10 M rows, native operators",
        _ours(_PARQUET, batch="w4"),
        ("duckdb", "polars", "pyspark-df", "dask-df"),
    ),
    "w5": Suite(
        "word count of 10 kB, cold",
        _ours(_TINY, run="w5"),
        ("mp-counter", "dask-bag-cluster", "mrjob-local", "pyspark-rdd", "hadoop-mr-local", "ray-tasks"),
    ),
    "w5warm": Suite(
        "the same in a running session, one job",
        _warm("w5warm" + _TINY),
        ("mp-counter", "dask-bag-cluster", "pyspark-rdd", "hadoop-mr-local", "ray-tasks"),
        "warm_job_median_s",
    ),
    "w6": Suite(
        "tasks that do nothing",
        _warm("w6"),
        ("mp-pool", "dask-futures", "pyspark-rdd", "hadoop-mr-local", "ray-tasks"),
        "tasks_per_s",
    ),
}


def measure(name: str, asked: argparse.Namespace, kept: dict[str, dict[str, Any]]) -> None:
    """Run one suite and store its rows in `kept`."""
    suite = SUITES[name]
    wanted = asked.only.split(",") if asked.only else [*suite.others, *suite.ours]
    theirs = _theirs(asked.peers, name)
    programs = {each: theirs[each] for each in suite.others if each in wanted}
    for row, arguments in suite.ours.items():
        if row in wanted:
            programs[row] = f"env PYTHONPATH={ROOT} {sys.executable} -m {arguments}"
    slow = {row: program for row, program in programs.items() if row.startswith(_SLOW)}
    for turns, runs in (
        ({row: program for row, program in programs.items() if row not in slow}, asked.runs),
        (slow, asked.slow_runs),
    ):
        if turns and runs:
            kept.setdefault(name, {}).update(_take_turns(name, asked, turns, runs, theirs))


def _take_turns(
    name: str, asked: argparse.Namespace, programs: dict[str, str], runs: int, theirs: Iterable[str]
) -> dict[str, dict[str, Any]]:
    """Run compare.py once. `theirs` lists the programs that it runs by default."""
    began = time.time()
    command = [f"{asked.venvs}/native/bin/python", f"{asked.peers}/compare.py", name, "--skip", ",".join(theirs)]
    for row, program in programs.items():
        command += ["--add", f"{_SYNC}{row}=sync", "--add", f"{row}={program}"]
    result = asked.out / f"{name}.json"
    command += ["--runs", str(runs), "--warmup", "0", "--timeout", str(asked.timeout)]
    command += ["--data", asked.data, "--venvs", asked.venvs, "--out", str(asked.out), "--json", str(result)]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    rows = json.loads(result.read_text())["rows"]
    return {row["name"]: row | {"turns": began} for row in rows if not row["name"].startswith(_SYNC)}


def _theirs(peers: str, suite: str) -> dict[str, str]:
    """Return all commands of a peer suite, with their placeholders."""
    source = (
        "import json, suites, sys; print(json.dumps({n: c for n, (c, _) in suites.SUITES[sys.argv[1]][1].items()}))"
    )
    said = subprocess.run([sys.executable, "-c", source, suite], cwd=peers, check=True, capture_output=True, text=True)
    return dict(json.loads(said.stdout))


def lines(kept: dict[str, dict[str, Any]]) -> Iterator[str]:
    """Yield the table's lines by suite, fastest first."""
    yield "| work | program | time | to the best other | jobrunner's, faster | peak MiB (PSS) | runs | right |"
    yield "|---|---|---|---|---|---|---|---|"
    for name, suite in SUITES.items():
        rows = kept.get(name, {})
        done = {each: suite.cost(row) for each, row in rows.items() if row["ok"]}
        best = min((each for each in done if each not in suite.ours), key=done.__getitem__, default="")
        first = next(iter(suite.ours))
        work = suite.work
        for each in sorted(rows, key=lambda each: done.get(each, float("inf"))):
            row = rows[each]
            if each not in done:
                yield f"| {work} | {each} | failed | | | | {len(row['runs'])} | |"
                work = ""
                continue
            to_best = f"{suite.ratio(row, rows[best]):.2f} x" if best else ""
            faster = f"{suite.ratio(row, rows[first]):.1f} x" if first in done and each not in suite.ours else ""
            program = f"**{each}**" if each in suite.ours else each
            right = {True: "yes", False: "NO", None: "-"}[row["verified"]]
            memory = f"{row['peak_pss_mib']:,}" if row["peak_pss_mib"] else "-"
            cells = (work, program, suite.shown(row), to_best, faster, memory, row["ok"], right)
            yield f"| {' | '.join(map(str, cells))} |"
            work = ""


def machine(kept: dict[str, dict[str, Any]], venvs: Path) -> str:
    """Describe the hardware and software used."""
    model = re.search(r"^model name\s*:\s*(.*)$", Path("/proc/cpuinfo").read_text(), re.M)
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / (1 << 30)
    versions = []
    for package in _PACKAGES:
        found = sorted(venvs.glob(f"*/lib/python*/site-packages/{package}-*.dist-info"))
        versions += [f"{package} {found[0].name.removesuffix('.dist-info').partition('-')[2]}"] if found else []
    hadoop = sorted(venvs.glob("*/lib/python*/site-packages/pyspark/jars/hadoop-client-api-*.jar"))
    versions += [f"Hadoop {hadoop[0].stem.rpartition('-')[2]}"] if hadoop else []
    disturbed = max((row["other_max"] for rows in kept.values() for row in rows.values() if row["ok"]), default=0.0)
    return (
        f"{os.cpu_count()} CPUs ({model[1] if model else platform.machine()}), {memory:.0f} GiB, "
        f"Linux {platform.release().partition('-')[0]}, Python {platform.python_version()}; {', '.join(versions)}; "
        f"at most {disturbed:.0%} of the machine went to anything else."
    )


def main() -> None:
    words = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    words.add_argument("peers")
    words.add_argument("suites", nargs="*", help=f"default all: {', '.join(SUITES)}")
    words.add_argument("--only", default="", help="names of the rows to measure")
    words.add_argument("--runs", type=int, default=5)
    words.add_argument("--slow-runs", type=int, default=1, help=f"number of runs of {', '.join(_SLOW)}")
    words.add_argument("--timeout", type=float, default=300, help="timeout per command in seconds")
    words.add_argument("--data", default=os.environ.get("PEERS_DATA", "data"))
    words.add_argument("--venvs", default=os.environ.get("PEERS_VENVS", "venvs"))
    words.add_argument("--out", type=Path, default=Path(os.environ.get("PEERS_OUT", "out")))
    words.add_argument("--print", action="store_true", help="run nothing")
    asked = words.parse_args()
    asked.peers, asked.data, asked.venvs = (os.path.abspath(each) for each in (asked.peers, asked.data, asked.venvs))
    asked.out = asked.out.absolute()
    asked.out.mkdir(parents=True, exist_ok=True)
    unknown = set(asked.suites) - set(SUITES)
    if unknown:
        words.error(f"found suites {', '.join(sorted(unknown))}, allowed: {', '.join(SUITES)}")
    compileall.compile_dir(ROOT / "jobrunner", quiet=1)  # Precompile, like the installed peers.
    file = asked.out / "table.json"
    kept: dict[str, dict[str, Any]] = json.loads(file.read_text()) if file.exists() else {}
    for name in [] if asked.print else asked.suites or SUITES:
        measure(name, asked, kept)
        file.write_text(json.dumps(kept, indent=1))
    print("\n".join(lines(kept)), machine(kept, Path(asked.venvs)), sep="\n\n")


if __name__ == "__main__":
    main()
