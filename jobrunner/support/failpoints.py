"""Failpoints: named code locations where a test can kill, pause or fail a process.

`JOBRUNNER_FAILPOINTS=name=kill|pause|error[:n],...` triggers the action the n-th time a process reaches the failpoint
(default: the first). All names are declared here, so `jobrunner --failpoints` can list them and unknown names are
rejected.

`JOBRUNNER_FAILPOINTS_DIR=DIR` arms failpoints in running processes. Write an action to the file DIR/name. The first
process to reach that failpoint renames the file to `name.PID` and triggers the action once. A file DIR/name@PID applies
only to that process.
"""

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import msgspec

from jobrunner.support.errors import SpecError, StorageFailed

NAMES: dict[str, str] = {
    "client.submit.before": "client: everything checked, nothing sent",
    "client.submit.after": "client: the job is accepted, the id is not yet printed",
    "master.submit.applied": "master: SubmitJob is applied",
    "master.assign.applied": "master: an assignment is applied, not yet sent",
    "master.seal.applied": "master: a winner is chosen, the worker is not yet notified",
    "master.commit.applied": "master: CommitJob is applied, nothing is published",
    "master.committed.applied": "master: JobCommitted is applied, clean-up is due",
    "master.cleaned.applied": "master: clean-up is recorded and the path released",
    "master.notice.taken": "master: a notification is delivered, but not yet recorded in the log",
    "master.state.altered": "master: about to hash its state; `error` alters that state, as failing memory would",
    "commit.setup.before": "worker: set-up task, before the staging directory is created",
    "commit.setup.after": "worker: set-up done, not yet reported",
    "commit.attempt.mkdir": "worker: the attempt's directory exists, no file yet",
    "commit.attempt.written": "worker: files written, not yet synced",
    "commit.attempt.synced": "worker: files durable, not yet reported for sealing",
    "commit.sealed": "worker: notified that its attempt won",
    "commit.record.temp": "worker: COMMIT.json written as a temporary file",
    "commit.record.after": "worker: COMMIT.json renamed into place",
    "commit.move.one": "worker: one winner's file moved into final/",
    "commit.move.all": "worker: all winners in final/",
    "commit.success.temp": "worker: _SUCCESS written as a temporary file",
    "commit.success.after": "worker: _SUCCESS renamed into place in final/",
    "commit.replace.moved": "worker: the old output is moved aside",
    "commit.publish.before": "worker: about to rename final/ to the output",
    "commit.publish.after": "worker: the output is renamed into place, its parent is not yet synced",
    "commit.publish.reported": "worker: published and synced, not yet reported",
    "commit.cleanup.trash": "worker: the staging directory is renamed to trash",
    "commit.cleanup.after": "worker: trash deleted, not yet reported",
    "commit.retract.trash": "worker: retracting, the staging directory is renamed to trash",
    "commit.retract.after": "worker: retraction decided, not yet reported",
    # The gate is a file that exists while a job may start a transaction. Fencing makes a started transaction fail.
    # A mark records a job's commit or abort in the table. The sentinel is a file that identifies the job's storage.
    "table.attempt.written": "slot: a table's data files are durable, not yet reported",
    "table.publish.loaded": "worker: the table is loaded and lacks the job's mark",
    "table.schema.prepared": "worker: a Delta table has the new columns, but not yet the rows",
    "table.publish.recorded": "worker: COMMIT.json is written, the gate is not yet checked",
    "table.publish.before": "worker: about to commit to the table",
    "table.publish.after": "worker: committed to the table, the manifest is not yet written",
    "table.abort.closed": "worker: the gate is closed, the table is not yet fenced",
    "table.abort.before": "worker: about to commit the abort mark to the table",
    "table.cleanup.settled": "worker: the job's outcome is final, no file is deleted yet",
    "table.cleanup.deleted": "worker: unused data files are deleted, the sentinel is not",
    "database.attempt.inserted": "slot: a chunk is added to PostgreSQL's staging table, its transaction is open",
    "database.attempt.written": "slot: a part is staged, not yet reported",
    "database.publish.locked": "worker: the transaction holds the job's row, the table is unchanged",
    "database.publish.inserting": "worker: one block of rows is sent",
    "database.merge.decided": "worker: a temporary table has the best new row of each key, the table is unchanged",
    "database.publish.before": "worker: all rows are inserted, about to commit",
    "database.publish.after": "worker: committed to the database, not yet reported",
    "database.cleanup.settled": "worker: the job's outcome is final, its staging is not yet deleted",
    "map.start": "slot: a map attempt starts",
    "map.block.temp": "slot: block file written under its temporary name",
    "map.block.after": "slot: block file renamed into place, not yet reported",
    "map.reported": "worker: notified that its map output was accepted",
    "reduce.start": "slot: a reduce attempt starts",
    "reduce.fetched": "slot: all input is fetched, no user code has run",
    "worker.registered": "worker: registered with the masters",
    "worker.assigned": "worker: a start instruction arrived",
}


