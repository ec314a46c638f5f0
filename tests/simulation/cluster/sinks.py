"""Simulated sinks that reject notifications at random, and the entries that the leader would log for them."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from jobrunner.master.state.commands import RecordNotification
from jobrunner.support.errors import JobrunnerError
from jobrunner.support.ids import JobId
from jobrunner.support.settings.structs import NotificationEvent
from tests.simulation.consensus.history import Broken

if TYPE_CHECKING:
    from tests.simulation.cluster.master import Master

WANTED: dict[str, tuple[NotificationEvent, ...]] = {
    "oncall": ("failed", "killed"),
    "lineage": ("running", "committed", "failed", "killed"),
}


class SimSinks:
    """The notification sinks. `delivered` records every accepted notification."""

    def __init__(self, seed: int, *, are_used: bool) -> None:
        self._rng = Random(f"sinks {seed}")
        self.wanted = WANTED if are_used else {}
        self.delivered: set[tuple[JobId, str, str]] = set()
        self._expected: set[JobId] = set()  # Jobs that were unfinished when the sinks were configured.
        self.is_fault_free = False  # If set, every notification is accepted and recorded.

    def send(self, master: Master) -> None:
        """Send the oldest notification of some jobs. The leader may fail before recording the delivery."""
        state, rng = master.state, self._rng
        if not self.wanted or state.outbox.wanted != self.wanted:
            return

        self._expected |= state.active.keys()
        for notices in list(state.outbox.pending.values()):
            if rng.random() < 0.7:
                continue
            one = notices[0]
            key = (one.job, one.sink, one.event)
            if self.is_fault_free or rng.random() < 0.7:
                if key in self.delivered:
                    master.world.mark("notification sent twice")
                self.delivered.add(key)
                problem = ""
            else:
                problem = "HTTP status 503"

            if self.is_fault_free or rng.random() < 0.8:
                try:
                    master.enter(RecordNotification(one.job, one.sink, one.event, problem))
                except JobrunnerError:
                    return

    def check_end(self, master: Master) -> None:
        """Check that every sink was notified of the end of every retained job."""
        for id in self._expected & master.state.jobs.keys():
            end = master.state.jobs[id].phase.removesuffix("_clean")
            for sink, events in self.wanted.items():
                if end in events and (id, sink, end) not in self.delivered:
                    raise Broken(f"{sink} was never notified that {id} is {end}")
