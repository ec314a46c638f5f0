"""An output on each kind of storage behind one interface, so that a test of the commit protocol covers them all."""

import errno
import os
import shutil
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jobrunner import open_output
from jobrunner.commit.committer import OutputCommitter, OutputRequest
from jobrunner.commit.directory.committer import DirectoryCommitter
from jobrunner.commit.directory.hdfs_disk import RenameDisk
from jobrunner.commit.directory.maintenance import DirectoryLocation
from jobrunner.commit.manifest import Manifest, decode_manifest
from jobrunner.commit.object_store.maintenance import StoreLocation
from jobrunner.commit.recovery import OutputLocation
from jobrunner.commit.registry import committer_at, committer_for, committer_named
from jobrunner.support.errors import SpecError
from jobrunner.support.spec.plan_values import FileMode
from tests.support.commits.actors import SteppedDisk
from tests.support.commits.commit_fixtures import beside, make_plan, no_sleep, open_location
from tests.support.stores import jobs
from tests.support.stores.fakes import FakeStore, WeakAborts
from tests.support.stores.trees import FakeTree, FalseSuccess, LostRenameResponses

Hook = Callable[[], None]


def do_nothing() -> None:
    pass


class Workers:
    """A job's committer that runs every step on a new instance, as different workers would."""

    def __init__(self, make: Callable[[], OutputCommitter]) -> None:
        self._make = make

    def __getattr__(self, name: str) -> Any:
        return getattr(self._make(), name)


class Output(ABC):
    """The place where successive jobs write their output."""

    commit: str  # The committer's name.
    can_replace = True

    @abstractmethod
    def job(self, number: int = 1, mode: FileMode = "error", key: str = "") -> Workers: ...

    @abstractmethod
    def manifest(self) -> Manifest | None: ...

    @abstractmethod
    def lines(self) -> list[str] | None:
        """Return what a reader sees, or None if there is no output. The files must agree with the manifest."""

    @abstractmethod
    def location(self) -> OutputLocation: ...

    @abstractmethod
    def leftovers(self) -> list[Any]:
        """Return everything on the storage that is not part of the output."""


class RegisteredOutput(Output):
    """An output that is known only by its URL, and is validated, written and read as a real job's is."""

    def __init__(self, commit: str, url: str) -> None:
        self.commit = commit
        self.url = url
        self.can_replace = committer_named(commit).validate(OutputRequest(url, "error")).can_swap

    def job(self, number: int = 1, mode: FileMode = "error", key: str = "") -> Workers:
        target = committer_named(self.commit).validate(OutputRequest(self.url, mode))
        assert target.commit == self.commit
        flags = {name: getattr(target, name) for name in ("can_create", "can_swap", "can_withdraw")}
        plan = make_plan(number, target.url, mode, target.commit, key=key, **flags)
        return Workers(lambda: committer_for(plan))

    def manifest(self) -> Manifest:
        return open_output(self.url)._manifest

    def lines(self) -> list[str] | None:
        report = committer_at(self.url).verify(self.url)
        try:
            lines = list(open_output(self.url).lines())
        except SpecError:
            assert not report.ok
            return None
        assert (report.problems, report.records) == ([], len(lines))
        return lines

    def location(self) -> OutputLocation:
        return open_location(self.url)

    def leftovers(self) -> list[Any]:
        return self.location().leftovers()


class FaultyOutput(Output):
    """An output whose storage calls `before` ahead of each request, and `after` once one has taken effect."""

    can_fence = True  # A retraction stops a publisher that is about to send its last request.
    is_atomic = True  # The files appear and disappear together with _SUCCESS.
    creates_parents = False  # A late write recreates the staging directory.
    transient_errors: tuple[int, ...] = ()  # After these, a publisher retries.
    final_errors: tuple[int, ...] = ()  # After these, it may give up.

    def __init__(self) -> None:
        self.before: Hook = do_nothing
        self.after: Hook = do_nothing

    @abstractmethod
    def files(self) -> dict[str, bytes]:
        """Return the files below the output by relative path, without calling a hook."""

    @abstractmethod
    def lose_staged_files(self) -> None:
        """Delete the data that the attempts have written."""

    @abstractmethod
    def clear(self) -> None:
        """Delete everything on the storage."""

    def visible(self) -> list[str]:
        """Return the files that a reader who ignores the manifest would take for results."""
        return sorted(name for name in self.files() if not name.startswith("_"))

    def manifest(self) -> Manifest | None:
        data = self.files().get("_SUCCESS")
        if data is None:
            return None
        return decode_manifest(data, where="_SUCCESS")

    def lines(self) -> list[str] | None:
        files = self.files()
        manifest = self.manifest()
        if self.is_atomic:
            assert set(files) == self.listed()
        if manifest is None:
            return None
        for part in manifest.files:
            assert len(files[part.path or part.name]) == part.bytes
        text = b"".join(files[part.path or part.name] for part in manifest.parts).decode()
        assert all(line.startswith(manifest.job) for line in text.splitlines())
        return text.splitlines()

    def listed(self) -> set[str]:
        """Return the files that make up the output."""
        manifest = self.manifest()
        if manifest is None:
            return set()
        return {"_SUCCESS", *(part.path or part.name for part in manifest.files)}


class _HookedDisk(SteppedDisk):
    def __init__(self, output: FaultyOutput) -> None:
        super().__init__(lambda call: output.before())
        self._output = output

    def rename(self, source: str, target: str) -> None:
        super().rename(source, target)
        self._output.after()


