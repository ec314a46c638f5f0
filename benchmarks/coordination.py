"""Benchmark of locks and the key-value store against etcd and ZooKeeper. Prints medians as a Markdown table.

    python -m benchmarks.coordination PEERS [--python PEER=PATH]... [--rounds 5] [--measure c1,c2,c3,c4,c5]
                                            [--sec 5] [--keys 100000] [--dir DATA] [--out DIRECTORY]

PEERS is the directory of a coordination service benchmark. Its `bench.py` measures one peer and prints JSON, and its
README describes c1 to c5. jobrunner participates through `peer_jobrunner.py`, using the current interpreter. Another
peer participates if --python names an interpreter with its client library. Rounds are interleaved, and peers run one at
a time.

All load comes from one client process. A round is discarded if other processes used more than DISTURBED_CORES. If that
applies to all rounds, they are kept and the result is marked as unreliable with `~`. Brackets show the minimum and
maximum.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

DISTURBED_CORES = 0.2
_HERE = Path(__file__).resolve().parent
_BENCH_S_MAX = 900

Rounds = list[dict[str, Any]]
Pick = Callable[[dict[str, Any]], float | None]


def run_bench(options: argparse.Namespace, peer: str, python: str, measure: str, path: Path) -> dict[str, Any]:
    """Run one round for one peer."""
    argv = [python, str(options.peers / "bench.py"), "--peer", peer, "--measure", measure, "--repeats", "1",
            "--sec", str(options.sec), "--keys", str(options.keys), "--out", str(path)]  # fmt: skip
    if options.dir:
        argv += ["--dir", options.dir]
    env = {**os.environ, "PYTHONPATH": os.pathsep.join((str(_HERE.parent.parent), str(_HERE)))}
    done = subprocess.run(
        argv, env=env, check=False, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, timeout=_BENCH_S_MAX
    )
    if done.returncode or not path.exists():
        raise SystemExit(f"{peer} {measure} failed:\n{done.stderr.decode(errors='replace')[-2000:]}")
    result = json.loads(path.read_text())
    if measure not in result:
        raise SystemExit(f"{peer} {measure} gave no result:\n{done.stderr.decode(errors='replace')[-2000:]}")
    return dict(result)


def load(part: str, key: str, *, best_of: str = "") -> Pick:
    """Select a result of c1 or c2. `best_of` names an alternative form of the load, if the peer has one."""

    def pick(result: dict[str, Any]) -> float | None:
        measured = result.get("c1", {}) | result.get("c2", {})
        found = [measured[name][0][key] for name in (part, best_of) if name in measured]
        return max(found, default=None)

    return pick


def cost(part: str, per: str, *, of: str) -> Pick:
    """Select the CPU microseconds per operation. `of` is "server" or "client"."""

    def pick(result: dict[str, Any]) -> float | None:
        rows = (result.get("c1", {}) | result.get("c2", {})).get(part)
        return 1e6 * rows[0][f"{of}_cpu_cores"] / rows[0][per] if rows else None

    return pick


def at(measure: str, *path: str | int) -> Pick:
    """Select a result by its path, or None if it is missing or unavailable."""

    def pick(result: dict[str, Any]) -> float | None:
        value: Any = result.get(measure)
        for step in path:
            if value is None:
                return None
            value = value[step]
        return max(value) if isinstance(value, list) else value

    return pick


ROWS: list[tuple[str, str, Pick, str]] = [  # Label, measure, selector, and the load checked for interference.
    ("one client: writes/s", "c1", load("seq_leader", "ops_s"), "seq_leader"),
    ("one client: p50 ms", "c1", load("seq_leader", "p50"), "seq_leader"),
    ("64 clients: writes/s", "c1", load("conc", "ops_s", best_of="pipelined"), "conc"),
    ("64 clients: p50 ms", "c1", load("conc", "p50"), "conc"),
    ("64 clients: CPU time of the three servers, µs per write", "c1", cost("conc", "ops_s", of="server"), "conc"),
    ("64 clients: CPU time of the client, µs per write", "c1", cost("conc", "ops_s", of="client"), "conc"),
    ("one client: lock + unlock pairs/s", "c2", load("pairs_1", "pairs_s"), "pairs_1"),
    ("32 clients, 32 locks: pairs/s", "c2", load("pairs_32", "pairs_s"), "pairs_32"),
    ("16 clients, one lock: hand-off p50 ms", "c2", load("contended_16", "p50"), "contended_16"),
    ("leader killed: longest pause of a writer, ms", "c3", at("c3", "gap_ms", "median"), ""),
    ("leader killed: acknowledged writes lost", "c3", at("c3", "acked_but_lost"), ""),
    ("leader stopped: longest pause of a writer, ms", "c4", at("c4", "runs", 0, "write_gap_ms"), ""),
    ("leader stopped: acknowledged writes lost", "c4", at("c4", "runs", 0, "acked_but_lost"), ""),
    ("leader stopped: lock granted to two at once (who checks)", "c4",
     at("c4", "runs", 0, "double_grant_checking_holder", "overlaps"), ""),
    ("many keys: written, keys/s", "c5", at("c5", "load_ops_s"), ""),
    ("many keys: largest server, MB resident", "c5", at("c5", "rss_loaded_mb"), ""),
    ("many keys: the same without any", "c5", at("c5", "rss_empty_mb"), ""),
    ("many keys: largest server, MB on disk", "c5", at("c5", "disk_mb"), ""),
    ("many keys: all killed and started, s to the first write", "c5", at("c5", "recovery_s_first_write", "median"), ""),
]  # fmt: skip


def is_disturbed(result: dict[str, Any], part: str) -> bool:
    measured = result.get("c1", {}) | result.get("c2", {})
    return part in measured and measured[part][0]["other_cpu_cores"] > DISTURBED_CORES


def figure(rounds: Rounds, pick: Pick, part: str) -> str:
    """Format the median and range of the valid rounds."""
    quiet = [result for result in rounds if not is_disturbed(result, part)]
    values = [value for result in quiet or rounds if (value := pick(result)) is not None]
    if not values:
        return "none"
    mark = "~" if not quiet else ""
    shown = [f"{value:,.0f}" if value >= 100 else f"{value:.3g}" for value in (min(values), max(values))]
    middle = statistics.median(values)
    text = f"{middle:,.0f}" if middle >= 100 else f"{middle:.3g}"
    return f"{mark}{text} [{shown[0]}..{shown[1]}]"


def table(results: dict[str, dict[str, Rounds]], measures: Iterable[str]) -> str:
    """Format the table. `results` maps peer -> measure -> rounds."""
    versions = {peer: next(iter(by_measure.values()))[0].get("version", "") for peer, by_measure in results.items()}
    lines = ["| | " + " | ".join(f"{peer} ({versions[peer]})" for peer in results) + " |"]
    lines.append("|---" * (len(results) + 1) + "|")
    for title, measure, pick, part in ROWS:
        if measure in measures:
            cells = [figure(by_measure[measure], pick, part) for by_measure in results.values()]
            lines.append(f"| {title} | " + " | ".join(cells) + " |")
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("peers", type=Path, help="directory that contains bench.py")
    parser.add_argument("--python", action="append", default=[], metavar="PEER=PATH", help="etcd=..., zookeeper=...")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--measure", default="c1,c2,c3,c4,c5")
    parser.add_argument("--sec", type=float, default=5, help="duration of each workload in seconds")
    parser.add_argument("--keys", type=int, default=100_000, help="number of keys in c5")
    parser.add_argument("--dir", default="", help="data directory of the servers; must not be a tmpfs")
    parser.add_argument("--out", type=Path, default=Path("coordination-results"), help="directory for JSON results")
    options = parser.parse_args()
    if not (options.peers / "bench.py").is_file():
        parser.error(f"{options.peers} has no bench.py")
    pythons = {"jobrunner": sys.executable} | dict(item.split("=", 1) for item in options.python)
    options.out.mkdir(parents=True, exist_ok=True)
    measures = options.measure.split(",")
    results: dict[str, dict[str, Rounds]] = {peer: {measure: [] for measure in measures} for peer in pythons}
    for measure in measures:
        for number in range(options.rounds):
            for peer, python in pythons.items():
                path = options.out / f"{peer}-{measure}-{number}.json"
                results[peer][measure].append(run_bench(options, peer, python, measure, path))
                print(f"{measure} round {number + 1}: {peer} done", file=sys.stderr, flush=True)
    print(f"{os.cpu_count()} CPUs, {os.uname().sysname} {os.uname().release}, Python {sys.version.split()[0]}\n")
    print(table(results, measures))
    return 0


if __name__ == "__main__":
    sys.exit(main())
