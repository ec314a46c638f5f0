"""The single-file report embeds every response that the page needs, and escapes user content."""

import base64
import json
import re
from typing import Any

from jobrunner.cluster.web.report import collect, make_page

JOB = "j-01ma8ykhrg52ta5m2pf8zvq5ss"
EVIL = "</script><script>alert(1)</script>"


def attempt(number: int, message: str) -> dict[str, Any]:
    return {"attempt": f"{JOB}/map/{number}/0", "message": message}


class Cluster:
    """A fake master whose job failed on its last attempt."""

    def __init__(self, tasks: int = 2) -> None:
        self.asked: list[str] = []
        self.job = {
            "name": EVIL,
            "stages": [{"name": "map", "tasks": tasks, "attempts": {"started": tasks}}],
            "error": {"attempt": f"{JOB}/map/9/0"},
        }

    def get(self, path: str) -> bytes:
        self.asked.append(path)
        if "/log?" in path:
            return EVIL.encode()
        if "columns" in path:
            return json.dumps({"columns": {"state": base64.b64encode(b"\2").decode()}}).encode()
        if path.endswith("failed=true"):
            return json.dumps({"attempts": [attempt(number, "same") for number in range(10)]}).encode()
        return json.dumps(self.job if path == f"jobs/{JOB}" else {}).encode()


def test_report_fetches_all_tasks_and_samples_failure_logs() -> None:
    """The attempt that failed the job matters most; thousands of others may have the same error."""
    cluster = Cluster()
    answers = collect(cluster.get, JOB)
    assert [path for path in answers if "columns" in path] == [
        f"jobs/{JOB}/stages/map/columns?from=0",
        f"jobs/{JOB}/stages/map/columns?from=1",
    ]
    assert [path.split("/")[4] for path in answers if path.endswith("stream=stderr")] == ["9", "0", "1", "2"]
    assert answers[f"jobs/{JOB}/attempts/map/9/0/log?stream=stderr"] == EVIL


def test_timeline_is_omitted_for_huge_job() -> None:
    assert not any("columns" in path for path in collect(Cluster(tasks=1_000_000).get, JOB))


def test_user_content_is_escaped() -> None:
    """Job names and logs are untrusted, but readers trust the report."""
    page = make_page(collect(Cluster().get, JOB), JOB, "2026-12-20T22:00:00.000Z")
    assert "<script>alert" not in page
    scripts = re.findall(r"<script[^>]*>", page)
    assert [re.sub(r" (id|data-\w+)=\"[^\"]*\"", "", tag) for tag in scripts] == [
        '<script type="application/json">',
        "<script>",
        '<script type="module">',
    ]
    recorded = re.search(r'id="recorded"[^>]*>(.*)</script>', page)
    assert recorded
    assert json.loads(recorded[1])[f"jobs/{JOB}"]["name"] == EVIL
