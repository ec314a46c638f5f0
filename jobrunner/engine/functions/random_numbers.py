"""Per-task seeding of random number generators (RNGs): tasks get distinct sequences, and retries are reproducible.

    submitter's global RNGs ─draw─► the job's seeds ─┐
    state of an RNG created by the job ──────────────┴─ hash with stage and partition ─► the task's seed

A seed set before submission therefore determines the random numbers of all tasks.
"""

import copy
import hashlib
import importlib.util
import random
import struct
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from importlib.machinery import ModuleSpec
from itertools import compress
from types import ModuleType
from typing import Any

from jobrunner.support.ids import TaskId

_NUMPY = "numpy.random"
_WORD_AFTER_SEEDING = 0x80000000  # The first state word of numpy's Mersenne Twister, until the first draw.
_task: TaskId | None = None  # The most recently seeded task.
_seed = 0  # That task's seed for `random`.
_used_in_children: set[str] = set()  # The global RNGs from which that task's child processes have drawn.
_reference_generator = random.Random(0)  # Gets the task's seed, to detect whether the task has drawn a number.
_generators: dict[int, tuple[Any, bytes]] = {}  # The job's RNGs and their initial states, by id.


def draw_seeds() -> tuple[int, int]:
    """Draw a job's seeds from the global generators of `random` and `numpy.random`."""
    python_seed = random.getrandbits(63)
    numpy_random: Any = sys.modules.get(_NUMPY)
    if numpy_random is None:
        return python_seed, python_seed
    return python_seed, int.from_bytes(numpy_random.bytes(7))


def seed_task(task: TaskId, seeds: Sequence[int]) -> None:
    """Seed the global generators, and those from `adopt_generators`, for a task. `seeds` come from `draw_seeds`."""
    global _task, _seed
    _task = task
    _used_in_children.clear()
    random_seed, numpy_seed = seeds or (task.job, task.job)  # There are no seeds while the input is sampled.
    _seed = _derive_seed(random_seed)
    random.seed(_seed)
    _numpy_import_hook.seed = struct.unpack("4I", _derive_seed(f"numpy {numpy_seed}").to_bytes(16))
    numpy_random: Any = sys.modules.get(_NUMPY)
    if numpy_random is not None:
        numpy_random.seed(_numpy_import_hook.seed)
    elif _numpy_import_hook not in sys.meta_path:  # Importing it now would slow down jobs that never use it.
        sys.meta_path.insert(0, _numpy_import_hook)
    for generator, state in _generators.values():
        _reseed(generator, state)


def used_generators() -> tuple[bool, bool, bool]:
    """Return whether the task may have drawn from `random`, from `numpy.random`, and from the job's own RNGs.

    Call this once, after the task, because it draws a number itself.
    """
    _reference_generator.seed(_seed)  # Cheaper than reading the state.
    numpy_random: Any = sys.modules.get(_NUMPY)
    used_numpy = False
    if numpy_random is not None:
        state = numpy_random.get_state(legacy=False)["state"]
        words = state.get("key", [0])  # Only a Mersenne Twister has this entry.
        used_numpy = bool(words[0] != _WORD_AFTER_SEEDING)
    used_random = random.getrandbits(64) != _reference_generator.getrandbits(64)
    return used_random or "random" in _used_in_children, used_numpy or "numpy" in _used_in_children, bool(_generators)


def peek_used_generators() -> tuple[bool, bool, bool]:
    """Like `used_generators`, but leave the generators' state unchanged, so that the task can continue."""
    state = random.getstate()
    used_flags = used_generators()
    random.setstate(state)
    return used_flags


def note_used_generators(used_flags: Sequence[bool]) -> None:
    """Record which generators a child process has used, given the result of its `peek_used_generators()`."""
    _used_in_children.update(compress(("random", "numpy"), used_flags))


def advance_generators(values: Iterable[object]) -> None:
    """Advance the generators among `values`, so that the next job gets different numbers."""
    for generator in _non_global_generators(values):
        if isinstance(generator, random.Random):
            generator.random()
        else:
            getattr(generator, "_bit_generator", generator).random_raw()


