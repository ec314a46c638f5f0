"""Sequential models for checking recorded histories: a key, a lock, a partition's winning attempt, and a job.

Each model describes one object; `checker.check` splits a history by key.
"""

from collections.abc import Hashable, Iterable
from typing import NamedTuple

from tests.faults.linearizability.checker import Operation, Touch


class Key(NamedTuple):
    """The state of a key. `revision` is 0 if the key is absent, or None if it is only known to exceed `floor`."""

    value: str | None
    revision: int | None
    floor: int

    def may_be(self, revision: int) -> bool:
        return revision > self.floor if self.revision is None else revision == self.revision


class KeyModel:
    """A key-value entry with increasing revisions. Every write uses a unique value.

    get() -> (value, revision) or None         put(value) -> revision
    cas((revision, value)) -> revision or None delete() -> whether the key existed
    swap(value) -> (previous value, its revision, new revision)
    """

    initial = Key(None, 0, 0)

    def step(self, state: Key, operation: Operation) -> Iterable[Key]:
        return getattr(self, f"_{operation.kind}")(state, operation.input, operation.output, operation.is_open)

    def _get(self, state: Key, given: None, output: tuple[str, int] | None, is_open: bool) -> Iterable[Key]:
        if is_open:
            return [state]
        if output is None:
            return [state] if state.value is None else []
        value, revision = output
        return [Key(value, revision, revision)] if state.value == value and state.may_be(revision) else []

    def _put(self, state: Key, given: str, output: int | None, is_open: bool) -> Iterable[Key]:
        if is_open or output is None:
            return [Key(given, None, state.floor)]
        return [Key(given, output, output)] if output > state.floor else []

    def _cas(self, state: Key, given: tuple[int, str], output: int | None, is_open: bool) -> Iterable[Key]:
        expected, value = given
        if is_open:
            return [state, Key(value, None, max(expected, state.floor))] if state.may_be(expected) else [state]
        if output is None:
            return [] if state.revision == expected else [state]
        return [Key(value, output, output)] if state.may_be(expected) and output > max(expected, state.floor) else []

    def _delete(self, state: Key, given: None, output: bool | None, is_open: bool) -> Iterable[Key]:
        gone = Key(None, 0, state.floor)
        if is_open:
            return [gone]
        return [gone] if output == (state.value is not None) else []

    def _swap(self, state: Key, given: str, output: tuple[str | None, int, int] | None, is_open: bool) -> Iterable[Key]:
        if is_open or output is None:
            return [Key(given, None, state.floor)]
        value, before, revision = output
        fits = state.value == value and state.may_be(before) and revision > max(before, state.floor)
        return [Key(given, revision, revision)] if fits else []

    def touch(self, operation: Operation) -> Touch:
        """Return the dependencies. A value identifies its write; a revision does so only via its response."""
        output = operation.output
        if operation.kind == "get":
            seen = frozenset([output[0], output[1]]) if isinstance(output, tuple) else frozenset[Hashable]()
            return Touch(observes=seen, any_absence=output is None)
        if operation.kind == "put":
            return Touch(writes=frozenset([operation.input, output]) - {None})
        if operation.kind == "cas":
            assert isinstance(operation.input, tuple)
            expected, value = operation.input
            if output is None and not operation.is_open:
                return Touch(any_absence=True)
            return Touch(frozenset([value, output]) - {None}, frozenset([expected]), expected == 0)
        if operation.kind == "swap":
            seen = frozenset(output[:2]) if isinstance(output, tuple) else frozenset[Hashable]()
            written = output[2] if isinstance(output, tuple) else None
            absence = isinstance(output, tuple) and output[0] is None
            return Touch(frozenset([operation.input, written]) - {None}, seen - {None, 0}, absence)
        return Touch(frozenset([("deleted", operation.process, operation.call)]), any_absence=True)


class Held(NamedTuple):
    """The tokens of the current holders, and the highest token ever granted."""

    tokens: frozenset[int]
    shared: bool
    highest: int


class LockModel:
    """An exclusive or shared lock with increasing fencing tokens.

    acquire("shared" or None) -> token      release(token) -> True if it was still held
    expire(token)           always open; called at the holder's last confirmation, after which it may be revoked
    """

    initial = Held(frozenset(), False, 0)

    def step(self, state: Held, operation: Operation) -> Iterable[Held]:
        if operation.kind == "acquire":
            token, shared = operation.output, operation.input == "shared"
            assert isinstance(token, int), "an acquire without a response must be omitted"
            is_free = not state.tokens or (state.shared and shared)
            return [Held(state.tokens | {token}, shared, token)] if is_free and token > state.highest else []
        left = state.tokens - {operation.input}
        return [Held(left, state.shared, state.highest)] if operation.input in state.tokens else []

    def touch(self, operation: Operation) -> Touch:
        if operation.kind == "acquire":
            return Touch(writes=frozenset([operation.output]))
        return Touch(writes=frozenset([operation.input]), observes=frozenset([operation.input]))


class WinnerModel:
    """A write-once decision that clients only observe: seen() -> the winner, or None while undecided."""

    initial: str | None = None

    def step(self, state: str | None, operation: Operation) -> Iterable[str | None]:
        output = operation.output
        assert output is None or isinstance(output, str)
        return [output] if state in (None, output) else []

    def touch(self, operation: Operation) -> Touch:
        return Touch()


_RANKS = {"unknown": 0, "queued": 1, "running": 2, "committing": 3, "committed": 4, "failed": 4, "killed": 4}


class JobModel:
    """A job's observed state: status() -> state. It only moves forward, and final states never change."""

    initial = "unknown"

    def step(self, state: str, operation: Operation) -> Iterable[str]:
        seen = str(operation.output)
        return [seen] if seen == state or _RANKS[seen] > _RANKS[state] else []

    def touch(self, operation: Operation) -> Touch:
        return Touch()
