"""Groups the input files of a job by directory. Workers report, and masters track, access to whole groups."""

from bisect import bisect_right
from collections.abc import Sequence
from itertools import groupby, takewhile

from jobrunner.planner.plan import Splits
from jobrunner.protocol.values import INPUT_PATHS_MAX, InputPath
from jobrunner.spec.plan_values import InputFile
from jobrunner.storage.urls import shown_url


def group_inputs(files: Sequence[InputFile], splits: Splits) -> tuple[InputPath, ...]:
    """Return at most INPUT_PATHS_MAX runs of neighbouring files, cut at the deepest directory level that allows it.

    Empty files are left out, because no task opens them.
    """
    numbers = [number for number, file in enumerate(files) if file.bytes]
    by_directory = groupby(numbers, key=lambda number: files[number].url.rpartition("/")[0])
    runs = [(directory.split("/"), next(run)) for directory, run in by_directory]
    depth = max((len(parts) for parts, _ in runs), default=0)
    while len(runs) > INPUT_PATHS_MAX and depth > 1:
        depth -= 1
        shorter = [(parts[:depth], first) for parts, first in runs]
        merged = [next(run) for _, run in groupby(shorter, key=lambda run: run[0])]
        if len(merged) == 1:  # Many directories side by side, some of which may be mount points.
            break
        runs = merged
    firsts = [first for _, first in runs[:: -(-len(runs) // INPUT_PATHS_MAX) or 1]]
    paths = []
    for first, end in zip(firsts, [*firsts[1:], len(files)], strict=False):
        urls = [file.url for file in files[first:end] if file.bytes]
        pairs = zip(min(urls).split("/"), max(urls).split("/"), strict=False)
        url = "/".join(part for part, _ in takewhile(lambda pair: pair[0] == pair[1], pairs)) or urls[0]
        partitions = splits.reading(first, end) if len(firsts) > 1 else range(len(splits))
        paths.append(InputPath(shown_url(url), first, partitions.start, partitions.stop))
    return tuple(paths)


def path_of_file(paths: Sequence[InputPath], file: int) -> int:
    """Return the number of the job's path that holds an input file. Path 0 is the output."""
    return max(1, bisect_right(paths, file, key=lambda path: path.file))
