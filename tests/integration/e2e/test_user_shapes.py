"""Return values of user functions are accepted or rejected, never silently dropped, both inline and on a cluster."""

from collections import Counter
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa
import pytest

from jobrunner import Count, Job, JobrunnerError, Sum, open_output, param, whole_split
from jobrunner.engine.runtime.user_code import describe_failure
from jobrunner.testing import LocalCluster, run_inline
from tests.support.clusters.crash_cluster import LONG_LEASES
from tests.support.jobs.user_shapes import PAIRS, PLACES, REFUSED, STOPPING, TABLES, TAKEN, job_of, mean, total

LINES = ["a\t1", "b\t2", "c\t3"]


def inline(job: Job) -> list[tuple[Any, Any]]:
    return run_inline(job, ["line"], mappers=1, reducers=1)


@pytest.mark.parametrize("shape", TAKEN)
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.ci_cases("*.__call__-*", "*-list", "*-generator")
def test_pairs_are_emitted_from_any_method_in_any_form(place: str, shape: str) -> None:
    """Regression test: pairs from a combiner's setup() and close() were dropped."""
    assert inline(job_of(place, TAKEN[shape])) == PAIRS


@pytest.mark.parametrize("shape", REFUSED)
@pytest.mark.parametrize("place", PLACES)
@pytest.mark.ci_cases("*.__call__-*", "*-text")
def test_result_that_is_not_iterable_of_pairs_is_rejected(place: str, shape: str) -> None:
    """A string's characters, a table's column names or a single pair's fields could be misread as pairs."""
    kind = place.partition(".")[0].replace("whole", "map")
    with pytest.raises(JobrunnerError, match=rf"{kind} function .*Giver.*: expected .*; got|: expected .*, got"):
        inline(job_of(place, REFUSED[shape]))


@pytest.mark.parametrize("part", ["setup", "__call__", "close"])
def test_batch_function_must_return_table_or_none(part: str) -> None:
    """Regression test: a table wrapped in a tuple by a stray comma was dropped."""
    table = pa.table({"key": ["a", "b", "c"], "value": [1, 2, 3]})
    assert inline(job_of(f"batch.{part}", lambda: table)) == PAIRS
    assert inline(job_of(f"batch.{part}", lambda: None)) == []
    for give in TABLES.values():
        with pytest.raises(JobrunnerError, match=r"map function .*Giver: expected a pa.RecordBatch or pa.Table"):
            inline(job_of(f"batch.{part}", give))


@pytest.mark.parametrize(
    ("given", "keys"),
    [
        (["a", "b", "a"], ["a", "a", "b"]),
        ([("a", 1), ("a", np.int64(1)), "b"], ["a", "a", "b"]),
        ([("a", "b", "c"), (("a", "b"), 1)], [("a", "b"), ("a", "b", "c")]),
        (("a", "b"), None),
        (("a",), None),
        ("ab", None),
        ({"a": 3}, None),
        ([("berlin", "de")], None),
        ([("berlin", 12)], None),
        ([("berlin", True)], None),
        ([("berlin", None)], None),
    ],
)
def test_count_accepts_keys_and_rejects_ambiguous_results(given: Any, keys: list[Any] | None) -> None:
    """Regression test: the second field of a two-field key was ignored, and a string's characters were counted."""
    for function in (lambda line: given, whole_split(lambda lines: given)):
        job = Job(map=function, reduce=Count())
        if keys is None:
            with pytest.raises(JobrunnerError, match=r"map function .*<lambda> \(test_user_.*\): expected .*key"):
                inline(job)
        else:
            assert [key for key, count in inline(job) for _ in range(count)] == keys


@pytest.mark.parametrize("given", [None, "1", 1.0, 2, -1, [0]])
@pytest.mark.ci_cases("None", "1.0", "2", "-1")
def test_partition_function_must_return_reducer_index(given: Any) -> None:
    with pytest.raises(
        JobrunnerError, match=r"partition function .*<lambda> .*: it returned .* for key 'a', .* an int"
    ):
        run_inline(Job(map=lambda line: [("a", 1)], partition=lambda key, reducers: given, reduce=total), ["line"])
    for number in (0, 1, True, np.int64(1)):
        job = Job(map=lambda line: PAIRS, partition=lambda key, reducers: number, reduce=total)  # noqa: B023
        assert run_inline(job, ["line"]) == PAIRS


