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
_TORCH = "torch"

# Those with a global generator, in the order of a job's seeds.
_MODULES = ("random", _NUMPY, _TORCH)

# The first state word of numpy's Mersenne Twister, until the first draw.
_WORD_AFTER_SEEDING = 0x80000000

_task: TaskId | None = None  # The most recently seeded task.
_seeds: dict[str, int] = {}  # That task's seeds, by module.
_used_in_children: set[str] = set()  # The global RNGs from which that task's child processes have drawn.

# Gets the task's seed, to detect whether the task has drawn a number.
_reference_generator = random.Random(0)

_generators: dict[int, tuple[Any, bytes]] = {}  # The job's RNGs and their initial states, by id.


def draw_seeds() -> tuple[int, ...]:
    """Draw a job's seeds from the global generators of `random`, `numpy.random` and PyTorch."""
    seeds = dict.fromkeys(_MODULES, random.getrandbits(63))
    if numpy_random := sys.modules.get(_NUMPY):
        seeds[_NUMPY] = int.from_bytes(numpy_random.bytes(7))
    if torch := sys.modules.get(_TORCH):
        seeds[_TORCH] = _draw_from_torch(torch.default_generator)
    return tuple(seeds.values())


def seed_task(task: TaskId, seeds: Sequence[int]) -> None:
    """Seed the global generators, and those from `adopt_generators`, for a task. `seeds` come from `draw_seeds`."""
    global _task
    _task = task
    _used_in_children.clear()

    # There are no seeds while the input is sampled.
    job_seeds: dict[str, object] = dict(zip(_MODULES, seeds, strict=False))
    for name in _MODULES:
        _seeds[name] = _derive_seed(f"{name} {job_seeds.get(name, task.job)}")
        _seed_if_imported(name)

    # Importing the libraries now would slow down jobs that never use them.
    if _import_hook not in sys.meta_path:
        sys.meta_path.insert(0, _import_hook)

    for generator, state in _generators.values():
        _reseed(generator, state)


def _seed_if_imported(name: str) -> None:
    module = sys.modules.get(name)
    if module is None or _task is None:
        return
    if name == _TORCH:
        module.manual_seed(_torch_seed(_seeds[name]))
    elif name == _NUMPY:
        module.seed(struct.unpack("4I", _seeds[name].to_bytes(16)))
    else:
        module.seed(_seeds[name])


@contextmanager
def preserve_random_state() -> Iterator[None]:
    """Undo the block's use of the global generators. If it imports PyTorch, leave that with the task's seed."""
    generators = [global_generator("random"), global_generator(_NUMPY)]
    torch = sys.modules.get(_TORCH)
    if torch is not None:
        generators += [torch.default_generator, *torch.cuda.default_generators]
    copies = copy.deepcopy(generators)
    try:
        yield
    finally:
        # This also covers the generators of devices that the block has initialized.
        _seed_if_imported(_TORCH)
        for before, generator in zip(copies, generators, strict=True):
            _copy_state(before, generator)


def used_generators() -> tuple[bool, ...]:
    """Return whether the task may have drawn from `random`, `numpy.random`, PyTorch, and from the job's own RNGs.

    Call this once, after the task, because it draws a number itself.
    """
    _reference_generator.seed(_seeds.get("random"))  # Cheaper than reading the state.
    numpy_random: Any = sys.modules.get(_NUMPY)
    used_numpy = False
    if numpy_random is not None:
        state = numpy_random.get_state(legacy=False)["state"]
        # Only a Mersenne Twister has this entry.
        words = state.get("key", [0])
        used_numpy = bool(words[0] != _WORD_AFTER_SEEDING)
    used_random = random.getrandbits(64) != _reference_generator.getrandbits(64)

    used_torch = False
    if torch := sys.modules.get(_TORCH):
        unused = torch.Generator().manual_seed(_torch_seed(_seeds.get(_TORCH, 0)))
        used_torch = torch.cuda.is_initialized() or not torch.equal(torch.get_rng_state(), unused.get_state())

    used = _used_in_children.union(compress(_MODULES, (used_random, used_numpy, used_torch)))
    return *(name in used for name in _MODULES), bool(_generators)


def peek_used_generators() -> tuple[bool, ...]:
    """Like `used_generators`, but leave the generators' state unchanged, so that the task can continue."""
    state = random.getstate()
    used_flags = used_generators()
    random.setstate(state)
    return used_flags


