"""A self-contained HTML report: a job's web UI page with all its data embedded.

    REST responses by path ─┐
    files in static/       ─┴► one file that makes no requests

The page looks up each response by the path it would have requested. The Content Security Policy allows only the page's
own scripts.
"""

import base64
import hashlib
import html
import json
from collections.abc import Callable
from typing import Any
from urllib.parse import quote

from jobrunner.cluster.web.static_files import join_files

TASKS_MAX = 65_536  # The timeline is omitted for larger jobs.
LOGS_MAX = 20  # Maximum number of attempts whose logs are included.
_LOG_BYTES = 65_536  # Size of the tail included from each log.
_SIMILAR_MAX = 3  # Maximum number of those attempts with the same error message.

Get = Callable[[str], bytes]  # Returns the body of GET /api/v1/PATH. Raises errors from errors.py.


def collect(get: Get, job: str) -> dict[str, Any]:
    """Fetch everything that a job's page shows, and return the responses by path."""
    responses: dict[str, Any] = {}

    def fetch(path: str) -> Any:
        responses[path] = json.loads(get(path))
        return responses[path]

    path = f"jobs/{job}"
    status = fetch(path)
    fetch(f"{path}/history")
    fetch(f"{path}/parts")
    fetch(f"jobs?name={quote(status['name'], safe='')}&limit=20")
    after = fetch("cluster").get("next")
    while after is not None:
        after = fetch(f"cluster?after={after}").get("next")
    stages = [stage for stage in status["stages"] if stage["attempts"]["started"]]
    if sum(stage["tasks"] for stage in status["stages"]) <= TASKS_MAX:
        for stage in stages:
            start = 0
            rows = 1
            while rows and start < stage["tasks"]:
                page = fetch(f"{path}/stages/{stage['name']}/columns?from={start}")
                rows = len(base64.b64decode(page["columns"]["state"]))
                start += rows
    failed = fetch(f"{path}/attempts?failed=true")["attempts"]
    for attempt in _sample_failures(failed, (status["error"] or {}).get("attempt")):
        _, stage, task, number = attempt.split("/")
        fetch(f"{path}/attempts?task={stage}/{task}")
        for stream in ("stdout", "stderr"):
            log = f"{path}/attempts/{stage}/{task}/{number}/log?stream={stream}"
            responses[log] = get(f"{log}&offset=-{_LOG_BYTES}").decode(errors="replace")
    return responses


def _sample_failures(failed: list[dict[str, Any]], first: str | None) -> list[str]:
    """Return up to LOGS_MAX attempts: `first`, and a sample for each distinct error."""
    alike: dict[str, list[str]] = {}
    for attempt in failed:
        alike.setdefault(attempt["message"], []).append(attempt["attempt"])
    chosen = [attempt for group in alike.values() for attempt in group[:_SIMILAR_MAX] if attempt != first]
    others = chosen[: LOGS_MAX - 1]
    if first:
        return [first, *others]
    return others


def make_page(responses: dict[str, Any], job: str, made_at: str) -> str:
    """Return the HTML. `made_at` is when the responses were fetched, in RFC 3339 format."""
    files = join_files()
    script = files["page.js"]
    plot = files["plot.js"]
    style = files["page.css"]
    hashes = f"{_hash(script)} {_hash(plot)}"
    policy = f"default-src 'none'; script-src {hashes}; style-src {_hash(style)}; img-src data:; base-uri 'none'"
    data = json.dumps(responses, separators=(",", ":"))
    data = data.replace("<", "\\u003c")  # Data must not close the script element.
    name = html.escape(responses[f"jobs/{job}"]["name"])
    return f"""<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="{policy}">
<meta name="viewport" content="width=device-width">
<title>{name} · jobrunner</title>
<style>{style}</style>
<script type="application/json" id="recorded" data-job="{html.escape(job)}" data-made="{made_at}">{data}</script>
<script>{plot}</script>
<script type="module">{script}</script>
<body></body>
</html>
"""


def _hash(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"
