"""The globals that a task has changed since its job was restored, for a child process that restores the job itself."""

import io
from collections.abc import Callable
from multiprocessing.connection import Connection
from types import FunctionType
from typing import NoReturn

from jobrunner.engine.program.fingerprint import ATOMS, Fingerprinter
from jobrunner.engine.program.modules import MISSING, look_up
from jobrunner.engine.program.reach import Place
from jobrunner.engine.program.sources import MAIN_ALIAS
from jobrunner.engine.shipping.bundle import CodePickler
from jobrunner.engine.shipping.loading.restore import SnapshotUnpickler, restored

_USES = ("getattr", "call", "getitem", "setitem", "contains", "iter", "len", "bool", "eq", "enter", "str")


class _ChangePickler(CodePickler):
    """Refers to what the child has too by its place, so that the child does not get a second copy of a class."""

    def __init__(self, file: io.BytesIO, shared: dict[int, Place]) -> None:
        super().__init__(file)
        self._shared = shared

    def persistent_id(self, value: object) -> Place | None:
        return None if type(value) in ATOMS else self._shared.get(id(value))

    def reducer_override(self, value: object) -> object:
        if isinstance(value, Connection):
            raise TypeError("the number of its descriptor would mean another file in the child")
        return super().reducer_override(value)


def pickle_changes() -> tuple[bytes, dict[Place, str]]:
    """Return a pickle of the changed variables, and the descriptions of those that cannot be pickled."""
    finder = Fingerprinter(lambda module: module in restored.owners or module == MAIN_ALIAS)
    finder.class_numbers = restored.class_numbers
    shared = {id(owner): (key, "") for key, owner in restored.owners.items()}
    changed = {}
    for place, saved in restored.variables.items():
        value = _value_at(place)
        if finder.fingerprint(value, is_ordered=not saved.problem) == saved.fingerprint:
            shared.setdefault(id(value), place)
        # A dotted path, like `job.map`, is only read.
        elif value is not MISSING and "." not in place[1]:
            changed[place] = value

    lost = {}
    for place, value in list(changed.items()):
        try:
            _ChangePickler(io.BytesIO(), shared).dump(value)
        except Exception:
            del changed[place]
            # Like the task, the child gets its own client or pool from the import.
            if not restored.variables[place].problem and type(value) is not FunctionType:
                lost[place] = restored.variables[place].name

    # One pickle keeps shared objects shared.
    file = io.BytesIO()
    _ChangePickler(file, shared).dump(changed)
    return file.getvalue(), lost


def apply_changes(pickled: bytes, lost: dict[Place, str], fail: Callable[[str], NoReturn]) -> None:
    """Apply the result of `pickle_changes`. Any use of a variable that is `lost` calls `fail` with the reason."""
    changed = SnapshotUnpickler(pickled, _value_at).load()
    for place, name in lost.items():
        # None stands for something like a connection, which each process opens when it needs one.
        if _value_at(place) is not None:
            changed[place] = _unusable(name, fail)
    for (owner, name), value in changed.items():
        setattr(restored.owners[owner], name, value)


def _value_at(place: Place) -> object:
    owner, name = place
    return look_up(restored.owners[owner], name) if name else restored.owners[owner]


def _unusable(name: str, fail: Callable[[str], NoReturn]) -> object:
    def refuse(*arguments: object, **keywords: object) -> NoReturn:
        fail(f"cannot use {name}, which the task has changed to something that cannot be pickled; use functools.cache")

    return type("UnsentValue", (), {f"__{use}__": refuse for use in _USES})()