class LocalOutput(FaultyOutput):
    """A directory on a real file system. Only renames call `after`."""

    commit = "directory"
    # NFS answers a rename that it was sent twice with one of the first two errors.
    final_errors = (errno.ENOENT, errno.EEXIST, errno.ETIMEDOUT, errno.EIO)

    def __init__(self, parent: Path) -> None:
        super().__init__()
        self.path = parent / "out"

    def job(self, number: int = 1, mode: FileMode = "error", key: str = "") -> Workers:
        plan = make_plan(number, str(self.path), mode, key=key)
        return Workers(lambda: DirectoryCommitter(plan, disk=_HookedDisk(self), sleep=no_sleep))

    def files(self) -> dict[str, bytes]:
        paths = (path for path in self.path.rglob("*") if path.is_file())
        return {os.path.relpath(path, self.path): path.read_bytes() for path in paths}

    def location(self) -> OutputLocation:
        return open_location(str(self.path))

    def leftovers(self) -> list[Any]:
        return beside(self.path)

    def lose_staged_files(self) -> None:
        for path in self.path.parent.rglob("_part-*"):
            path.unlink()

    def clear(self) -> None:
        shutil.rmtree(self.path.parent)
        self.path.parent.mkdir()


class TreeOutput(FaultyOutput):
    """A directory on a fake HDFS."""

    commit = "rename"
    creates_parents = True
    _PATH = "/results/out"

    def __init__(self, tree: FakeTree) -> None:
        super().__init__()
        self.can_replace = not tree.moves_inside
        self._tree = tree
        self._disk = RenameDisk(tree, can_replace=not tree.moves_inside)
        tree.gate = self._gate
        self.clear()

    def _gate(self, request: str, path: str) -> None:
        # These trees need many reads to check each rename, and the other trees already have faults between reads.
        if isinstance(self._tree, FalseSuccess | LostRenameResponses) and request in ("info", "list", "read"):
            return
        self.before()

    def job(self, number: int = 1, mode: FileMode = "error", key: str = "") -> Workers:
        plan = make_plan(number, f"hdfs://host{self._PATH}", mode, "rename", key=key)
        return Workers(lambda: DirectoryCommitter(plan, disk=self._disk, path=self._PATH, sleep=no_sleep))

    def files(self) -> dict[str, bytes]:
        prefix = f"{self._PATH}/"
        entries = self._tree.entries.items()
        return {path.removeprefix(prefix): data for path, data in entries if path.startswith(prefix) and data}

    def lines(self) -> list[str] | None:
        lines = super().lines()
        # A misplaced rename would leave a directory without files.
        if self._PATH in self._tree.entries:
            assert lines is not None
            assert set(self._tree.names(self._PATH)) == {name.partition("/")[0] for name in self.listed()}
        return lines

    def location(self) -> OutputLocation:
        return DirectoryLocation(self._PATH, self._disk)

    def leftovers(self) -> list[Any]:
        entries = self._tree.entries
        return [path for path in entries if path not in ("", "/results") and not path.startswith(self._PATH)]

    def lose_staged_files(self) -> None:
        self._tree.entries = {path: data for path, data in self._tree.entries.items() if "/_part-" not in path}

    def clear(self) -> None:
        self._tree.entries = {"": None, "/results": None}


class BucketOutput(FaultyOutput):
    """A prefix on a fake object store. `commit` may be "manifest" even if the store can release files."""

    is_atomic = False
    transient_errors = (errno.EAGAIN,)
    final_errors = (errno.EACCES,)

    def __init__(self, store: FakeStore, commit: str) -> None:
        super().__init__()
        self.commit = commit
        self.can_fence = store.can_withdraw and not isinstance(store, WeakAborts)
        self._store = store
        self._unrecorded: set[str] = set()
        store.gate = lambda request, path: self._call(self.before, is_unrecorded=self._is_record(request, path))
        store.after = lambda request, path: self._call(self.after, is_unrecorded=request == "reserve")

    def _is_record(self, request: str, path: str) -> bool:
        return request == "put" and "/attempts/success/" in path

    def _call(self, hook: Hook, *, is_unrecorded: bool) -> None:
        """Call a hook. If it fails between the start of an upload and its record, only gc can find that upload."""
        try:
            hook()
        except BaseException:
            if is_unrecorded:
                self._unrecorded.update(list(self._store.pending)[-1:])
            raise

    def job(self, number: int = 1, mode: FileMode = "error", key: str = "") -> Workers:
        return Workers(lambda: jobs.make_commit(self._store, number, mode=mode, commit=self.commit, key=key))

    def files(self) -> dict[str, bytes]:
        # A publisher's other threads may be running.
        objects = dict(self._store.objects)
        return {path.removeprefix(f"{jobs.OUTPUT}/"): data for path, (data, _, _) in objects.items()}

    def location(self) -> OutputLocation:
        return StoreLocation(f"s3://{jobs.OUTPUT}", jobs.OUTPUT, self._store)

    def leftovers(self) -> list[Any]:
        leftovers = sorted(self.files().keys() - self.listed())
        if not isinstance(self._store, WeakAborts):
            leftovers += self._store.pending.keys() - self._unrecorded
        return leftovers

    def lose_staged_files(self) -> None:
        self._store.pending.clear()
        for path in [path for path in self._store.objects if "/data/" in path]:
            del self._store.objects[path]

    def clear(self) -> None:
        self._store.objects.clear()
        self._store.pending.clear()
