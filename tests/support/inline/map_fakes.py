"""Running a map function over a file without a worker."""

import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from jobrunner.data.formats.bad_records import BadRecords
from jobrunner.data.formats.textual.text import Text
from jobrunner.engine.functions.user_function import prepare_function
from jobrunner.engine.planner.plan import TaskSplit
from jobrunner.engine.runtime.inputs import SplitInput
from jobrunner.engine.runtime.map_task import MapRunner
from jobrunner.support.spec.notes import AttemptNotes
from jobrunner.support.spec.plan_values import FileRange, InputFile, InputPlan
from jobrunner.support.spec.scan_hints import ScanHints


def mapped(path: Path, function: Any, task: Any = None) -> MapRunner:
    """Return a runner that applies the function to a split of two byte ranges of one file."""
    size = path.stat().st_size
    file = InputFile(url=path.as_uri(), bytes=size, mtime_ns=path.stat().st_mtime_ns, etag="")
    words = InputPlan(Text(), errors="replace", line_bytes_max=1 << 20)
    plan: Any = SimpleNamespace(sources=[words])
    task = task or SimpleNamespace(
        summary_rows=0,
        scan_hints=ScanHints(),
        clock=time.monotonic,
        progress=lambda: None,
        split=None,
        counter_values=dict,
        notes=AttemptNotes,
    )
    ranges = [FileRange(0, 0, size // 2), FileRange(0, size // 2, size - size // 2)]
    split = TaskSplit(number=0, files=[file], ranges=ranges, file_numbers=[0])
    return MapRunner(SplitInput(plan, split, task, BadRecords(words)), prepare_function(function, "map"), task)
