"""What all tests rely on, and what a failed one says: its daemons' logs, and at the very end once more its reason."""

import os
import signal
from collections.abc import Iterator
from typing import Any

import pytest

_SHARING = [("integration", name) for name in ("browser", "ray", "web")]  # Their tests share one cluster.
_REASON_LINES, _REASON_CHARS = 15, 2_000  # Of one failure, where all are listed.


def pytest_configure() -> None:
    """What every process that a test starts would inherit.

    Jobs that a shell runs in the background ignore SIGINT. Where Python is told to keep no compiled modules, as in many
    containers, each of thousands of daemons would compile all of ours anew: half a second of processor time.
    """
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """With `-n`: the tests of a file stay in one process, for what they share, and so do those of some directories."""
    for item in items:
        group = item.path.parent if item.path.parent.parts[-2:] in _SHARING else item.path
        item.add_marker(pytest.mark.xdist_group(str(group)))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Any:
    """The daemons' logs, of a test that failed on a cluster which outlives it."""
    report = yield
    if report.failed:
        fixtures = getattr(item, "funcargs", {}).values()
        for logs in dict.fromkeys(logs for value in fixtures if callable(logs := _logs_of(value))):
            try:
                report.sections.append(("logs of the daemons", logs()))
            except OSError as error:  # Deleted meanwhile.
                report.sections.append(("logs of the daemons", str(error)))
    return report


def _logs_of(value: object) -> Any:
    """`logs` of a cluster, or of what has one as its `cluster`."""
    return getattr(value, "logs", None) or getattr(getattr(value, "cluster", None), "logs", None)


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """Why each failed, in few lines: whoever sees only the end of a long output sees this."""
    failed = [each for kind in ("failed", "error") for each in terminalreporter.stats.get(kind, [])]
    if failed:
        terminalreporter.section("reasons")
    for report in failed:
        terminalreporter.write_line(
            f"{report.nodeid} ({getattr(report, 'when', 'import')}, {getattr(report, 'duration', 0):.0f} s)"
        )
        for line in _reason(report.longrepr):
            terminalreporter.write_line(f"    {line}")


def _reason(longrepr: Any) -> Iterator[str]:
    crash = getattr(longrepr, "reprcrash", None)
    if crash is None:
        yield from str(longrepr)[-_REASON_CHARS:].splitlines()[-_REASON_LINES:]
        return
    yield from crash.message[:_REASON_CHARS].splitlines()[:_REASON_LINES]
    places = [getattr(entry, "reprfileloc", None) for entry in longrepr.reprtraceback.reprentries]
    yield "at " + " > ".join(f"{place.path}:{place.lineno}" for place in places if place is not None)