def test_partition_function_may_be_class_but_cannot_emit_pairs() -> None:
    """The class must be instantiated rather than called as a function, and no reducer would receive its pairs."""

    class First:
        given: tuple[Any, ...] = ()

        def setup(self) -> Any:
            return self.given

        def __call__(self, key: Any, reducers: int) -> int:
            return 0

    class Wrong(First):
        given = (("a", 1),)

    assert run_inline(Job(map=lambda line: PAIRS, partition=First, reduce=total), ["line"]) == PAIRS
    with pytest.raises(JobrunnerError, match=r"partition function .*Wrong: setup\(\) yielded \('a', 1\)"):
        run_inline(Job(map=lambda line: PAIRS, partition=Wrong, reduce=total), ["line"])


@pytest.mark.parametrize("place", STOPPING)
def test_stop_iteration_is_reported_as_error(place: str) -> None:
    """Otherwise it would silently end the enclosing loop and lose records or pairs."""
    with pytest.raises((RuntimeError, StopIteration)) as caught:
        run_inline(STOPPING[place], ["one", "two"], mappers=1)
    failure = describe_failure(caught.value)
    assert failure.message.startswith("StopIteration: next() found nothing") and "next(iter(()))" in failure.traceback


class Late:
    """A reducer that reads its values only after all keys have been processed."""

    def __init__(self) -> None:
        self.held: dict[Any, Any] = {}

    def __call__(self, key: Any, values: Any) -> None:
        self.held[key] = self.hold(values)

    def hold(self, values: Any) -> Any:
        return values

    def close(self) -> Any:
        return [(key, sum(values)) for key, values in self.held.items()]


class Later(Late):
    """Like Late, but holds partially consumed iterators."""

    def hold(self, values: Any) -> Any:
        next(values)
        return iter(values)


@pytest.mark.parametrize("reduce", [mean, Late, Later])
@pytest.mark.parametrize("value", [1, 1 << 70])
def test_reading_values_twice_or_after_return_is_an_error(reduce: Any, value: int) -> None:
    """The iterator would be empty, silently producing a mean of 0."""
    job = Job(map=lambda line: [(key, value) for key in "aabbb"], reduce=reduce)
    with pytest.raises(JobrunnerError, match=r"the values of key 'a' were (already consumed|read after).* list"):
        run_inline(job, ["line"] * 4, reducers=1)


def test_values_can_be_consumed_incrementally() -> None:
    """After reading the first value or a few at a time, the rest remain available."""

    def steps(key: Any, values: Any) -> Any:
        first, some = next(values), list(islice(values, 2))
        # From here on, the iterator may be exhausted twice.
        values = iter(values)
        while more := list(islice(values, 2)):
            some += more
        yield key, [first, *some]

    job = Job(map=lambda line: [("a", int(line))], reduce=steps)
    assert run_inline(job, [str(number) for number in range(9)]) == [("a", list(range(9)))]


def test_reading_split_records_twice_is_an_error() -> None:
    """A second loop in a whole_split function would silently see no records."""

    @whole_split
    def share(lines: Any) -> Any:
        count = sum(1 for _ in lines)
        return [(line, 1 / count) for line in lines]

    with pytest.raises(JobrunnerError, match="the records were already consumed"):
        run_inline(Job(map=share, reduce=Sum()), ["line"])


def test_values_iterator_cannot_be_emitted_as_value() -> None:
    """It would be written as an object repr, or be exhausted by the time it is read."""
    with pytest.raises(JobrunnerError, match="convert them to a list"):
        run_inline(Job(map=lambda line: PAIRS, reduce=lambda key, values: [(key, values)]), ["line"])


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    settings = {"attempt.failures_max": 1, "input.split_bytes": 50}
    with LocalCluster(masters=1, workers=1, slots=2, settings=LONG_LEASES | settings) as made:
        yield made


