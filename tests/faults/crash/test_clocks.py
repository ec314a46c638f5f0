"""Wall clocks jump by an hour while jobs run and locks are held. Only displayed times may be affected."""

import time
from pathlib import Path

from jobrunner import Client
from jobrunner.client.remote.lease import LeaseState
from jobrunner.master.state.commands import EndSession
from jobrunner.protocol.client import JobState
from jobrunner.testing.local import wait_until
from tests.faults.linearizability.world import World, world
from tests.support.clusters.crash_cluster import make_text, read_counts
from tests.support.clusters.crash_faults import count_commands
from tests.support.jobs.crash_jobs import slow_reduce

HOUR_S = 3600
# Each daemon's wall clock is offset by the value in the file named after it. If the file `planted` exists, masters time
# leases by the wall clock: a mutant that proves this test can fail.
CLOCK = """
import os, sys, time
name, right, right_ns = sys.argv[1] + "-" + sys.argv[sys.argv.index("--id") + 1], time.time, time.time_ns
def wrong_by():
    try:
        return int(open({path!r} + "/" + name).read() or 0)
    except OSError:
        return 0
time.time = lambda: right() + wrong_by()
time.time_ns = lambda: right_ns() + wrong_by() * 1_000_000_000
if name.startswith("master"):
    from jobrunner.master.leader.leases import Leases
    from jobrunner.master.leader.leases import Deadlines
    def by_wall_clock(right):
        return lambda self, now: right(self, now + (wrong_by() if os.path.exists({path!r} + "/planted") else 0))
    Leases.lost, Deadlines.due = by_wall_clock(Leases.lost), by_wall_clock(Deadlines.due)
"""


def test_wall_clock_jumps_do_not_expire_leases_or_stall_jobs(tmp_path: Path) -> None:
    """Sessions, locks and attempts are unaffected by a manual clock change or a large NTP step.

    The mutant that times leases by the wall clock must be affected, or the test would prove nothing.
    """
    clocks = tmp_path / "clocks"
    clocks.mkdir()
    text = make_text(tmp_path / "in", files=3, lines=60, slow=1)

    with world(tmp_path, seed="clocks", program=CLOCK.format(path=str(clocks))) as running:
        leader = running.leader()
        heir, other = (slot for slot in range(3) if slot != leader)
        epoch = max(info.epoch for info in running.infos())
        with Client.from_dir(running.cluster.directory) as client:
            lock = client.lock("clock", ttl=2)
            lock.acquire()
            token = lock.token
            job = client.submit(
                slow_reduce, input=[text.directory], output=tmp_path / "out", reducers=2,
                params={"map_s": 0.4, "reduce_s": 0.4},
            )  # fmt: skip

            jump(clocks, {f"master-{leader}": HOUR_S, f"master-{heir}": -HOUR_S, "worker-0": -HOUR_S})
            time.sleep(0.3)
            assert (running.leader(), max(info.epoch for info in running.infos())) == (leader, epoch)
            # To a master whose clock is two hours behind.
            assert client.transfer(heir) == heir
            jump(clocks, {f"master-{heir}": HOUR_S, f"master-{other}": -HOUR_S, "worker-0": HOUR_S})

            status = job.ended(120, cleanup=True)
            lock.check()
            assert lock.token == token
            (held,) = client.locks("clock").locks
            assert [holder.token for holder in held.holders] == [token]
            assert not lost_workers(running)

            jump(clocks, {f"master-{slot}": HOUR_S for slot in range(3)})
            (clocks / "planted").touch()
            wait_until(lambda: lock.state is LeaseState.LOST, what="the clock jump to expire the lock")
            wait_until(lambda: lost_workers(running), what="the clock jump to expire the worker")

        assert status.state == JobState.COMMITTED, status
        assert read_counts(tmp_path / "out") == text.counts
        assert not [stage for stage in status.stages if stage.attempts.get("lost") or stage.attempts.get("failed")]


def lost_workers(running: World) -> int:
    """Count the worker lease expiries in the log."""
    return count_commands(running.cluster, EndSession)


def jump(clocks: Path, wrong_by_s: dict[str, int]) -> None:
    for name, seconds in wrong_by_s.items():
        draft = clocks / f".{name}"
        draft.write_text(str(seconds))
        draft.rename(clocks / name)
