"""A pytest plugin that lists the test files and tests with the most CPU time, including that of all their processes.

    python -m pytest -p tests.support.cpu_time -n 4 tests/faults

A shared fixture counts for the tests during which it uses the CPU. The plugin reads a Linux performance counter,
because `getrusage` leaves out running daemons and the children of killed ones.
"""

import ctypes
import os
import platform
import struct
from collections import Counter
from collections.abc import Generator

import pytest

_PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}
_TYPE_SOFTWARE = 1
_TASK_CLOCK = 1
_INHERIT = 1 << 1
_CLOSE_ON_EXEC = 1 << 3
_ATTRIBUTES_BYTES = 64
_LISTED_S_MIN = 2.0


def _open_counter() -> int:
    """Return a descriptor that counts the CPU nanoseconds of this process and all its future descendants."""
    if platform.system() != "Linux" or platform.machine() not in _PERF_EVENT_OPEN:
        raise pytest.UsageError("counting CPU time needs Linux on x86-64 or ARM64")
    attributes = struct.pack("IIQ24xQ16x", _TYPE_SOFTWARE, _ATTRIBUTES_BYTES, _TASK_CLOCK, _INHERIT)
    libc = ctypes.CDLL(None, use_errno=True)
    descriptor = libc.syscall(_PERF_EVENT_OPEN[platform.machine()], attributes, 0, -1, -1, _CLOSE_ON_EXEC)
    if descriptor < 0:
        reason = os.strerror(ctypes.get_errno())
        raise pytest.UsageError(f"cannot count CPU time ({reason}): try sysctl kernel.perf_event_paranoid=1")
    return descriptor


class CpuTime:
    def __init__(self) -> None:
        self._counter = _open_counter()
        self._reported_ns = 0
        self._files: Counter[str] = Counter()
        self._tests: Counter[str] = Counter()

    def _seconds_since_last_call(self) -> float:
        (total_ns,) = struct.unpack("Q", os.read(self._counter, 8))
        elapsed_ns = total_ns - self._reported_ns
        self._reported_ns = total_ns
        return elapsed_ns / 1e9

    def pytest_collection_finish(self) -> None:
        self._seconds_since_last_call()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        # With -n, the report carries it to the main process.
        report.cpu_s = self._seconds_since_last_call()
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        file, _, _ = report.nodeid.partition("::")
        function, _, _ = report.location[2].partition("[")
        # The report of a crashed process has none.
        seconds = getattr(report, "cpu_s", 0.0)
        self._files[file] += seconds
        self._tests[f"{file}::{function}"] += seconds

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        for title, times in (("test", self._tests), ("file", self._files)):
            terminalreporter.section(f"CPU seconds by {title}, {times.total():.0f} in total")
            for name, seconds in times.most_common():
                if seconds >= _LISTED_S_MIN:
                    terminalreporter.write_line(f"{seconds:7.1f}  {name}")


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(CpuTime())
