"""Utilities for testing jobs.

`run_inline` runs a job in the test process, in milliseconds:

    assert run_inline(job, ["a b", "b"]) == [("a", 1), ("b", 2)]

`LocalCluster` starts a real cluster on this machine and supports fault injection:

    with LocalCluster(masters=3, workers=2) as cluster:
        handle = cluster.client.submit(job, input="books/", output=tmp_path / "counts")
        cluster.wait_for_tasks(handle, 2)
        cluster.kill_leader()
        handle.wait()

`check_input_format`, `check_output_format` and `check_row_format` test a custom format, and `check_table_commits`
tests the transactions of a table format.

May use: every package but `cli` and `compat`.
Start reading at `inline.py`.
"""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from jobrunner.testing.commit_contract import check_table_commits
    from jobrunner.testing.format_contract import check_input_format, check_output_format, check_row_format
    from jobrunner.testing.inline import run_inline
    from jobrunner.testing.local import LocalCluster

__all__ = [
    "LocalCluster",
    "check_input_format",
    "check_output_format",
    "check_row_format",
    "check_table_commits",
    "run_inline",
]

_MODULE_OF = {
    "LocalCluster": "local",
    "check_input_format": "format_contract",
    "check_output_format": "format_contract",
    "check_row_format": "format_contract",
    "check_table_commits": "commit_contract",
    "run_inline": "inline",
}


def __getattr__(name: str) -> Any:
    """Import lazily, so that tests using only `run_inline` do not load the cluster code."""
    if name not in _MODULE_OF:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_MODULE_OF[name]}"), name)
