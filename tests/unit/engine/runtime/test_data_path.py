"""Randomized jobs run through the map, merge and reduce code and compared with plain Python.

Buffers are so small that everything spills, is merged in several passes, and is split in the middle of a key. Each case
is determined by its seed, so `play(17)` reproduces case 17.
"""

import io
import random
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
import pyarrow as pa
import pytest

from jobrunner import Collect, Count, CountDistinct, First, Identity, Max, Mean, Min, Sum, TopK, batch, whole_split
from jobrunner.data.formats.textual.text import Text, TextWriter
from jobrunner.engine.functions.keys import encode_key
from jobrunner.engine.functions.total_order import choose_range_bounds
from jobrunner.engine.graph.stages import StageFunctions
from jobrunner.engine.planner.plan import AttemptPlan, JobPlan, Splits, StagePlan
from jobrunner.engine.runtime import ipc
from jobrunner.engine.runtime.map_task import run_map
from jobrunner.engine.runtime.reduce_task import run_reduce
from jobrunner.protocol.values import TaskKind
from jobrunner.protocol.worker import BlockOwner, EdgeInput, MapOutputs, MapResult, Start
from jobrunner.support.ids import AttemptId, Hash, JobId, SessionId, StageName, Token
from jobrunner.support.settings.structs import OutputSection
from jobrunner.support.spec.plan_values import FileRange, InputFile, InputPlan, OutputPlan, ShufflePlan
from tests.support.inline.shuffle_pipeline import key_order, model
from tests.support.masters.stage_graphs import shuffle_from

TEXTS = ["", "a", "b", "ab", "abcdefgh", "abcdefghi", "é", "longer than eight", "a\x00", "\x06"]
KEYS: list[list[Any]] = [
    TEXTS,
    [b"", b"\x00", b"a", b"\x00\xff"],
    [0, 1, -1, 1 << 62],
    [0.5, -0.0, 0.0],
    ["1", 1, True, 1.0, None, (1,), 1 << 80],
]
NUMBERS: list[list[Any]] = [[1], [0, 300, -7], [0.5, -2.25, -0.0], [(1 << 63) - 1, 1 << 62]]
REDUCERS = [Sum(), Sum(), Mean(), Min(), Max(), First(), Count(), CountDistinct(), TopK(2), Identity(), Collect()]

Pairs = list[tuple[Any, Any]]


