"""Fault injection for commits to object stores."""

import json
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from jobrunner.data.storage.capabilities import open_store
from jobrunner.data.storage.object_store import ObjectStore
from jobrunner.protocol.client import JobState
from jobrunner.protocol.status import JobStatus
from tests.support.clusters.crash_cluster import SETTINGS, SHORT_LEASES
from tests.support.clusters.testbed import Testbed

# Failpoints at every commit step and leader decision. A job combines several, but at most three per task, which is its
# failure limit.
KILLED = [
    ["commit.setup.before", "commit.attempt.mkdir", "commit.record.temp", "commit.record.after", "commit.move.one",
     "commit.cleanup.trash"],
    ["commit.setup.after", "commit.attempt.written", "commit.move.all", "commit.success.temp", "commit.success.after",
     "commit.cleanup.after", "master.seal.applied"],
    ["master.commit.applied", "commit.attempt.synced", "commit.publish.before", "commit.publish.after",
     "commit.publish.reported"],
    ["commit.replace.moved"],
]  # fmt: skip


class StoreTestbed(Testbed):
    """Jobs whose input and output are on an object store. An output is a path in `store`."""

    store: ObjectStore
    scheme: str
    replaces = False  # Whether the store supports replacing an output, if the scheme does not imply it.

    def new_output(self) -> str:
        return f"test/case-{next(self.cases)}/out"

    def urls(self, output: str) -> tuple[str, str]:
        return f"{self.scheme}://test/words", f"{self.scheme}://{output}"

    def check_output(self, status: JobStatus) -> None:
        assert status.state == JobState.COMMITTED, status
        assert status.warnings
        path = status.output.partition("://")[2]
        assert counts_of(self.store, path, status.id) == self.text.counts
        listed = [f"{path}/{relative_path(part)}" for part in read_manifest(self.store, path)["parts"]]
        assert self.store.list_files(path) == sorted([f"{path}/_SUCCESS", *listed]) and self.store.uploads(path) == []


def counts_of(store: ObjectStore, path: str, job: str = "") -> dict[str, int]:
    """Return the counts in the parts that the manifest lists. Raises FileNotFoundError if there is no manifest."""
    manifest = read_manifest(store, path)
    assert not job or manifest["job"] == job
    return count_parts(store, path, manifest)


def read_manifest(store: ObjectStore, path: str) -> dict[str, Any]:
    return json.loads(store.read(f"{path}/_SUCCESS")[0])  # type: ignore[no-any-return]


def relative_path(part: dict[str, Any]) -> str:
    """Return a part's path relative to the output."""
    return part.get("path") or part["name"]  # type: ignore[no-any-return]


def count_parts(store: ObjectStore, path: str, manifest: dict[str, Any]) -> dict[str, int]:
    """Return the counts in all parts, which must exist and match the manifest."""
    counts: Counter[str] = Counter()
    for part in manifest["parts"]:
        data = store.read(f"{path}/{relative_path(part)}")[0]
        assert len(data) == part["bytes"], f"{part['name']} does not match the manifest"
        for line in data.decode().splitlines():
            word, count = line.split("\t")
            assert word not in counts
            counts[word] = int(count)
    return dict(counts)


class Poller:
    """A reader that polls one output continuously. It must see nothing, and then permanently all of `right`.

    With `replaces`, it must see one job's output, possibly nothing, and then permanently the next job's. An output that
    is replaced while being read may appear incomplete, but only after its manifest has been removed.
    """

    def __init__(self, store: ObjectStore, path: str, right: dict[str, int], *, replaces: bool = False) -> None:
        self.looks = 0
        self.wrong: list[object] = []
        self.jobs: list[str] = []  # The distinct jobs whose outputs were seen, in order.
        self._replaces = replaces
        self._store, self._path, self._right = store, path, right
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def _run(self) -> None:
        while not self._stop.wait(0.05):
            self.looks += 1
            try:
                manifest = read_manifest(self._store, self._path)
            except FileNotFoundError as error:
                if self.jobs and not self._replaces:
                    self.wrong.append(error)
                continue
            if manifest["job"] not in self.jobs[-1:]:
                self.jobs.append(manifest["job"])
            self._look_at(manifest)

    def _look_at(self, manifest: dict[str, Any]) -> None:
        try:
            counts = count_parts(self._store, self._path, manifest)
        except (FileNotFoundError, AssertionError) as error:
            if not self._replaces or self._is_there(manifest):
                self.wrong.append(error)
        else:
            if counts != self._right:
                self.wrong.append(counts)

    def _is_there(self, manifest: dict[str, Any]) -> bool:
        try:
            return read_manifest(self._store, self._path) == manifest
        except FileNotFoundError:
            return False

    def __enter__(self) -> "Poller":
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._stop.set()
        self._thread.join()
        if error == (None, None, None):
            assert self.looks and not self.wrong, self.wrong[:3]
            assert len(self.jobs) <= 1 + self._replaces, self.jobs


@contextmanager
def testbed_on(env: dict[str, str], root: Path, scheme: str) -> Iterator[StoreTestbed]:
    """Run a cluster whose daemons, like this process, locate the store's server through `env`."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in env.items():
            patch.setenv(name, value)
        with StoreTestbed.running(root, SETTINGS | SHORT_LEASES, workers=3, slots=1) as testbed:
            testbed.store = open_store(f"{scheme}://test/words")[0]
            testbed.scheme = scheme
            for file in testbed.text.directory.iterdir():
                testbed.store.put(f"test/words/{file.name}", file.read_bytes())
            yield testbed
