"""Pickling of the values that a job's functions can reach. The counterpart is `shipping/loading/restore.py`.

Workers import the job's modules, but the submitter may have modified a global after import, or computed it from a file
that workers lack. Each value is therefore fingerprinted, and also pickled in case the worker's copy differs. Oversized
and unpicklable values get only a fingerprint.
"""

import builtins
import contextlib
import io
import logging
import os
import sys
import zlib
from abc import ABCMeta
from collections.abc import Mapping
from functools import partial
from pathlib import PosixPath
from types import CellType, FunctionType, ModuleType
from typing import Any

import msgspec

from jobrunner.engine.functions.random_numbers import global_generator, global_generator_name
from jobrunner.engine.program.classes import internals_of, is_compiled_struct, reduce_class
from jobrunner.engine.program.fingerprint import ATOMS, alias_value, is_large_atom, is_type_alias, reduce_environment
from jobrunner.engine.program.libraries import library_of
from jobrunner.engine.program.modules import module_of_globals
from jobrunner.engine.program.reach import Reach, ReachedValue
from jobrunner.engine.shipping.bundle import (
    CachedFunction,
    CodePickler,
    function_attributes,
    pickle_code,
    reduce_cached,
)
from jobrunner.engine.shipping.loading import restore
from jobrunner.engine.shipping.loading.process_settings import read_log_levels, read_settings, read_variables
from jobrunner.support.errors import SpecError
from jobrunner.support.ray_objects import refuse_ray_object

_CHUNK_BYTES = 1 << 20

logger = logging.getLogger(__name__)


