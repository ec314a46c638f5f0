"""Two replicas that apply the same log. One of them, the shadow, is restored from its own snapshot at random entries.

They must return the same results and stay equal, or a restarted master would diverge from the others. A snapshot omits
the indexes, so each index must also be rebuilt with the content that it had. Where its order is not restored, the
shadow shuffles it, so that a command which depends on that order gives itself away.

As a program, this module replays the logs on its standard input, and prints the digest of each.
"""

import sys
from collections.abc import Hashable
from hashlib import sha256
from random import Random
from typing import Any

import msgspec

from jobrunner.master.apply import state_machine
from jobrunner.master.state.commands import decode_entry
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.snapshot import SnapshotEncoder, decode_state
from tests.simulation.consensus.history import Broken


class ShadowedReplica:
    def __init__(self, seed: int) -> None:
        self.original = MasterState()
        self.shadow = MasterState()
        self.restores = 0
        self.stride = 1  # The number of entries between two comparisons of the states. A large state needs more.
        self.log: list[bytes] = []
        self.digest = sha256()  # Of the result and the state after every entry.
        self._original_encoder = SnapshotEncoder()
        self._shadow_encoder = SnapshotEncoder()
        self._rng = Random(f"shadow {seed}")
        self._restore_share = self._rng.choice((0.03, 0.1, 0.5))

    def apply(self, data: bytes) -> None:
        """Apply an entry to both replicas. Raise Broken if they have diverged."""
        is_compared = len(self.log) % self.stride == 0
        if is_compared and self._rng.random() < self._restore_share:
            self._restore()
        expected = apply_encoded(self.original, data)
        found = apply_encoded(self.shadow, data)
        if found != expected:
            raise Broken(f"the restored replica returned {found}, not {expected}, for {decode_entry(data).command}")
        self.log.append(data)
        if not is_compared:
            return

        snapshot = self._original_encoder.encode(self.original)
        self.digest.update(expected.encode() + snapshot)
        # After every entry, because a difference can vanish again, as when its job is cleaned up.
        if self._shadow_encoder.encode(self.shadow) != snapshot:
            raise Broken(f"the restored replica diverged at {decode_entry(data).command}")

    def _restore(self) -> None:
        self.shadow = decode_state(self._shadow_encoder.encode(self.shadow))
        self.restores += 1
        self.compare_indexes()
        for index in _unordered_indexes(self.shadow):
            items = list(index.items())
            self._rng.shuffle(items)
            index.clear()
            index.update(items)

    def compare_indexes(self) -> None:
        rebuilt = _index_contents(self.shadow)
        for name, expected in _index_contents(self.original).items():
            if rebuilt[name] != expected:
                raise Broken(f"the restored replica rebuilt the index {name} as {rebuilt[name]}, not {expected}")


def apply_encoded(state: MasterState, data: bytes) -> str:
    """Apply an entry and describe its result. Each replica decodes it, so that they share no objects."""
    result = state_machine.apply_entry(state, decode_entry(data))
    return f"{type(result).__name__} {result}"


def _unordered_indexes(state: MasterState) -> list[dict[Any, Any]]:
    assigned = state.assigned
    indexes: list[dict[Any, Any]] = [state.started, state.setup_queues, *assigned.forgettable.values()]
    for owner in (assigned, assigned.slots):
        indexes += [one for one in vars(owner).values() if isinstance(one, dict) and one is not assigned.by_session]
    indexes += [stage.index.stored for job in state.active.values() for stage in job.all_stages()]
    return indexes


def _index_contents(state: MasterState) -> dict[str, object]:
    """Return each index by name: as a list if its order is restored, otherwise as a dict or a set."""
    assigned = state.assigned
    outputs: dict[Hashable, list[int]] = {}
    for id, job in state.active.items():
        for name, stage in job.stages.items():
            for owner in stage.index.stored:
                if recorded := stage.recorded_at(owner):
                    outputs[id, name, owner] = recorded

    return {
        **vars(assigned),
        # These only tell the leader what to look at, or what to send.
        "discards": None,
        "changed": None,
        "sessions_version": None,
        "slots": (assigned.slots.queues, assigned.slots.users, assigned.slots.jobs),
        "queued": {session: list(tokens) for session, tokens in assigned.queued.items() if tokens},
        "forgettable": {session: set(jobs) for session, jobs in assigned.forgettable.items() if jobs},
        "queued jobs": list(state.queued),
        "setup_queues": {queue: list(jobs) for queue, jobs in state.setup_queues.items()},
        "started": set(state.started),
        "worker numbers": state.sessions._number_counts,
        "outputs": outputs,
    }


def _digest_of(log: list[bytes]) -> str:
    state = MasterState()
    encoder = SnapshotEncoder()
    digest = sha256()
    for data in log:
        result = apply_encoded(state, data)
        digest.update(result.encode() + encoder.encode(state))
    return digest.hexdigest()


if __name__ == "__main__":
    for entries in msgspec.msgpack.decode(sys.stdin.buffer.read()):
        print(_digest_of(entries))
