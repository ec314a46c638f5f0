"""Splits of made-up or real files, without a job."""

from collections.abc import Container, Sequence

from jobrunner.client.submission.input_check import StoredFiles
from jobrunner.data.formats.inputs import InputFormat
from jobrunner.data.formats.read_context import ReadContext
from jobrunner.data.formats.textual.text import Text
from jobrunner.engine.planner.splits import InputDivision, plan_splits
from jobrunner.engine.planner.task_goals import SplitRequest
from jobrunner.engine.planner.workloads import Workload
from jobrunner.support.settings.structs import InputSection
from jobrunner.support.spec.plan_values import FileRange, InputFile


class MadeUpFiles(StoredFiles):
    """A probe for files that need not exist. Those at the positions `whole` cannot be cut."""

    def __init__(self, whole: Container[int] = ()) -> None:
        self._whole = whole

    def whole_files(self, files: Sequence[InputFile], format: InputFormat, context: ReadContext) -> set[int]:
        return {position for position in range(len(files)) if position in self._whole}

    def quotes_newlines(self, *arguments: object) -> bool:
        return False

    def compressed_text(self, file: InputFile, codecs: Container[str]) -> None:
        return None


def division_of(files: Sequence[InputFile], section: InputSection, whole: Container[int] = ()) -> InputDivision:
    request = SplitRequest(workloads=[Workload(format=Text())], section=section, slots=lambda: 1)
    return plan_splits(files, request, MadeUpFiles(whole))


def sized_splits(
    sizes: Sequence[int], *, split_bytes: int, files_max: int, whole: Container[int] = ()
) -> list[list[FileRange]]:
    """Return the splits of one input with files of these sizes."""
    files = [InputFile(f"/in/{number}", size, 0) for number, size in enumerate(sizes)]
    section = InputSection(split_bytes=split_bytes, split_files_max=files_max)
    return list(division_of(files, section, whole).splits[0])