class Snapshot:
    """The pickled form of a `Reach`. Paths into `package_roots` are pickled as paths into a worker's copy."""

    def __init__(self, reach: Reach, package_roots: tuple[str, ...]) -> None:
        self.reach = reach
        self.package_roots = package_roots
        self._problems: dict[ReachedValue, str] = {}  # Why these values are not pickled.
        self._too_large: set[ReachedValue] = set()

    def pickle(self, bytes_max: int) -> bytes:
        """Return a pickle that restores the values and loads as the roots. `bytes_max` limits the compressed values.

        Raises SpecError for a value that can be neither shipped nor imported. Errors from pickling the roots propagate.
        """
        # Restore methods before the instances that may need them, and components before their containers.
        reach = self.reach
        values = sorted(reach.reached.values(), key=lambda reached: (reached.has_job_instance, reached.size))
        try:
            pickles = self._pickle_values(values, _LimitedBuffer(bytes_max))
        except Exception:
            self._mark_skipped(values, bytes_max)
            pickles = self._pickle_values(values, _LimitedBuffer(sys.maxsize))

        classes = [self._class_record(number, bytes_max) for number in range(len(reach.classes))]
        numbers = {reached: number for number, reached in enumerate(values)}
        records = [self._value_record(reached, numbers[reached.group]) for reached in values]
        snapshot = restore.SavedJob(
            modules=list(reach.modules.values()),
            submodules=list(reach.submodules),
            classes=classes,
            values=records,
            pickles=pickles,
            has_generators=bool(reach.generators),
            settings=read_settings(),
            variables=read_variables(reach.functions),
            task_modules=list(reach.task_modules),
            log_levels=read_log_levels(value for value in reach.values() if issubclass(type(value), logging.Logger)),
            variable_names=sorted(os.environb),
        )
        return pickle_code(_PickledCall(restore.restore, (msgspec.msgpack.encode(snapshot),)))

    def _value_record(self, reached: ReachedValue, group: int) -> restore.SavedValue:
        name = self.reach.describe(reached)
        _, variable = reached.places[0]
        is_assigned = variable in self.reach.assigned
        problem = self._problems.get(reached, "")

        if problem and reached.handle is not None:
            type_name = f"{reached.handle.__module__}.{reached.handle.__qualname__}"
            logger.warning("%s: a %s cannot be sent to workers; tasks use the one created on import", name, type_name)

        is_in_helper_module = all(
            isinstance(owner, str) and owner not in (self.reach.defining_module, "__main__")
            for owner, _ in reached.places
        )
        # Another module's unpicklable value is usually a client or a pool, so workers accept their own with a warning.
        may_differ = is_in_helper_module and reached not in self._too_large
        # A dict built from a set has a different order in each process.
        fingerprint = self.reach.hasher.fingerprint(reached.value, is_ordered=False) if problem else reached.fingerprint

        return restore.SavedValue(
            name=name,
            places=reached.places,
            fingerprint=fingerprint,
            problem=problem,
            is_assigned=is_assigned,
            may_differ=may_differ,
            group=group,
            memory_writes=reached.memory_writes,
        )

    def _pickle_values(self, values: list[ReachedValue], sink: "_LimitedBuffer") -> bytes:
        earlier: dict[int, int] = {}
        pickler = _SnapshotPickler(sink, self, earlier)
        for number, reached in enumerate(values):
            if reached not in self._problems:
                pickler.dump(reached.value)
            earlier[id(reached.value)] = number
        pickler.dump(self.reach.roots)
        return sink.getvalue()

    def _mark_skipped(self, values: list[ReachedValue], bytes_max: int) -> None:
        """Choose the values to skip: the unpicklable ones, and then the largest ones until the rest fit."""
        earlier: dict[int, int] = {}
        sizes: dict[ReachedValue, int] = {}
        too_large = f"it does not fit into limits.job_bytes_max, which leaves {bytes_max} bytes for it, compressed"
        for number, reached in enumerate(values):
            try:
                sink = _LimitedBuffer(bytes_max)
                _SnapshotPickler(sink, self, earlier).dump(reached.value)
                sizes[reached] = len(zlib.compress(sink.getvalue(), 1))
            except _SizeLimitError:
                self._problems[reached] = too_large
            except SpecError:
                raise
            except Exception as error:
                # Pickling runs user-defined __reduce__ and __getstate__ methods.
                self._problems[reached] = " ".join(f"{type(error).__name__}: {error}".split())
            earlier[id(reached.value)] = number

        total = sum(sizes.values())
        for reached in sorted(filter(self._may_be_imported, sizes), key=lambda reached: -sizes[reached]):
            if total > bytes_max:
                self._problems[reached] = too_large
                total -= sizes[reached]

        # In the order of discovery, so that the error names a variable of the function, not one that it leads to.
        for reached in filter(self._problems.__contains__, self.reach.reached.values()):
            problem = self._problems[reached]
            if problem == too_large:
                self._too_large.add(reached)
            if not self._may_be_imported(reached):
                raise SpecError(
                    f"{self.reach.describe(reached)} cannot be sent to workers: {problem}; build it in setup(), "
                    'or at the top level of a file that starts the job only under `if __name__ == "__main__":`'
                )

    def _may_be_imported(self, reached: ReachedValue) -> bool:
        for owner, name in reached.places:
            place = self.reach.class_places[owner] if isinstance(owner, int) else (owner, name)
            if place is not None and self.reach.modules[str(place[0])].is_importable:
                return True
        return False

    def _class_record(self, number: int, bytes_max: int) -> restore.SavedClass:
        def pickled(value: object) -> bytes:
            sink = _LimitedBuffer(bytes_max)
            _SnapshotPickler(sink, self, {}).dump(value)
            return sink.getvalue()

        cls = self.reach.classes[number]
        # A pickle that creates the class without its attributes.
        skeleton = None
        internals = {}

        # Workers report the error if they need these pickles.
        with contextlib.suppress(Exception):
            constructor, arguments = reduce_class(cls)[:2]
            is_plain = type(cls) in (type, ABCMeta) and not issubclass(cls, tuple)
            # cloudpickle would set `__slots__` only after class creation.
            if is_plain and "__slots__" in vars(cls):
                _, _, _, namespace, *_ = arguments
                namespace["__slots__"] = vars(cls)["__slots__"]
            internals = {name: pickled(value) for name, value in internals_of(cls).items()}
            skeleton = pickled(_PickledCall(constructor, (*arguments[:-2], None, None)))  # Omits a random class id.
        name = f"{cls.__module__}.{cls.__qualname__}"
        return restore.SavedClass(
            name=name,
            place=self.reach.class_places[number],
            shape=self.reach.shapes[number],
            skeleton=None if is_compiled_struct(cls) else skeleton,
            internals=internals,
        )


class _PickledCall:
    """An object that unpickles as the result of a function call."""

    def __init__(self, function: object, arguments: tuple[object, ...]) -> None:
        self._call = function, arguments

    def __reduce__(self) -> tuple[object, ...]:
        return self._call