@contextmanager
def importing_in_task(module: ModuleType) -> Iterator[None]:
    """Reseed after an import inside a task, so that the module's seeds and generators differ between tasks."""
    before = {name: _state(global_generator(name)) for name in ("random", _NUMPY) if name in sys.modules}
    yield
    for name in ("random", _NUMPY):
        if _task is None or name not in sys.modules:
            continue
        generator = global_generator(name)
        state = _state(generator)
        if state != before.get(name):
            _reseed(generator, repr(state).encode())
    values = list(vars(module).values())
    instances = [value for value in values if type(value).__module__ == module.__name__]
    for instance in instances:
        values += getattr(instance, "__dict__", {}).values()
    adopt_generators(values)


def _non_global_generators(values: Iterable[Any]) -> Iterator[Any]:
    for value in values:
        if type(value) is getattr(sys.modules.get(_NUMPY), "Generator", None):
            generator = value.bit_generator
        else:
            generator = value
        if is_random_generator(generator) and not global_generator_name(generator):
            yield generator


def adopt_generators(values: Iterable[object]) -> None:
    """Register the generators among `values` with `seed_task`. Otherwise all tasks would draw the same numbers."""
    for generator in _non_global_generators(values):
        if id(generator) not in _generators:
            state = hashlib.sha256(repr(_state(generator)).encode()).digest()
            _generators[id(generator)] = generator, state
            if _task is not None:  # A task is importing a module.
                _reseed(generator, state)


@contextmanager
def adopting_generators(values: Iterable[object]) -> Iterator[None]:
    """Adopt these generators for tasks that run in the user's own process, and restore their states afterwards."""
    global _task
    _task = None
    adopt_generators(values)
    copies = [(generator, copy.deepcopy(generator)) for generator, _ in _generators.values()]
    try:
        yield
    finally:
        for generator, before in copies:
            _copy_state(before, generator)
        _generators.clear()
        _task = None


def is_random_generator(value: object) -> bool:
    """Return whether the value holds the state of a generator. A numpy Generator has it in its bit generator."""
    numpy_random = sys.modules.get(_NUMPY)
    classes = (random.Random, *(getattr(numpy_random, name, ()) for name in ("RandomState", "BitGenerator")))
    return issubclass(type(value), classes) and not issubclass(type(value), random.SystemRandom)


def global_generator_name(value: object) -> str:
    """Return the name of the module whose global generator is `value`, or "".

    `from random import random` imports a bound method of such a generator.
    """
    if is_random_generator(value):
        for name in ("random", _NUMPY):
            if name in sys.modules and value is global_generator(name):
                return name
    return ""


def global_generator(module: str) -> Any:
    imported = importlib.import_module(module)
    if module == _NUMPY:
        return imported.mtrand._rand
    return imported._inst


def _derive_seed(base: object) -> int:
    assert _task is not None
    digest = hashlib.sha256(f"{base} {_task.stage} {_task.partition}".encode()).digest()
    return int.from_bytes(digest[:16])


def _state(generator: Any) -> object:
    if isinstance(generator, random.Random):
        return generator.getstate()
    return copy.deepcopy(getattr(generator, "_bit_generator", generator)).random_raw(4).tolist()


def _reseed(generator: Any, state: bytes) -> None:
    seed = _derive_seed(state)
    cls = type(generator)
    if isinstance(generator, random.Random):
        generator.seed(seed)
    elif hasattr(generator, "set_state"):
        bit_generator = type(generator._bit_generator)(seed)
        _copy_state(cls(bit_generator), generator)
    else:
        _copy_state(cls(seed), generator)


def _copy_state(source: Any, target: Any) -> None:
    if isinstance(source, random.Random):
        target.setstate(source.getstate())
    elif hasattr(source, "set_state"):  # RandomState also caches a Gaussian value.
        target.set_state(source.get_state(legacy=False))
    else:
        target.__setstate__(source.__getstate__())  # Since numpy 2, includes the seed sequence used by `spawn`.


class _SeededImport:
    """An import hook that seeds numpy.random when it is loaded."""

    seed: Sequence[int] = ()

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname != _NUMPY:
            return None
        sys.meta_path.remove(self)
        spec = importlib.util.find_spec(fullname)
        if spec is not None and spec.loader is not None:
            loader: Any = spec.loader
            load = loader.exec_module

            def exec_module(module: ModuleType) -> None:
                load(module)
                module.seed(self.seed)

            loader.exec_module = exec_module
        return spec


_numpy_import_hook = _SeededImport()
