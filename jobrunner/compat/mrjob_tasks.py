"""The mapper, combiner and reducer of an MRJob as filters that run in the task's own process.

As under mrjob's `local` runner, each task executes the script as `__main__`, and every pair passes through the job's
protocols. Those are the bottleneck, so the results of mrjob's own protocols are cached, and JSON takes a shortcut.
"""

import bz2
import contextlib
import gzip
import io
import json
import linecache
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator
from importlib.util import decode_source
from itertools import chain, islice
from operator import itemgetter
from types import ModuleType, NoneType
from typing import Any, BinaryIO, NoReturn, cast

import msgspec
from mrjob import protocol as protocols
from mrjob.job import MRJob

from jobrunner.compat.lines import BLOCK_BYTES, Fields, groups_of, resized, runs_of, whole_lines
from jobrunner.compat.workspace import Workspace
from jobrunner.errors import Fatal, SpecError
from jobrunner.storage.filesystem import open_input

Read = Callable[[bytes], tuple[Any, Any]]
Write = Callable[[Any, Any], bytes]

_CACHE_LINES_MAX = 1 << 18
_CACHED_BYTES_MAX = 100  # Longer lines rarely repeat.
_PAIRS_MAX = 1 << 14  # Per block of output.
_ATOMS = frozenset({str, bytes, int, float, bool, NoneType})
_KEYED = (protocols._KeyCachingProtocol.read, protocols.TextProtocol.read, protocols.BytesProtocol.read)
_DECOMPRESSORS: dict[str, Any] = {".gz": gzip.open, ".bz2": bz2.open}


class _Started(BaseException):
    """Carries the job out of a script that has called its `run()`."""


@contextlib.contextmanager
def _replaced(owner: Any, **attributes: Any) -> Iterator[None]:
    before = {name: getattr(owner, name) for name in attributes}
    try:
        for name, value in attributes.items():
            setattr(owner, name, value)
        yield
    finally:
        for name, value in before.items():
            setattr(owner, name, value)


class Script(msgspec.Struct, frozen=True):
    """An mrjob script. `path` is its location in the submitter, and `job_class` is empty unless the user named one."""

    path: str
    source: bytes
    job_class: str = ""

    @contextlib.contextmanager
    def started(self, file: str, arguments: list[str]) -> Iterator[Any]:
        """Execute the script as `file` until it runs its job, and yield that MRJob. Raises SpecError."""
        module = ModuleType("jobrunner_mrjob_script" if self.job_class else "__main__")
        module.__file__ = file
        linecache.cache[self.path] = (len(self.source), None, decode_source(self.source).splitlines(True), self.path)
        before = sys.modules.get(module.__name__)
        sys.modules[module.__name__] = module  # For pickle and inspect.
        try:
            with _replaced(sys, argv=[file, *arguments], path=[os.path.dirname(file), *sys.path]):
                yield self._execute(module)
        finally:
            del sys.modules[module.__name__]
            if before is not None:
                sys.modules[module.__name__] = before

    def _execute(self, module: ModuleType) -> Any:
        name = os.path.basename(self.path)

        def execute(job: Any) -> NoReturn:
            raise _Started(job)

        def make_runner(job: Any) -> NoReturn:
            raise SpecError(f"SCRIPT: {name} calls make_runner() itself; name the job: {name}:{type(job).__name__}")

        try:
            with _replaced(MRJob, execute=execute, make_runner=make_runner):
                exec(compile(self.source, self.path, "exec", dont_inherit=True), vars(module))
        except _Started as started:
            if not self.job_class:
                return started.args[0]
        classes = {key: one for key, one in vars(module).items() if isinstance(one, type) and issubclass(one, MRJob)}
        own = [key for key, one in classes.items() if one.__module__ == module.__name__]
        chosen = self.job_class or (own[0] if len(own) == 1 else "")
        if chosen not in classes:
            allowed = " or ".join(f"{name}:{key}" for key in own) or "a script with a subclass of MRJob"
            raise SpecError(f"SCRIPT: found no job {chosen or 'to run'} in {name}, allowed: {allowed}")
        return classes[chosen]()


