"""The parts of an inline run's finished tasks, which it converts if a later task widens the output's schema.

An inline run keeps no finished work, so it reads the staged files themselves.
"""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from jobrunner.commit.directory.attempt import OutputWriter
from jobrunner.engine.resume.stores import file_chunks
from jobrunner.engine.runtime.finished_parts import FinishedPart, ReuseError
from jobrunner.engine.runtime.outputs import OutputObserver
from jobrunner.support.system.files import open_with_named_errors


class LocalParts(OutputObserver):
    """The files of one attempt. The names of its temporary files start with `prefix`."""

    def __init__(self, prefix: Path) -> None:
        self._prefix = prefix
        self._writers: list[tuple[str, OutputWriter]] = []
        self._paths: dict[str, str] = {}  # The staged file or a local copy, by the part's name.

    def on_file(self, output: str, writer: OutputWriter) -> None:
        self._paths[writer.name] = writer.path or f"{self._prefix}.{len(self._writers)}"
        self._writers.append((output, writer))
        # The upload of a staged file cannot be read before the commit.
        if not writer.path:
            writer.on_write = partial(_append, self._paths[writer.name])

    def on_row_copy(self, writer: OutputWriter) -> Callable[[bytes], None]:
        return partial(_append, self._row_copy_path(len(self._writers) - 1))

    def _row_copy_path(self, number: int) -> str:
        return f"{self._prefix}.{number}.rows"

    def parts(self) -> Iterator[FinishedPart]:
        for number, (output, writer) in enumerate(self._writers):
            content = partial(_chunks, self._paths[writer.name])
            yield FinishedPart(writer.describe(output), content, partial(_chunks, self._row_copy_path(number)))


def _append(path: str, data: bytes | memoryview) -> None:
    with open_with_named_errors(path, "a") as file:
        file.write(data)


def _chunks(path: str) -> Iterator[bytes]:
    try:
        yield from file_chunks(path)
    except FileNotFoundError:
        raise ReuseError("their output was not kept") from None
