"""The mapper, combiner and reducer of an MRJob as filters, which transform blocks of lines in the task's own process.

As under mrjob's `local` runner, each task executes the script as `__main__`, and every pair passes through the job's
protocols (mrjob's line encodings). These are the bottleneck, so the built-in ones have equivalent fast paths here.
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
from collections.abc import Callable, Generator, Iterable, Iterator
from importlib.util import decode_source
from itertools import chain, islice, repeat
from operator import itemgetter
from types import ModuleType
from typing import Any, BinaryIO, NoReturn, TypeVar, cast

import msgspec
from mrjob import protocol as protocols
from mrjob.job import MRJob

from jobrunner.compat.lines import (
    BLOCK_BYTES,
    CombinedBlock,
    FieldSplit,
    groups_of,
    resize_blocks,
    runs_of,
    whole_lines,
)
from jobrunner.compat.workspace import Workspace
from jobrunner.data.storage.filesystem import open_input
from jobrunner.engine.runtime.progress import with_progress
from jobrunner.support.errors import NonRetryableError, SpecError

Pair = tuple[Any, Any]
Read = Callable[[bytes], Pair]
Write = Callable[[object, object], bytes]
Item = TypeVar("Item")

_NO_KEY = object()

# Lines are decoded in blocks that fit in the CPU cache.
_DECODED_BYTES = 1 << 16

_PAIRS_MAX = 1 << 14  # The maximum number of pairs in one block of output.
_KEYED_READS = (protocols._KeyCachingProtocol.read, protocols.TextProtocol.read, protocols.BytesProtocol.read)
_DECOMPRESSORS: dict[str, Callable[[BinaryIO], io.BufferedIOBase]] = {".gz": gzip.open, ".bz2": bz2.open}


class _ScriptExit(BaseException):
    """Raised when a script calls `run()`, to stop the script and hand over its job."""


@contextlib.contextmanager
def _patched(owner: object, **attributes: object) -> Iterator[None]:
    originals = {name: getattr(owner, name) for name in attributes}
    try:
        for name, value in attributes.items():
            setattr(owner, name, value)
        yield
    finally:
        for name, value in originals.items():
            setattr(owner, name, value)


class Script(msgspec.Struct, frozen=True):
    """An mrjob script. `path` is its location in the submitter, and `job_class` is empty unless the user named one."""

    path: str
    source: bytes
    job_class: str = ""

    @contextlib.contextmanager
    def started(self, file: str, arguments: list[str]) -> Iterator[MRJob]:
        """Execute the script as `file` until it runs its job, and yield that MRJob. Raises SpecError."""
        if self.job_class:
            module = ModuleType("jobrunner_mrjob_script")
        else:
            module = ModuleType("__main__")
        module.__file__ = file
        lines = decode_source(self.source).splitlines(keepends=True)
        linecache.cache[self.path] = (len(self.source), None, lines, self.path)
        previous_module = sys.modules.get(module.__name__)
        sys.modules[module.__name__] = module  # For pickle and inspect.
        try:
            with _patched(sys, argv=[file, *arguments], path=[os.path.dirname(file), *sys.path]):
                yield self._execute(module)
        finally:
            del sys.modules[module.__name__]
            if previous_module is not None:
                sys.modules[module.__name__] = previous_module

    def _execute(self, module: ModuleType) -> MRJob:
        name = os.path.basename(self.path)

        def execute(job: MRJob) -> NoReturn:
            raise _ScriptExit(job)

        def make_runner(job: MRJob) -> NoReturn:
            raise SpecError(f"SCRIPT: {name} calls make_runner() itself; name the job: {name}:{type(job).__name__}")

        try:
            with _patched(MRJob, execute=execute, make_runner=make_runner):
                exec(compile(self.source, self.path, "exec", dont_inherit=True), vars(module))
        except _ScriptExit as started:
            if not self.job_class:
                return started.args[0]
        classes = {
            key: value for key, value in vars(module).items() if isinstance(value, type) and issubclass(value, MRJob)
        }
        defined = [key for key, job_class in classes.items() if job_class.__module__ == module.__name__]
        chosen = self.job_class
        if not chosen and len(defined) == 1:
            chosen = defined[0]
        if chosen not in classes:
            choices = " or ".join(f"{name}:{key}" for key in defined) or "a script with a subclass of MRJob"
            raise SpecError(f"{name} has no job {chosen or 'to run'}; pass {choices}")
        return classes[chosen]()


class StepFunction(msgspec.Struct, frozen=True):
    """A filter that runs the "mapper", "combiner" or "reducer" of a step, with its `_init` and `_final` methods.

    arguments:    The options that the job passes through to its tasks.
    imports:      Shipped archives to put on sys.path.
    is_raw:       True for `mapper_raw`, which gets the path of the task's file.
    decompresses: True if `mapper_raw` gets a decompressed copy of a .gz or .bz2 file.
    may_regroup:  True for a mapper whose output is sorted, so that only the order within each key matters.
    combiner:     The combiner that follows a mapper, if it can be called directly with groups of values.
    """

    script: Script
    step: int
    role: str
    arguments: tuple[str, ...]
    imports: tuple[str, ...] = ()
    is_raw: bool = False
    decompresses: bool = False
    may_regroup: bool = False
    combiner: "StepFunction | None" = None

    def __call__(self, blocks: Iterator[bytes], workspace: Workspace) -> Iterator[bytes]:
        run = _FunctionRun(self, workspace)
        pairs = run.results(blocks)
        if self.may_regroup and run.can_group_before_encoding:
            pairs = yield from self._grouped(run, pairs, workspace)
        yield from run.encoded(pairs)

        # Reading the input to its end also checks that it has not changed.
        for _ in blocks:
            pass

    def _grouped(
        self, run: "_FunctionRun", pairs: Iterator[Pair], workspace: Workspace
    ) -> Generator[bytes, None, Iterator[Pair]]:
        """Group and yield the leading (str, int) pairs, which counting jobs emit. Return the remaining pairs."""
        from jobrunner.compat.mrjob_groups import Grouper  # Lazy, so that submitters need not import pyarrow.

        limits = workspace.task.plan.stage(workspace.task.stage).shuffle
        grouper = Grouper(pairs, 2 * limits.buffer_bytes, run.printed)
        while not grouper.is_done:
            with run.redirected():
                groups = grouper.take()
            if groups is None:
                continue
            combiner = None
            if self.combiner is not None:
                combiner = _FunctionRun(self.combiner, workspace)
            if combiner is not None and combiner.groups_by_first_field:
                results = combiner.call(combiner.report_progress((key, iter(values)) for key, values in groups))
                yield from map(CombinedBlock, combiner.encoded(results))  # Marks the blocks as already combined.
            else:
                yield from run.encoded_groups(groups)
        return grouper.rest

    def new_job(self, workspace: Workspace) -> MRJob:
        """Return a new MRJob. An attempt's first call enters the attempt's private directory and runs the script."""
        arguments = [f"--step-num={self.step}", f"--{self.role}", *self.arguments]
        if self.is_raw:
            arguments += [self._local_file(workspace.input_file, workspace), workspace.input_file]

        # The job's class, which an earlier call of this attempt has cached.
        if "mrjob" in workspace.loaded:
            with _patched(sys, argv=[sys.argv[0], *arguments]):
                return workspace.loaded["mrjob"]()
        # Callbacks run in reverse order.
        workspace.callback(os.environ.update, dict(os.environ))
        workspace.callback(os.environ.clear)
        os.environ.update(workspace.environment)
        workspace.enter_context(contextlib.chdir(workspace.directory))
        paths = [os.path.join(workspace.directory, name) for name in self.imports]
        workspace.enter_context(_patched(sys, path=[*paths, *sys.path]))
        file = os.path.join(workspace.directory, os.path.basename(self.script.path))
        job = workspace.enter_context(self.script.started(file, arguments))
        workspace.loaded["mrjob"] = type(job)
        return job

    def _local_file(self, url: str, workspace: Workspace) -> str:
        name = os.path.basename(url)
        stem, extension = os.path.splitext(name)
        decompress = None
        if self.decompresses:
            decompress = _DECOMPRESSORS.get(extension)
        if os.path.isabs(url) and not decompress:
            return url
        if decompress:
            name = stem
        path = os.path.join(workspace.temporary, name)
        with open_input(url) as stored, open(path, "wb") as copy:
            source: BinaryIO | io.BufferedIOBase = stored
            if decompress:
                source = decompress(stored)
            while data := source.read(BLOCK_BYTES):
                copy.write(data)
                workspace.task.progress()
        return path


class _FunctionRun:
    def __init__(self, function: StepFunction, workspace: Workspace) -> None:
        self._role = function.role
        self._step = function.step
        self._task = workspace.task

        self._stdout = _CapturedStdout()
        self._stderr = workspace.reporter()  # Parses Hadoop's "reporter:" lines, which update counters.
        self.printed = self._stdout.pieces
        self._text_stdout = _text_stream(self._stdout, "strict")
        self._text_stderr = _text_stream(self._stderr, "backslashreplace")

        with self.redirected():
            self._job = function.new_job(workspace)
            self._job.sandbox(_UnreadableStdin(), self._stdout, self._stderr)
            read, write = self._job.pick_protocols(self._step, self._role)
        self._read = _faster_read(read)
        self._write = _faster_write(write)

        self._method = {"mapper": "map_pairs", "combiner": "combine_pairs", "reducer": "reduce_pairs"}[self._role]
        is_inherited = getattr(type(self._job), self._method) is getattr(MRJob, self._method)
        self._calls_mapper = self._role == "mapper" and is_inherited and not function.is_raw
        read_function = getattr(read, "__func__", None)
        self._reads_text = read_function is protocols.TextValueProtocol.read
        self.groups_by_first_field = self._role != "mapper" and is_inherited and read_function in _KEYED_READS
        self.can_group_before_encoding = _is_pure(write) and isinstance(write.__self__, protocols._KeyCachingProtocol)

    def redirected(self) -> contextlib.AbstractContextManager[None]:
        """Capture what the job prints. Use it only while the job's code runs, because filters are interleaved."""
        return _patched(sys, stdout=self._text_stdout, stderr=self._text_stderr)

    def report_progress(self, items: Iterable[Item]) -> Iterator[Item]:
        return with_progress(items, self._task.progress)

    def results(self, blocks: Iterator[bytes]) -> Iterator[Pair]:
        """Return the lazy results of the job's functions."""
        blocks = map(_strip_trailing_cr, blocks)
        # Unlike mrjob, this compares encoded keys, so 1 and 1.0 form separate groups.
        if self.groups_by_first_field:
            groups = groups_of(self.report_progress(runs_of(blocks, FieldSplit())))
            return self.call(self._decoded(groups))
        pairs = self.report_progress(chain.from_iterable(map(self._pairs_of, resize_blocks(blocks, _DECODED_BYTES))))
        if self._calls_mapper:
            return self.call(pairs)
        with self.redirected():
            return self.report_progress(getattr(self._job, self._method)(pairs, self._step))

    def _pairs_of(self, block: bytes) -> Iterator[Pair]:
        if self._reads_text:
            # The protocol reads such lines as Latin-1.
            with contextlib.suppress(UnicodeDecodeError):
                return zip(repeat(None), block.decode().split("\n")[:-1])

        # map() would hide a StopIteration in _read.
        return (self._read(line) for line in block.split(b"\n")[:-1])

    def _decoded(self, groups: Iterable[tuple[bytes, Iterator[bytes]]]) -> Iterator[tuple[object, Iterator[object]]]:
        value_of = itemgetter(1)
        for _, lines in groups:
            key, first = self._read(next(lines))
            yield key, chain((first,), map(value_of, map(self._read, lines)))

    def call(self, arguments: Iterable[Pair]) -> Iterator[Pair]:
        """Return the lazy results of the function for each key and its value or values, as mrjob's own loop would."""

        def results() -> Iterator[Iterable[Pair]]:
            step = self._job.steps()[self._step]
            function = step[self._role]
            init = step[f"{self._role}_init"]
            final = step[f"{self._role}_final"]
            if init:
                yield init() or ()
            for key, value in arguments:
                yield function(key, value) or ()
            if final:
                yield final() or ()

        return self.report_progress(chain.from_iterable(results()))

    def encoded_groups(self, groups: Iterable[tuple[str, list[int]]]) -> Iterator[bytes]:
        def lines() -> Iterator[bytes]:
            for key, values in self.report_progress(groups):
                if values.count(values[0]) < len(values):
                    yield from (self._write(key, value) + b"\n" for value in values)
                    continue
                line = self._write(key, values[0]) + b"\n"
                step = BLOCK_BYTES // len(line) + 1
                for remaining in range(len(values), 0, -step):
                    yield line * min(remaining, step)

        return resize_blocks(lines(), BLOCK_BYTES)

    def encoded(self, pairs: Iterator[Pair]) -> Iterator[bytes]:
        """Yield blocks of encoded pairs, interleaved with any lines that the job prints."""
        return whole_lines(self._pieces(pairs), self._task.plan.input.line_bytes_max)

    def _pieces(self, pairs: Iterator[Pair]) -> Iterator[bytes]:
        pieces = self.printed
        write = self._write
        count = 1
        key: object = None
        # It stays _NO_KEY if there are no more pairs.
        while key is not _NO_KEY:
            key = _NO_KEY
            with self.redirected():
                for key, value in islice(pairs, count):
                    pieces.append(write(key, value) + b"\n")
            block = b"".join(pieces)
            pieces.clear()
            yield block
            if len(block) < BLOCK_BYTES:
                count = min(2 * count, _PAIRS_MAX)
            else:
                count = max(1, count // 2)
        self._stderr.finish()


def _strip_trailing_cr(block: bytes) -> bytes:
    if b"\r\n" not in block:
        return block
    return re.sub(rb"\r+\n", b"\n", block)


class _CapturedStdout(io.RawIOBase):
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


class _UnreadableStdin(io.RawIOBase):
    """The job's stdin. Reading it raises, because an empty stream would silently give a wrong result."""

    def readinto(self, buffer: Any) -> NoReturn:
        raise NonRetryableError(
            "the job reads self.stdin, but gets its input only through its functions; use mapper_raw() instead"
        )


def _text_stream(raw: io.RawIOBase, errors: str) -> io.TextIOWrapper:
    return io.TextIOWrapper(cast(BinaryIO, raw), "utf-8", errors, write_through=True)


def _is_pure(method: object) -> bool:
    """Return whether a protocol's method is mrjob's own, so that its result depends only on its arguments."""
    return type(getattr(method, "__self__", None)).__module__ == "mrjob.protocol"


# For small values, json.loads and json.dumps spend most of their time in Python around the C scanner and encoder.
# The functions below call those directly. Both are undocumented, so after any error the protocol handles the pair.


def _is_standard_json(method: object) -> bool:
    return type(getattr(method, "__self__", None)) is protocols.StandardJSONProtocol


def _faster_read(read: Read) -> Read:
    scan = getattr(json.JSONDecoder(), "scan_once", None)
    if not _is_standard_json(read) or scan is None:
        return read

    def read_json(line: bytes) -> Pair:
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
    quote = json.encoder.encode_basestring_ascii
    join = "".join
    try:
        make = cast(Any, json.encoder).c_make_encoder
        encode = make(None, json.JSONEncoder().default, quote, None, ": ", ", ", False, False, True)
    except AttributeError, TypeError:
        return write

    def write_json(key: object, value: object) -> bytes:
        try:
            if type(key) is str:
                first = quote(key)
            else:
                first = join(encode(key, 0))
            if type(value) is int:
                return f"{first}\t{value}".encode()
            return f"{first}\t{join(encode(value, 0))}".encode()
        except Exception:
            pass
        return write(key, value)

    return write_json