@pytest.mark.extended
def test_cluster_accepts_and_rejects_same_results_as_inline(cluster: LocalCluster, tmp_path: Path) -> None:
    """A job that passes its inline tests must behave the same on a cluster."""
    (tmp_path / "in").write_text("line\n")
    jobs = [job_of(place, TAKEN["list"]) for place in ("whole.setup", "combine.close", "reduce.close")]
    jobs += [job_of(place, REFUSED["text"]) for place in ("map.__call__", "combine.setup", "reduce.__call__")]
    jobs += [STOPPING[place] for place in ("generator", "reduce.close")]
    jobs += [job_of("batch.__call__", TABLES["tuple"]), Job(map=lambda line: PAIRS, reduce=mean)]

    handles = [
        cluster.client.submit(job, input=[tmp_path / "in"], output=tmp_path / f"out-{number}", reducers=1)
        for number, job in enumerate(jobs)
    ]

    for number, (job, handle) in enumerate(zip(jobs, handles, strict=True)):
        try:
            expected = [f"{key}\t{value}" for key, value in inline(job)]
        except Exception as error:
            refusal = describe_failure(error).message.partition("expected")[2]
            with pytest.raises(JobrunnerError) as caught:
                handle.wait(120)
            assert refusal in str(caught.value)
        else:
            handle.wait(120)
            parts = (tmp_path / f"out-{number}").glob("part-*")
            assert sorted("".join(part.read_text() for part in parts).splitlines()) == expected == LINES


def test_task_starts_from_post_import_state(cluster: LocalCluster, tmp_path: Path) -> None:
    """Regression test: counts leaked between tasks in the same process, giving 240 instead of 80."""
    (tmp_path / "in").mkdir()
    for number in range(8):
        (tmp_path / f"in/{number}").write_text("word\n" * 10)
    in_closure: Counter[str] = Counter()

    class Words:
        in_class: ClassVar[Counter[str]] = Counter()

        def count(self, line: str, by_default: Counter[str] = Counter()) -> Counter[str]:  # noqa: B006
            by_default[line] += 1
            return by_default

        def __call__(self, line: str) -> None:
            in_closure[f"{line} in a closure"] += 1
            self.in_class[f"{line} in a class"] += 1
            self.kept = self.count(line)

        def close(self) -> Any:
            return [*in_closure.items(), *self.in_class.items(), *self.kept.items()]

    job = Job(map=Words, reduce=Sum())
    cluster.client.submit(job, input=[tmp_path / "in"], output=tmp_path / "out", reducers=1).wait(120)
    (part,) = (tmp_path / "out").glob("part-*")
    assert part.read_text() == "word\t80\nword in a class\t80\nword in a closure\t80\n"


def test_cluster_keeps_numpy_values_and_reports_unread_param(
    cluster: LocalCluster, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Only the counters aggregated by the masters show that no task of any stage read a parameter."""

    def nearest(line: str) -> Any:
        vector = np.array(line.split(), "float32") * param("scales", [1.0])[0]
        yield np.argmax(vector), vector
        return [(2, np.zeros(1))]

    def first(key: Any, vectors: Any) -> Any:
        return [(key, next(vectors) + param("shift", 0) + param("length", 0))]

    (tmp_path / "in").write_text("1 2\n4 3\n")
    job = Job(map=nearest, reduce=first, output_format="parquet")
    params = {"scales": [0.5], "shift": 1, "region": 3}
    result = cluster.client.submit(job, input=tmp_path / "in", output=tmp_path / "out", params=params).wait(60)
    output = open_output(tmp_path / "out")
    assert dict(output) == {0: [3.0, 2.5], 1: [1.5, 2.0], 2: [1.0]}
    (warning,) = [message for message in caplog.messages if message.startswith("param ")]
    assert "'region'" in warning
    assert not [name for name in (*result.counters, *output.counters) if "param" in name]
