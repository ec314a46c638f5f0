"""A client process that makes and records random calls to the public API until it is stopped.

    python -m tests.faults.linearizability.client CLUSTER_DIR HISTORY_DIR NAME SEED

All processes rotate key and lock names on the same schedule. Many short histories are faster to check than one long
one, and an unknown outcome affects only its own history.
"""

import random
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path

from jobrunner import Client, JobrunnerError, LockBusy, LockLost
from jobrunner.cluster.directory import ClusterDir
from jobrunner.protocol.client import AttemptInfo
from jobrunner.support.system.clock import parse_rfc3339
from tests.faults.linearizability.history import JOBS, KEYS, LINES, LOCKS, WINNERS, Recorder

SETTINGS = {"limits.connect_timeout_ms": 1500, "limits.call_timeout_ms": 500}
EPOCH_S = 4.0
KEYS_AT_ONCE, LOCKS_AT_ONCE = 3, 2
LOCK_TTL_S = 2.0
SHARED = 0.4  # Fraction of lock requests that are shared.

# Creating this file in the history directory stops all clients.
STOP = "stop"


def _epoch() -> int:
    return int(time.monotonic() / EPOCH_S)


class Worker:
    """One client thread."""

    def __init__(self, client: Client, token: str, recorder: Recorder, name: str, seed: str) -> None:
        self.client = client
        self.token = token
        self.recorder = recorder
        self.name = name
        self.rng = random.Random(seed)
        self.count = 0

    def new_value(self) -> str:
        self.count += 1
        return f"{self.name}.{self.count}"

    def touch_key(self) -> None:
        """Run a random operation on one of the current keys."""
        key = f"{_epoch()}/k{self.rng.randrange(KEYS_AT_ONCE)}"
        kind = self.rng.choices(["get", "put", "cas", "swap", "delete"], [5, 2, 3, 2, 1])[0]
        getattr(self, f"_{kind}")(key)
        time.sleep(self.rng.uniform(0, 0.03))

    def read_from_one_master(self) -> None:
        """Read from a single master for a while. Only such a client would keep trusting a deposed leader."""
        client, until = self.client, time.monotonic() + self.rng.uniform(0.5, 2)
        address = self.rng.choice(client.addresses)
        with Client(address, token=self.token, settings=SETTINGS) as self.client:
            try:
                while time.monotonic() < until:
                    self._get(f"{_epoch()}/k{self.rng.randrange(KEYS_AT_ONCE)}")
                    time.sleep(self.rng.uniform(0, 0.02))
            finally:
                self.client = client

    def _get(self, key: str) -> tuple[str, int] | None:
        def work() -> tuple[str, int] | None:
            item = self.client.kv.get(key)
            return (item.value.decode(), item.modified) if item is not None else None

        return self.recorder.call(KEYS, key, "get", None, work)

    def _put(self, key: str) -> None:
        value = self.new_value()

        def work() -> int:
            item = self.client.kv.put(key, value)
            assert item is not None
            return item.modified

        self.recorder.call(KEYS, key, "put", value, work)

    def _cas(self, key: str) -> None:
        found, value = self._get(key), self.new_value()
        revision = found[1] if found is not None else 0

        def work() -> int | None:
            item = self.client.kv.put(key, value, if_modified=revision)
            return item.modified if item is not None else None

        self.recorder.call(KEYS, key, "cas", (revision, value), work)

    def _swap(self, key: str) -> None:
        from jobrunner.client.remote.kv import Get, Put

        value = self.new_value()

        def work() -> tuple[str | None, int, int]:
            before, after = self.client.kv.transact([], [Get(key), Put(key, value.encode())]).found
            assert after is not None
            return (before.value.decode(), before.modified, after.modified) if before else (None, 0, after.modified)

        self.recorder.call(KEYS, key, "swap", value, work)

    def _delete(self, key: str) -> None:
        self.recorder.call(KEYS, key, "delete", None, lambda: self.client.kv.delete(key))

    def hold_lock(self) -> None:
        """Acquire a lock, hold it briefly while it is confirmed, and release it."""
        name = f"{_epoch()}/l{self.rng.randrange(LOCKS_AT_ONCE)}"
        shared = self.rng.random() < SHARED
        lock = self.client.lock(name, ttl=LOCK_TTL_S, timeout=self.rng.choice([0, 0.5, 3]), delay=0.1, shared=shared)

        def acquire() -> int:
            lock.acquire()
            return int(lock.token)

        token = self.recorder.call(LOCKS, name, "acquire", "shared" if shared else None, acquire, no_effect=(LockBusy,))
        until = time.monotonic() + self.rng.uniform(0, 0.2)
        try:
            while (now := time.monotonic()) < until:
                lock.check()
                self.recorder.holds(name, token, now)
                time.sleep(0.01)
        except LockLost:
            pass
        finally:
            self.recorder.call(LOCKS, name, "release", token, lock.release)

    def read_wait_queues(self) -> None:
        """Record the holders and the ordered waiters of the current locks."""
        started = time.monotonic()
        for info in self.client.locks(f"{_epoch()}/").locks:
            waiters = [[one.client, parse_rfc3339(one.since)] for one in info.waiters]
            holders = [[one.client, one.token] for one in info.holders]
            self.recorder.seen(LINES, info.name, "line", [waiters, holders], started)
        time.sleep(self.rng.uniform(0.02, 0.08))

    def watch_jobs(self) -> None:
        """Record the state of every job and its winning attempts."""
        for status in self.client.jobs()[:2]:
            handle = self.client.job(status.id)
            self.recorder.call(JOBS, status.id, "status", None, lambda handle=handle: str(handle.status().state))  # type: ignore[misc]
            started = time.monotonic()
            attempts = handle.attempts()
            for stage in status.stages:
                for partition in range(stage.tasks) if stage.name == "reduce" else ():
                    self._record_winner(f"{status.id}/reduce/{partition}", attempts, started)
        time.sleep(0.1)

    def _record_winner(self, task: str, attempts: list[AttemptInfo], started: float) -> None:
        won = [f"{each.attempt} {each.token}" for each in attempts
               if each.state == "done" and str(each.attempt).startswith(f"{task}/")]  # fmt: skip
        self.recorder.seen(WINNERS, task, "seen", won[0] if won else None, started)


def _loop(work: Callable[[], None], stop: Path) -> None:
    while not stop.exists():
        try:
            work()
        except JobrunnerError:
            time.sleep(0.05)


def main(cluster: Path, directory: Path, name: str, seed: str) -> None:
    recorder = Recorder(directory / f"{name}.jsonl", name)
    token = ClusterDir.read(cluster).token
    with Client.from_dir(cluster, settings=SETTINGS) as client:
        workers = [Worker(client, token, recorder, f"{name}.{n}", f"{seed}/{name}/{n}") for n in range(6)]
        works = [workers[0].touch_key, workers[1].touch_key, workers[2].hold_lock, workers[3].watch_jobs]
        works += [workers[4].read_from_one_master, workers[5].read_wait_queues]
        threads = [threading.Thread(target=_loop, args=(work, directory / STOP), daemon=True) for work in works]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3], sys.argv[4])
