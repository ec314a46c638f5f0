"""`counter()` and `param()` outside a task: direct calls work, and a run never uses a default in place of its value."""

import os
import subprocess
import sys
from collections.abc import Iterator

import pytest

from jobrunner import Job, JsonLines, SpecError, Sum, counter, param
from jobrunner.data.formats.inputs import InputFormat
from jobrunner.data.formats.read_context import InputSplit
from jobrunner.support.spec.params import read_outside
from jobrunner.testing import run_inline

LINES = counter("lines")


@pytest.fixture(autouse=True)
def _forget_reads() -> Iterator[None]:
    yield
    read_outside.clear()


def long_words(line):
    LINES.add()
    for word in line.split():
        if len(word) >= param("length", default=5):
            yield word, 1
        else:
            counter("short words").add()


job = Job(map=long_words, reduce=Sum())


def test_function_can_be_called_directly():
    assert list(long_words("a river runs")) == [("river", 1)]


def test_direct_calls_are_counted():
    LINES.value = 0
    counter("short words").value = 0
    list(long_words("a river runs"))
    run_inline(job, ["not a direct call"])
    assert (LINES.value, counter("short words").value) == (1, 2)


def test_counter_created_at_import_has_the_value_of_its_task():
    def numbered(line):
        LINES.add()
        yield line, LINES.value

    LINES.add(100)
    assert run_inline(Job(map=numbered), ["a", "b"], mappers=1) == [("a", 1), ("b", 2)]


def test_counter_created_at_import_counts_in_tasks():
    list(long_words("not counted"))
    counted = {}
    run_inline(job, ["a river", "runs"], counters=counted)
    assert counted == {"lines": 2, "short words": 2}


def test_run_that_sets_a_parameter_read_outside_is_refused(tmp_path):
    list(long_words("river"))
    with pytest.raises(SpecError, match=r"'length'.*test_outside_tasks\.py:\d+"):
        job.run(items=["a"], output=tmp_path / "out", params={"length": 1})
    assert not list(tmp_path.iterdir())
    assert run_inline(job, ["river"], params={"other": 1}) == [("river", 1)]


class Days(InputFormat):
    def splits(self, urls, context):
        return [InputSplit(param("day", default="monday"))]

    def read_split(self, split, context):
        return [split.name]


def test_parameter_that_a_format_reads_in_the_submitter_is_refused(tmp_path):
    by_day = Job(map=str.split, input_format=Days())
    with pytest.raises(SpecError, match=r"'day'.*test_outside_tasks\.py:\d+"):
        by_day.run(input="days://all", output=tmp_path / "out", params={"day": "friday"})
    assert not (tmp_path / "out").exists()


class ByColumn(JsonLines, frozen=True):
    def partitioning(self):
        return [param("column", default="day")]


def test_parameter_that_an_output_format_reads_for_the_committer_is_refused(tmp_path):
    rows = Job(map=lambda row: [row], output_format=ByColumn())
    read_outside.clear()
    with pytest.raises(SpecError, match=r"'column'.*test_outside_tasks\.py:\d+"):
        rows.run(items=[{"day": 1, "shop": 2}], output=tmp_path / "out", params={"column": "shop"}, inline=True)
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("copies_environment", [False, True])
@pytest.mark.parametrize("call", ["param('length', default=5)", "counter('lines').add()"])
def test_child_process_of_a_task_is_refused(call, copies_environment):
    def in_child(line):
        command = [sys.executable, "-c", f"import jobrunner; jobrunner.{call}"]
        environment = None
        if copies_environment:  # As joblib does.
            environment = dict(os.environ)
        child = subprocess.run(command, capture_output=True, check=False, env=environment)
        yield child.returncode, child.stderr.decode()

    ((status, errors),) = run_inline(Job(map=in_child), ["a"], params={"length": 1})
    assert status == 1 and "child process of a task" in errors
