"""What a Hadoop task provides to its programs: a working directory, an environment, and the `reporter:` protocol."""

import contextlib
import io
import os
import re
import sys
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from jobrunner.compat.properties import environment_of
from jobrunner.data.storage.urls import shown_url
from jobrunner.engine.functions.context import NAME_CHARS_MAX, SplitInfo, Task, task
from jobrunner.protocol.values import TaskKind
from jobrunner.support.errors import NonRetryableError
from jobrunner.support.spec.plan_values import InputFile

# How much of the end of stderr is kept for a failure message.
_TAIL_CHARS = 1_500

# A longer line on stderr is logged in parts.
_LINE_BYTES_MAX = 1 << 16

_COUNTER = re.compile(r"counter:([^,]*),([^,]*),([+-]?\d+)\s*", re.ASCII)


class TaskSetup(msgspec.Struct, frozen=True):
    """The part of a Workspace that is the same for all tasks of a step.

    files:        Names of the shipped files, directories and archives.
    properties:   The job's Hadoop properties.
    variables:    Further environment variables, which take precedence.
    reduce_stage: The name of the step's reduce stage, or "".
    file_scheme:  The prefix of a local input file's path in the environment.
    """

    files: tuple[str, ...]
    properties: dict[str, str]
    variables: dict[str, str]
    reduce_stage: str = ""
    file_scheme: str = "file:"


class Workspace(contextlib.ExitStack):
    """The directories and environment of one attempt. Its mapper, combiner or reducer registers cleanup with it.

    Unlike the directory that all tasks of a job share, `directory` is private, because programs write to it.
    """

    def __init__(self, setup: TaskSetup) -> None:
        super().__init__()
        self.task: Task = task()
        self.directory = os.path.join(self.task.scratch_directory, "work")
        self.temporary = os.path.join(self.task.scratch_directory, "tmp")
        self._extra_output = os.path.join(self.task.scratch_directory, "output")
        self.loaded: dict[str, Any] = {}  # State that filters (mappers, combiners, reducers) cache in this attempt.
        self._setup = setup
        self._log = sys.stderr
        for directory in (self.directory, self.temporary, self._extra_output):
            os.mkdir(directory)
        for name in setup.files:
            os.symlink(self.task.file(name), os.path.join(self.directory, name))
            self.make_executable(name)
        self.environment = environment_of(setup.properties | self._task_properties()) | setup.variables

    @property
    def input_file(self) -> str:
        """The path or URL of a map task's file, as it was listed: a symbolic link is not resolved."""
        plan = self.task.plan
        file = plan.split(plan.split_index(self.task.attempt_id)).files[0]
        is_link = isinstance(file, InputFile) and file.link
        url: str = file.link if is_link else file.url
        return url

    def make_executable(self, path: str) -> None:
        """Allow a shipped file to be executed, as Hadoop does. Any other path is left alone."""
        name = os.path.normpath(path).partition("/")[0]
        path = os.path.realpath(os.path.join(self.directory, path))
        if name in self._setup.files and os.path.isfile(path) and not os.access(path, os.X_OK):
            root = os.path.realpath(self.task.file(name))
            # An archive may contain links to other files.
            if os.path.commonpath([root, path]) == root:
                os.chmod(path, 0o555)

    def refuse_extra_output(self) -> None:
        """Raise NonRetryableError if the task has written files that Hadoop would add to the job's output."""
        if names := sorted(os.listdir(self._extra_output)):
            fix = "write only to stdout, or use Job(outputs=...) for several outputs"
            raise NonRetryableError(
                f"mapreduce_task_output_dir is not supported, but the task wrote {names[0]!r} there; {fix}"
            )

    def reporter(self) -> "Reporter":
        """Return a new stream for a filter's stderr."""
        prefix = self._setup.properties.get("stream.stderr.reporter.prefix", "reporter:")
        return Reporter(self.task, prefix, self._log.write)

    def _task_properties(self) -> dict[str, str]:
        task = self.task
        plan = self.task.plan
        reduce_stage = self._setup.reduce_stage
        is_map = task.stage != reduce_stage

        # Each Hadoop job has one map stage.
        map_stages = [stage for stage in plan.stages if stage.kind is TaskKind.MAP]
        stage_plan = plan.stage(task.stage)
        map_stage = stage_plan if is_map else plan.stage(stage_plan.edges[0].source)

        # Programs parse these ids, so they have Hadoop's form.
        job = f"{zlib.crc32(task.job.encode())}_{map_stages.index(map_stage) + 1:04d}"
        name = f"{job}_{'m' if is_map else 'r'}_{task.partition:06d}"

        properties = {
            "mapreduce.job.id": f"job_{job}",
            "mapreduce.job.name": plan.name,
            "mapreduce.job.maps": str(map_stage.tasks),
            "mapreduce.job.reduces": str(plan.stage(reduce_stage).tasks if reduce_stage else 0),
            "mapreduce.job.local.dir": self.temporary,
            "mapreduce.task.id": f"task_{name}",
            "mapreduce.task.attempt.id": f"attempt_{name}_{task.attempt}",
            "mapreduce.task.partition": str(task.partition),
            "mapreduce.task.ismap": str(is_map).lower(),
            "mapreduce.task.output.dir": self._extra_output,
            "mapreduce.task.timeout": str(plan.attempt.timeout_ms),
            "mapreduce.output.fileoutputformat.outputdir": self._uri(shown_url(plan.output.url)),
        }

        if isinstance(task.split, SplitInfo):
            properties["mapreduce.map.input.file"] = self._uri(self.input_file)
            properties["mapreduce.map.input.start"] = str(task.split.start)
            properties["mapreduce.map.input.length"] = str(task.split.length)
        return properties

    def _uri(self, url: str) -> str:
        path = url.removeprefix("file://")
        if "://" in path:
            return url
        return self._setup.file_scheme + path