class Function(msgspec.Struct, frozen=True):
    """A filter that runs the "mapper", "combiner" or "reducer" of a step, with its `_init` and `_final` methods.

    arguments:    The options that the job passes through to its tasks.
    imports:      Shipped archives to put on sys.path.
    is_raw:       True for `mapper_raw`, which gets the path of the task's file.
    decompresses: True if `mapper_raw` gets a decompressed copy of a .gz or .bz2 file.
    """

    script: Script
    step: int
    role: str
    arguments: tuple[str, ...]
    imports: tuple[str, ...] = ()
    is_raw: bool = False
    decompresses: bool = False

    def __call__(self, blocks: Iterator[bytes], workspace: Workspace) -> Iterator[bytes]:
        return whole_lines(self._output(blocks, workspace), workspace.task.plan.input.line_bytes_max)

    def _output(self, blocks: Iterator[bytes], workspace: Workspace) -> Iterator[bytes]:
        from jobrunner.runtime.user_code import ProgressMeter

        def watch(items: Iterable[Any]) -> Iterator[Any]:
            return ProgressMeter(workspace.task.progress).watch(items)

        stdout, stderr = _Lines(), workspace.reporter()
        streams = {"stdout": _text_stream(stdout, "strict"), "stderr": _text_stream(stderr, "backslashreplace")}
        with _replaced(sys, **streams):
            job = self._job(workspace)
            job.sandbox(_NoInput(), stdout, stderr)
            read, write = job.pick_protocols(self.step, self.role)
            pairs = watch(self._pairs(job, read, blocks, watch))
        encode = _Encoder(write, stdout.pieces, caches=self.role == "mapper")
        count = 1
        while count:
            with _replaced(sys, **streams):  # Only while the job's code runs, because filters take turns.
                is_done = not encode(islice(pairs, count))
            block = b"".join(stdout.pieces)
            stdout.pieces.clear()
            yield block
            count = 0 if is_done else min(2 * count, _PAIRS_MAX) if len(block) < BLOCK_BYTES else count // 2 or 1
        stderr.finish()
        for _ in blocks:  # Reading the input to its end also checks that it has not changed.
            pass

    def _job(self, workspace: Workspace) -> Any:
        """Return a new instance of the job. The first call of an attempt enters the workspace and runs the script."""
        arguments = [f"--step-num={self.step}", f"--{self.role}", *self.arguments]
        if self.is_raw:
            arguments += [self._local_file(workspace.input_file, workspace), workspace.input_file]
        if "mrjob" in workspace.loaded:
            with _replaced(sys, argv=[sys.argv[0], *arguments]):
                return workspace.loaded["mrjob"]()
        workspace.callback(os.environ.update, dict(os.environ))  # Callbacks run in reverse order.
        workspace.callback(os.environ.clear)
        os.environ.update(workspace.environment)
        workspace.enter_context(contextlib.chdir(workspace.directory))
        paths = [os.path.join(workspace.directory, name) for name in self.imports]
        workspace.enter_context(_replaced(sys, path=[*paths, *sys.path]))
        file = os.path.join(workspace.directory, os.path.basename(self.script.path))
        job = workspace.enter_context(self.script.started(file, arguments))
        workspace.loaded["mrjob"] = type(job)
        return job

    def _local_file(self, url: str, workspace: Workspace) -> str:
        stem, extension = os.path.splitext(name := os.path.basename(url))
        decompress = _DECOMPRESSORS.get(extension) if self.decompresses else None
        if os.path.isabs(url) and not decompress:
            return url
        path = os.path.join(workspace.temporary, stem if decompress else name)
        with open_input(url) as stored, open(path, "wb") as copy:
            source = decompress(stored) if decompress else stored
            while data := source.read(BLOCK_BYTES):
                copy.write(data)
                workspace.task.progress()
        return path

    def _pairs(self, job: Any, read: Read, blocks: Iterator[bytes], watch: Callable[..., Any]) -> Iterable[Any]:
        """Return the lazy results of the job's functions."""
        blocks = (re.sub(rb"\r+\n", b"\n", block) if b"\r\n" in block else block for block in blocks)
        method = {"mapper": "map_pairs", "combiner": "combine_pairs", "reducer": "reduce_pairs"}[self.role]
        is_keyed = getattr(read, "__func__", None) in _KEYED and getattr(type(job), method) is getattr(MRJob, method)
        if self.role == "mapper" or not is_keyed:
            lines = chain.from_iterable(block.split(b"\n")[:-1] for block in resized(blocks, BLOCK_BYTES))
            return cast("Iterable[Any]", getattr(job, method)(watch(map(_faster_read(read), lines)), self.step))
        decode = _Decoded(_faster_read(read)).__getitem__ if _is_pure(read) else read
        return _reduce(job.steps()[self.step], self.role, groups_of(watch(runs_of(blocks, Fields()))), decode)


