"""The web UI's findings, each evaluated in the browser on a job that triggers it and one that does not."""

from collections.abc import Iterator
from typing import Any

import pytest
from playwright.sync_api import Browser, Page

from jobrunner.web.static_files import join_modules

# Builds tasks from rows [stage, worker, began_ms, ended_ms, read_bytes] and returns a finding's text, or null.
RUN = """([name, known, rows]) => {
  const columns = ["stage", "worker", "began", "ended", "read"];
  const tasks = Object.fromEntries(columns.map((column, place) => [column, rows.map((row) => row[place])]));
  Object.assign(tasks, { count: rows.length, fate: rows.map(() => 0) });
  return $findings_js[name]({ cluster: null, history: [], ...known, tasks })?.text ?? null;
}"""
STAGES = [
    {"name": "map", "kind": "map", "tasks": 8, "done": 8, "running": 0, "attempts": {"started": 8}},
    {"name": "reduce", "kind": "reduce", "tasks": 4, "done": 4, "running": 0, "attempts": {"started": 4}},
]
Rows = list[list[int]]
MAPS: Rows = [[0, n % 4, 0, 1000, 1_000_000] for n in range(40)]


def job(**fields: Any) -> dict[str, Any]:
    return {"job": {"stages": STAGES, "skew": None, "phases": {}, **fields}}


def skew(largest: int) -> dict[str, Any]:
    partitions = [{"partition": 1, "bytes": largest}, {"partition": 0, "bytes": 100}]
    return job(skew={"median_bytes": 100, "partitions": partitions, "keys": [{"key": "'the'", "rows": 176_067}]})


def fetch(seconds: float) -> dict[str, Any]:
    return job(phases={"reduce": {"fetch": {"seconds": seconds}, "reduce": {"seconds": 4.0}}})


def repeats(started: int, done: int) -> dict[str, Any]:
    stage = {**STAGES[0], "done": done, "attempts": {"started": started, "failed": 0, "superseded": 0}}
    history = [{"what": "worker lost", "worker": "worker 7", "cause": "its process ended", "since": 0}]
    return {**job(stages=[stage]), "history": history}


REDUCES: Rows = [[1, 0, 1000, 3000, 100]]
CLUSTER = {"workers": [{"state": "live", "slots": 16}]}
SLOW: Rows = [[0, 4, 0, 2500, 1_000_000] for _ in range(5)]
CASES: list[tuple[str, dict[str, Any], Rows, Any, dict[str, Any], Rows]] = [
    ("skewedPartition", skew(900), REDUCES, "Partition 1 has 90 % of the bytes", skew(200), REDUCES),
    ("slowWorker", job(), MAPS + SLOW, "Worker 4 takes 2.5 × as long", job(), MAPS + SLOW[:4]),
    ("idleSlots", {**job(), "cluster": CLUSTER}, [[0, 0, 0, 9000, 1]], "8 of 16 slots were idle", job(), MAPS),
    ("tinyTasks", job(), [[0, 0, 0, 40, 1]] * 1001, "Half of all tasks take under 40 ms", job(), MAPS),
    ("repeated", repeats(30, 20), MAPS, "10 of 30 attempts had to be rerun: worker 7 was lost", repeats(20, 20), MAPS),
    ("nothingRan", job(), [*MAPS, [0, 0, 42_000, 43_000, 1]], "Nothing ran for 41 s", job(), MAPS),
    ("slowFetch", fetch(6.0), [], "Reduce tasks waited for map output during 60 %", fetch(0.5), []),
]


@pytest.fixture(scope="module")
def page(browser: Browser) -> Iterator[Page]:
    made = browser.new_page()
    made.add_script_tag(content=join_modules("findings.js"))
    yield made
    made.close()


@pytest.mark.parametrize(
    ("name", "has", "rows", "text", "has_not", "other_rows"), CASES, ids=[case[0] for case in CASES]
)
def test_finding_appears_only_when_applicable(
    page: Page, name: str, has: Any, rows: Rows, text: str, has_not: Any, other_rows: Rows
) -> None:
    assert (page.evaluate(RUN, [name, has, rows]) or "").startswith(text)
    assert page.evaluate(RUN, [name, has_not, other_rows]) is None


def advice(page: Page, map_phases: dict[str, float], fetch_s: float) -> list[str]:
    """Return all advice for a job of 33 s whose reduce tasks work for 0.1 s."""
    seconds = {"map": map_phases, "reduce": {"fetch": fetch_s, "reduce": 0.1}}
    phases = {kind: {name: {"seconds": s} for name, s in named.items()} for kind, named in seconds.items()}
    script = RUN.replace("?.text ?? null", ".map((finding) => finding.advice)")
    found: list[str] = page.evaluate(script, ["findings", job(phases=phases), [[0, 0, 0, 33_000, 1]]])
    return found


def test_short_wait_in_a_long_job_gets_no_advice(page: Page) -> None:
    assert advice(page, {"map": 33}, fetch_s=0.18) == []


def test_combiner_is_recommended_only_to_a_job_without_one(page: Page) -> None:
    (without,), (with_one,) = advice(page, {"map": 33}, 20), advice(page, {"map": 32, "combine": 1}, 20)
    assert "combiner" in without and "combiner" not in with_one