class _SnapshotPickler(CodePickler):
    """A pickler that stores the job's modules, classes and `earlier` values by reference."""

    def __init__(self, file: io.BytesIO, snapshot: Snapshot, earlier: Mapping[int, int]) -> None:
        super().__init__(file)
        self._modules = snapshot.reach.modules
        self._hasher = snapshot.reach.hasher
        self._earlier = earlier
        self._roots = snapshot.package_roots
        self._source_files = {code.co_filename for code in snapshot.reach.codes}

    def persistent_id(self, value: Any) -> tuple[str, int | str | bytes] | None:
        cls = type(value)
        is_in_package = self._roots and cls in (str, PosixPath) and str(value).startswith(self._roots)
        # Tracebacks keep the submitter's file names.
        if is_in_package and value not in self._source_files:
            return cls.__name__, os.fsencode(value)
        if cls in ATOMS and not is_large_atom(value):
            return None
        if value is sys.argv:
            # The arguments may be secrets, and travel on their own.
            return "argv", ""
        if id(value) in self._hasher.class_numbers:
            return "class", self._hasher.class_numbers[id(value)]
        if cls is ModuleType and value.__name__ in self._modules and sys.modules[value.__name__] is value:
            return "module", value.__name__
        if id(value) in self._earlier:
            return ("value", self._earlier[id(value)])
        return None

    def reducer_override(self, value: Any) -> Any:
        refuse_ray_object(value)
        cls = type(value)

        if cls is FunctionType and not self._hasher.is_library_object(value):
            module = module_of_globals(value)
            if module is None or module.__name__ not in self._modules:
                return self._dynamic_function_reduce(value)
            attributes = function_attributes(value)
            arguments = value.__code__, module, value.__closure__
            return restore.make_function, arguments, attributes, None, None, restore.set_attributes

        if cls is CellType:
            # Filled after creation, to support shared and recursive closures.
            with contextlib.suppress(ValueError):
                return restore.make_cell, (), {"cell_contents": value.cell_contents}, None, None, restore.set_attributes
            return restore.make_cell, ()

        if cls is CachedFunction and not self._hasher.is_library_object(value):
            return reduce_cached(value)

        is_sentinel = cls is getattr(builtins, "sentinel", None)
        # These pickle by name, but workers cannot import a notebook.
        if is_sentinel or is_type_alias(value):
            saved_module = self._modules.get(value.__module__)
            if saved_module is not None and not saved_module.is_importable:
                if is_sentinel:
                    return restore.make_sentinel, (saved_module.name, value.__name__)
                return _reduce_alias(value)

        if value is os.environ:
            return reduce_environment(value)
        if name := global_generator_name(value):
            return global_generator, (name,)
        return library_of(cls).reduce(value) or super().reducer_override(value)


class _SizeLimitError(Exception):
    pass


class _LimitedBuffer(io.BytesIO):
    """A buffer that raises _SizeLimitError once its compressed size exceeds `bytes_max`."""

    def __init__(self, bytes_max: int) -> None:
        super().__init__()
        self._bytes_max = bytes_max
        self._compressor: zlib._Compress | None = None
        self._compressed = 0

    def write(self, data: Any) -> int:
        if hasattr(data, "raw"):
            view = data.raw()
        else:
            view = memoryview(data)
        for start in range(0, len(view), _CHUNK_BYTES):
            chunk = view[start : start + _CHUNK_BYTES]
            super().write(chunk)
            if self._compressor is None and self.tell() > self._bytes_max:
                self._compressor = zlib.compressobj(1)
                # Compression starts only now, so it must catch up.
                chunk = self.getvalue()
            if self._compressor is not None:
                self._compressed += len(self._compressor.compress(chunk) + self._compressor.flush(zlib.Z_SYNC_FLUSH))
                if self._compressed > self._bytes_max:
                    raise _SizeLimitError
        return len(view)


def _reduce_alias(alias: Any) -> tuple[object, ...]:
    if alias.__type_params__:
        cls: Any = type(alias)
        return partial(cls, type_params=alias.__type_params__), (alias.__name__, alias_value(alias))

    # The value is added later, because an alias may be recursive.
    scope = {"__name__": alias.__module__}
    return restore.make_alias, (alias.__name__, scope), (scope, alias_value(alias)), None, None, restore.fill_alias