def _reduce(step: Any, role: str, groups: Iterable[tuple[bytes, Iterator[bytes]]], decode: Read) -> Iterator[Any]:
    """Call a combiner or reducer for each encoded key. mrjob would merge adjacent keys that are equal, as 1 and 1.0."""
    function, value_of = step[role], itemgetter(1)
    if step[f"{role}_init"]:
        yield from step[f"{role}_init"]() or ()
    for _, lines in groups:
        key, first = decode(next(lines))
        yield from function(key, chain((first,), map(value_of, map(decode, lines)))) or ()
    if step[f"{role}_final"]:
        yield from step[f"{role}_final"]() or ()


class _Lines(io.RawIOBase):
    """The job's stdout. What it prints is part of its output, as under mrjob."""

    def __init__(self) -> None:
        self.pieces: list[bytes] = []

    def writable(self) -> bool:
        return True

    def close(self) -> None:
        """Stay open, even if a wrapper of this stream is discarded."""

    def write(self, data: Any) -> int:
        self.pieces.append(bytes(data))
        return len(data)


class _NoInput(io.RawIOBase):
    """The job's stdin, which must not seem to be empty."""

    def readinto(self, buffer: Any) -> NoReturn:
        raise Fatal("the job reads self.stdin, but gets its input only through its functions; use mapper_raw() instead")


def _text_stream(raw: io.RawIOBase, errors: str) -> io.TextIOWrapper:
    return io.TextIOWrapper(cast(BinaryIO, raw), "utf-8", errors, write_through=True)


def _is_pure(method: Any) -> bool:
    """Return whether a protocol's method is mrjob's own, so that its result depends only on its arguments."""
    return type(getattr(method, "__self__", None)).__module__ == protocols.__name__


class _Decoded(dict[bytes, tuple[Any, Any]]):
    """The pair of each line. It keeps those that cannot be modified."""

    def __init__(self, read: Read) -> None:
        self._read = read

    def __missing__(self, line: bytes) -> tuple[Any, Any]:
        pair = self._read(line)
        if type(pair[0]) in _ATOMS and type(pair[1]) in _ATOMS and len(line) <= _CACHED_BYTES_MAX:
            if len(self) >= _PAIRS_MAX:  # The lines are sorted, so old ones do not return.
                self.clear()
            self[line] = pair
        return pair


class _Encoder(dict[tuple[str, int], bytes]):
    """Appends the lines of pairs to a list. If it `caches`, it keeps the line of each pair of a str and an int."""

    def __init__(self, write: Write, lines: list[bytes], *, caches: bool) -> None:
        self._write, self._lines = _faster_write(write), lines
        self._cached_type = int if caches and _is_pure(write) else None

    def __call__(self, pairs: Iterable[Any]) -> bool:
        """Encode pairs, and return whether there were any."""
        append, write, cached_type = self._lines.append, self._write, self._cached_type
        key: object = self
        for key, value in pairs:
            if type(value) is cached_type and type(key) is str:
                append(self[key, value])
            else:
                append(write(key, value) + b"\n")
        return key is not self

    def __missing__(self, pair: tuple[str, int]) -> bytes:
        line = self._write(*pair) + b"\n"
        if len(line) <= _CACHED_BYTES_MAX:
            if len(self) >= _CACHE_LINES_MAX:
                self.clear()
            self[pair] = line
        return line


# For small values, json.loads and json.dumps spend most of their time in Python around the C scanner and encoder. These
# two call them directly. They are undocumented, so the protocol takes over after any error, and raises its own.


def _is_standard_json(method: Any) -> bool:
    return type(getattr(method, "__self__", None)) is protocols.StandardJSONProtocol


def _faster_read(read: Read) -> Read:
    scan = getattr(json.JSONDecoder(), "scan_once", None)
    if not _is_standard_json(read) or scan is None:
        return read

    def read_json(line: bytes) -> tuple[Any, Any]:
        try:
            text = line.decode()
            key, end = scan(text, 0)
            if end == text.index("\t"):
                value, end = scan(text, end + 1)
                if end == len(text):
                    return key, value
        except Exception:
            pass
        return read(line)

    return read_json


def _faster_write(write: Write) -> Write:
    if not _is_standard_json(write):
        return write
    quote, join = json.encoder.encode_basestring_ascii, "".join
    try:
        make = cast(Any, json.encoder).c_make_encoder
        encode = make(None, json.JSONEncoder().default, quote, None, ": ", ", ", False, False, True)
    except (AttributeError, TypeError):
        return write

    def write_json(key: Any, value: Any) -> bytes:
        try:
            first = quote(key) if type(key) is str else join(encode(key, 0))
            return f"{first}\t{value if type(value) is int else join(encode(value, 0))}".encode()
        except Exception:
            pass
        return write(key, value)

    return write_json