def note_used_generators(used_flags: Iterable[bool]) -> None:
    """Record which generators a child process has used, given the result of its `peek_used_generators()`."""
    _used_in_children.update(compress(_MODULES, used_flags))


def advance_generators(values: Iterable[object]) -> None:
    """Advance the generators among `values`, so that the next job gets different numbers."""
    for generator in _non_global_generators(values):
        if isinstance(generator, random.Random):
            generator.random()
        elif _is_torch_generator(generator):
            _draw_from_torch(generator)
        else:
            getattr(generator, "_bit_generator", generator).random_raw()


@contextmanager
def importing_in_task(module: ModuleType) -> Iterator[None]:
    """Reseed after an import inside a task, so that the module's seeds and generators differ between tasks."""
    before = {name: _state(global_generator(name)) for name in _MODULES if name in sys.modules}
    yield
    for name in _MODULES:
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
            if _task is not None:
                # A task is importing a module.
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
    if _is_torch_generator(value):
        return True
    numpy_random = sys.modules.get(_NUMPY)
    classes = (random.Random, *(getattr(numpy_random, name, ()) for name in ("RandomState", "BitGenerator")))
    return issubclass(type(value), classes) and not issubclass(type(value), random.SystemRandom)


def global_generator_name(value: object) -> str:
    """Return the name of the module whose global generator is `value`, or "".

    `from random import random` imports a bound method of such a generator.
    """
    if is_random_generator(value):
        for name in _MODULES:
            if name in sys.modules and value is global_generator(name):
                return name
    return ""


def global_generator(module: str) -> Any:
    imported = importlib.import_module(module)
    if module == _NUMPY:
        return imported.mtrand._rand
    if module == _TORCH:
        return imported.default_generator
    return imported._inst


def _is_torch_generator(value: object) -> bool:
    return type(value) is getattr(sys.modules.get(_TORCH), "Generator", None)


def _torch_seed(seed: int) -> int:
    return seed % (1 << 63)


def _draw_from_torch(generator: Any) -> int:
    return int(sys.modules[_TORCH].randint(1 << 62, (), generator=generator, device=generator.device))


def _derive_seed(base: object) -> int:
    assert _task is not None
    digest = hashlib.sha256(f"{base} {_task.seed_name}".encode()).digest()
    return int.from_bytes(digest[:16])


def _state(generator: Any) -> object:
    if isinstance(generator, random.Random):
        return generator.getstate()
    if _is_torch_generator(generator):
        return _draw_from_torch(copy.deepcopy(generator))
    return copy.deepcopy(getattr(generator, "_bit_generator", generator)).random_raw(4).tolist()


def _reseed(generator: Any, state: bytes) -> None:
    seed = _derive_seed(state)
    cls = type(generator)
    if isinstance(generator, random.Random):
        generator.seed(seed)
    elif _is_torch_generator(generator):
        generator.manual_seed(_torch_seed(seed))
    elif hasattr(generator, "set_state"):
        bit_generator = type(generator._bit_generator)(seed)
        _copy_state(cls(bit_generator), generator)
    else:
        _copy_state(cls(seed), generator)


def _copy_state(source: Any, target: Any) -> None:
    if isinstance(source, random.Random):
        target.setstate(source.getstate())
    elif _is_torch_generator(source):
        target.set_state(source.get_state())
    elif hasattr(source, "set_state"):
        # RandomState also caches a Gaussian value.
        target.set_state(source.get_state(legacy=False))
    else:
        # Since numpy 2, includes the seed sequence used by `spawn`.
        target.__setstate__(source.__getstate__())


class _SeededImport:
    """An import hook that seeds numpy.random and PyTorch when they are loaded."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname not in (_NUMPY, _TORCH):
            return None

        # The hook stays installed, because a library may look for a module without importing it.
        later_finders = sys.meta_path[sys.meta_path.index(self) + 1 :]
        spec = next(filter(None, (finder.find_spec(fullname, path, target) for finder in later_finders)), None)
        if spec is not None and spec.loader is not None:
            loader: Any = spec.loader
            load = loader.exec_module

            def exec_module(module: ModuleType) -> None:
                load(module)
                _seed_if_imported(fullname)

            loader.exec_module = exec_module
        return spec


_import_hook = _SeededImport()
