"""The sequential objects that recorded histories are held against: a key, a lock, a partition's winner, a job.

Each model is of one object; `checker.check` splits a history by key.
"""

from collections.abc import Hashable, Iterable
from typing import NamedTuple

from tests.faults.linearizability.checker import Operation, Touch


class Key(NamedTuple):
    """`revision` 0: no such key; None: written by a request whose answer is not known, later than `floor`."""

    value: str | None
    revision: int | None
    floor: int

    def may_be(self, revision: int) -> bool:
        return revision > self.floor if self.revision is None else revision == self.revision


class KeyModel:
    """A small value with revisions that rise. Every write has a value of its own.

    get() -> (value, revision) or None         put(value) -> revision
    cas((revision, value)) -> revision or None delete() -> whether there was one
    swap(value) -> (value before, its revision, revision)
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
        """A value names its write; a revision names the value that was seen with it only through the write's answer."""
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
    """Tokens of those who hold it, and the highest that was ever given."""

    tokens: frozenset[int]
    shared: bool
    highest: int


class LockModel:
    """A lock whose tokens rise, held by one alone or shared by some.

    acquire("shared" or None) -> token      release(token) -> True: it was held until then
    expire(token)           always open, called when its holder last knew that it held: the masters may take it back
    """

    initial = Held(frozenset(), False, 0)

    def step(self, state: Held, operation: Operation) -> Iterable[Held]:
        if operation.kind == "acquire":
            token, shared = operation.output, operation.input == "shared"
            assert isinstance(token, int), "an acquire without an answer says nothing and is left out"
            is_free = not state.tokens or (state.shared and shared)
            return [Held(state.tokens | {token}, shared, token)] if is_free and token > state.highest else []
        left = state.tokens - {operation.input}
        return [Held(left, state.shared, state.highest)] if operation.input in state.tokens else []

    def touch(self, operation: Operation) -> Touch:
        if operation.kind == "acquire":
            return Touch(writes=frozenset([operation.output]))
        return Touch(writes=frozenset([operation.input]), observes=frozenset([operation.input]))


class WinnerModel:
    """A decision that others take, once: seen() -> the winner, or None while there is none."""

    initial: str | None = None

    def step(self, state: str | None, operation: Operation) -> Iterable[str | None]:
        output = operation.output
        assert output is None or isinstance(output, str)
        return [output] if state in (None, output) else []

    def touch(self, operation: Operation) -> Touch:
        return Touch()


_RANKS = {"unknown": 0, "queued": 1, "running": 2, "committing": 3, "committed": 4, "failed": 4, "killed": 4}


class JobModel:
    """A job's state as it is seen: status() -> state. It only moves forward, and an end is an end."""

    initial = "unknown"

    def step(self, state: str, operation: Operation) -> Iterable[str]:
        seen = str(operation.output)
        return [seen] if seen == state or _RANKS[seen] > _RANKS[state] else []

    def touch(self, operation: Operation) -> Touch:
        return Touch()
