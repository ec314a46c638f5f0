"""Utilities for testing jobs.

`run_inline` runs a job in the test process, in milliseconds:

    assert run_inline(job, ["a b", "b"]) == [("a", 1), ("b", 2)]

`LocalCluster` starts a real cluster on this machine and supports fault injection:

    with LocalCluster(masters=3, workers=2) as cluster:
        handle = cluster.client.submit(job, input="books/", output=tmp_path / "counts")
        cluster.kill_leader()
        handle.wait()
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from jobrunner.testing.inline import run_inline
    from jobrunner.testing.local import LocalCluster

__all__ = ["LocalCluster", "run_inline"]


def __getattr__(name: str) -> Any:
    """Import lazily, so that tests using only `run_inline` do not load the cluster code."""
    if name == "LocalCluster":
        from jobrunner.testing.local import LocalCluster

        return LocalCluster
    if name == "run_inline":
        from jobrunner.testing.inline import run_inline

        return run_inline
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