class _Failpoint(msgspec.Struct):
    action: str
    nth: int  # The action is triggered when `hits` reaches this number.
    hits: int = 0


def parse(text: str) -> dict[str, _Failpoint]:
    """Parse `name=action[:n],...`. Raises SpecError naming the invalid part."""
    armed: dict[str, _Failpoint] = {}
    for part in filter(None, (entry.strip() for entry in text.split(","))):
        name, _, rest = part.partition("=")
        action, colon, count = rest.partition(":")
        if name not in NAMES:
            raise SpecError(f"JOBRUNNER_FAILPOINTS: no failpoint {name!r} (`jobrunner --failpoints` lists them)")
        nth = 1
        if colon:
            nth = int(count) if count.isascii() and count.isdigit() else 0
        if action not in ("kill", "pause", "error") or nth < 1:
            raise SpecError(f"JOBRUNNER_FAILPOINTS: {part!r} is not name=kill|pause|error[:n], with n at least 1")
        armed[name] = _Failpoint(action, nth)
    return armed


_armed: dict[str, _Failpoint] | None = None
_directory = ""
_callbacks: dict[str, Callable[[], object]] = {}


@contextmanager
def intercepted(name: str, callback: Callable[[], object]) -> Iterator[None]:
    """Call `callback` when this process next reaches a failpoint, which it must do within the block."""
    _callbacks[name] = callback
    try:
        yield
        assert name not in _callbacks, f"{name} was not reached"
    finally:
        _callbacks.pop(name, None)


def arm(text: str) -> None:
    """Arm failpoints in this process, overriding the environment. "" disarms all."""
    global _armed, _directory
    _armed = parse(text)
    _directory = ""


def failpoint(name: str) -> None:
    """Trigger the failpoint `name` if it is armed. The `error` action raises StorageFailed."""
    global _armed, _directory
    if _armed is None:
        _armed = parse(os.environ.get("JOBRUNNER_FAILPOINTS", ""))
        _directory = os.environ.get("JOBRUNNER_FAILPOINTS_DIR", "")
    assert name in NAMES, name
    if callback := _callbacks.pop(name, None):
        callback()
    if _directory and (action := _claim_action(name)):
        _trigger(name, action)
    if not _armed or name not in _armed:
        return
    point = _armed[name]
    point.hits += 1
    if point.hits == point.nth:
        _trigger(name, point.action)


def _claim_action(name: str) -> str:
    """Atomically claim the action in the failpoint's file and return it, or "". Raises SpecError."""
    path = os.path.join(_directory, name)
    pid = os.getpid()
    claimed_path = f"{path}.{pid}"
    for action_file in (f"{path}@{pid}", path):
        try:
            os.rename(action_file, claimed_path)
        except FileNotFoundError:
            continue
        with open(claimed_path, encoding="utf-8") as file:
            return parse(f"{name}={file.read().strip()}")[name].action
    return ""


def _trigger(name: str, action: str) -> None:
    if action == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    elif action == "pause":
        os.kill(os.getpid(), signal.SIGSTOP)
    else:
        raise StorageFailed(f"failpoint {name}", failpoint=name)