class Case:
    """One job: its pairs by map and line, and how they are emitted, partitioned and reduced."""

    def __init__(self, seed: int, home: Path) -> None:
        self.chance = chance = random.Random(seed)
        self.home = home
        self.reduce = chance.choice(REDUCERS)
        self.reducers = chance.randint(1, 4)
        self.form = chance.choice([self.yields, self.lists, self.splits, self.tables])
        keys, values = chance.choice(KEYS[:4] if self.form == self.tables else KEYS), chance.choice(NUMBERS)
        if self.reduce == Count() and self.form != self.tables:
            # Any other pair could be a two-field key and is rejected.
            values = [1]
        self.lines: list[list[Pairs]] = [
            [[(chance.choice(keys), chance.choice(values)) for _ in range(chance.choice([0, 1, 9]))]
             for _ in range(chance.randint(0, 9))]
            for _ in range(chance.randint(1, 5))
        ]  # fmt: skip
        self.pairs = [pair for lines in self.lines for pairs in lines for pair in pairs]
        sample = [encode_key(key) for key, _ in self.pairs[::2]]
        self.range_bounds = choose_range_bounds(sample, self.reducers) if chance.random() < 0.3 else None
        self.parts: dict[int, Output] = {}
        self._token = 0

    def _given(self, line: str) -> Pairs:
        number, at = line.split()
        return self.lines[int(number)][int(at)]

    def yields(self) -> Callable[..., Any]:
        return lambda line: iter(self._given(line))

    def lists(self) -> Callable[..., Any]:
        return lambda line: self._given(line) or None

    def splits(self) -> Callable[..., Any]:
        return whole_split(lambda lines: (pair for line in lines for pair in self._given(line)))

    def tables(self) -> Callable[..., Any]:
        def function(lines: pa.RecordBatch) -> pa.Table | None:
            pairs = [pair for line in lines.column("line").to_pylist() for pair in self._given(line)]
            columns = [pa.array([None, *column]).slice(1) for column in zip(*pairs, strict=True)]
            return pa.table(columns, names=["key", "value"]) if pairs else None

        return batch(function)

    def plan(self) -> Any:
        """Write one input file per map, each in two chunks, and return the plan."""
        inputs, splits = [], []
        for number, lines in enumerate(self.lines):
            path = self.home / f"in-{number}"
            path.write_text("".join(f"{number} {at}\n" for at in range(len(lines))))
            found = path.stat()
            inputs.append(InputFile(path.as_uri(), found.st_size, found.st_mtime_ns))
            cut = self.chance.randint(0, found.st_size)
            splits.append([FileRange(number, 0, cut), FileRange(number, cut, found.st_size - cut)])

        shuffle = ShufflePlan(
            reducers=self.reducers, buffer_bytes_max=self.chance.choice([200, 2_000, 1 << 20]),
            merge_runs_max=2, batch_rows_max=self.chance.choice([1, 5, 100]), fetch_bytes_max=100, fetch_retries_max=1,
            fetch_timeout_ms=1_000, compression="lz4", range_bounds=self.range_bounds,
        )  # fmt: skip
        output, words = (
            OutputPlan("", "error", Text(), ".txt"),
            InputPlan(Text(), errors="strict", line_bytes_max=1 << 20),
        )
        maps = StagePlan(StageName("map"), TaskKind.MAP, len(splits), not self.reducers, shuffle=shuffle)
        reduces = StagePlan(
            StageName("reduce"), TaskKind.REDUCE, self.reducers, True, shuffle_from(maps.name), shuffle=shuffle
        )

        return JobPlan(
            JobId("j-x"), output, inputs, OutputSection(), "test", Hash(""), {}, Splits.pack(splits), [maps, reduces],
            (words,), AttemptPlan(import_timeout_ms=1),
        )  # fmt: skip

    def run(self) -> None:
        """Run all tasks."""
        plan, code = self.plan(), StageFunctions(self.form(), self.reduce)

        def attempt(function: Any, kind: TaskKind, number: int, reads: str = "", **how: Any) -> Any:
            self._token += 1
            id = AttemptId(JobId("j-x"), StageName(kind.name.lower()), number, 0)
            inputs = (EdgeInput(StageName(reads)),) if reads else ()
            start = Start(id, Token(self._token), kind, Hash(""), inputs)
            directory, scratch = str(self.home), str(self.home / "scratch")
            run = ipc.ExecuteAttempt(
                start,
                "",
                directory,
                scratch,
                "here",
                "",
                outputs=(ipc.EncodedOutputs(how["outputs"]),) if reads else (),
            )
            return function(run, plan, code, lambda: None, None)

        def answer(done: list[MapResult]) -> str:
            columns = zip(*[(0, 0, one.token, one.digest, one.bytes) for one in done], strict=True)
            path = self.home / f"answer-{self._token}"
            outputs = MapOutputs(0, [BlockOwner(SessionId(0), "here", "")], *map(list, columns))
            path.write_bytes(msgspec.msgpack.encode(outputs))
            return str(path)

        count = len(self.lines)
        maps = answer([attempt(run_map, TaskKind.MAP, number) for number in range(count)])
        for reducer in range(self.reducers):
            attempt(run_reduce, TaskKind.REDUCE, reducer, "map", outputs=maps)

    def expected(self) -> list[bytes]:
        """Return the expected output lines in key order."""
        groups = model([self.pairs])
        return [as_text([pair]) for key in sorted(groups, key=key_order) for pair in self.reduce(key, groups[key])]

    def open_attempt(self, partition: int, attempt: int, token: int) -> "Output":
        self.parts[partition] = Output()
        return self.parts[partition]


class Output(io.BytesIO):
    """An in-memory staged partition with a single file."""

    records = 0

    def create(self, name: str, output: str) -> "Output":
        return self

    def seal(self) -> list[Any]:
        self.written = self.getvalue()
        return []


def as_text(pairs: Pairs) -> bytes:
    file = io.BytesIO()
    TextWriter(file).write_pairs(pairs)
    return file.getvalue()


def play(seed: int, home: Path) -> None:
    case = Case(seed, home)
    with ExitStack() as stack:
        small = {"map_side.buffer.ROWS_MAX": 7, "map_side.buffer.CHUNK": 3}
        # Other seeds use the code paths for small inputs.
        if seed % 3:
            small |= {"kernels.key_counts._HASHED_ROWS_MAX": 0, "kernels.sorting._ARROW_SORT_ROWS_MAX": 0}
        for name, value in small.items():
            stack.enter_context(patch(f"jobrunner.engine.shuffle.{name}", value))
        stack.enter_context(patch("jobrunner.engine.runtime.outputs.committer_for", lambda plan: case))
        case.run()
    expected = case.expected()
    parts = [part.written.splitlines(keepends=True) for _, part in sorted(case.parts.items())]
    found = [line for part in parts for line in part]
    assert found == expected if case.range_bounds is not None else sorted(found) == sorted(expected)
    # Each part is sorted by key, even with hash partitioning.
    for part in parts:
        left = iter(expected)
        assert all(line in left for line in part)


@pytest.mark.parametrize("seed", range(0, 40, 10))
def test_job_output_matches_plain_python(seed: int, tmp_path: Path) -> None:
    """A pair lost, duplicated or changed on a fast path would otherwise go unnoticed."""
    for number in range(seed, seed + 10):
        home = tmp_path / str(number)
        home.mkdir()
        play(number, home)