class Reporter(io.RawIOBase):
    """A filter's stderr. It applies `reporter:` lines, and passes all others to the attempt's log."""

    def __init__(self, task: Task, prefix: str, log: Callable[[str], object]) -> None:
        self._task = task
        self._prefix = prefix
        self._log = log
        self._partial_line = b""
        self._tail = ""
        self._status = ""

    def writable(self) -> bool:
        return True

    def close(self) -> None:
        """Stay open, even if a wrapper of this stream is discarded."""

    def write(self, data: Any) -> int:
        *lines, self._partial_line = (self._partial_line + bytes(data)).split(b"\n")
        for line in lines:
            self._handle(line.decode("utf-8", "backslashreplace"))
        if len(self._partial_line) > _LINE_BYTES_MAX:
            self.finish()
        self._task.progress()
        return len(data)

    def finish(self) -> None:
        """Handle an unterminated last line."""
        if self._partial_line:
            line = self._partial_line
            self._partial_line = b""
            self._handle(line.decode("utf-8", "backslashreplace"))

    def summary(self) -> str:
        """Describe the end of the stream, for a failure message."""
        self.finish()
        status = ""
        if self._status:
            status = f"its last status was {self._status!r:.100}; "
        tail = self._tail.strip()
        if tail:
            return f"{status}its stderr ends with: {tail}"
        return f"{status}its stderr is empty"

    def _handle(self, line: str) -> None:
        if line.startswith(self._prefix):
            report = line[len(self._prefix) :]
            if match := _COUNTER.fullmatch(report):
                group, name, amount = match.groups()
                self._task.counter(f"{group.lstrip()}/{name}"[:NAME_CHARS_MAX]).add(int(amount))
                return
            if report.startswith("status:"):
                self._status = report.removeprefix("status:").strip()
                return
        self._log(f"{line}\n")
        self._tail = f"{self._tail}{line}\n"[-_TAIL_CHARS:]


# Takes blocks of lines, and yields blocks of lines. It must not keep state between calls, except in the workspace.
Filter = Callable[[Iterator[bytes], Workspace], Iterator[bytes]]
