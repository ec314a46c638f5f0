"""What a resumed run reuses. `Project.resume` also compares each result with that of a fresh run."""

import dataclasses
import gzip
import io
import os
import py_compile
import sqlite3
import sys
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import fsspec
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from jobrunner import Job, read_text
from jobrunner.data.storage.urls import canonical_url
from jobrunner.engine.resume import records
from jobrunner.engine.resume.stores import DirectoryStore, checkpoint_store, scope_of
from jobrunner.engine.resume.submitter.stage_fingerprint import JobFingerprinter
from jobrunner.engine.resume.task import opened_files
from jobrunner.engine.shipping.packing.side_files import directory_of
from jobrunner.support.errors import CorruptData, LogTooNew, SpecError
from tests.support.inline.resumable import Outcome, Project, project  # noqa: F401 - a fixture

# ruff: noqa: F811

FLOW = """
import os
import random

import jobrunner as jr


def parse(line):
    key, number = line.split()
    jr.counter("lines").add(1)
    yield key, int(number)


def total(key, values):
    yield key, lsit(values)


job = jr.Job(map=parse, reduce=total)
"""
ALL_MAPS, NO_MAPS = {"map": 4, "reduce": 0}, {"map": 0, "reduce": 0}


def fail_in_reduce(project: Project, *edits: str, **options: object) -> None:
    """Run FLOW, with pairs of old and new text, up to the typo in its reducer. Then fix the typo."""
    project.write("flow.py", FLOW)
    for old, new in zip(edits[::2], edits[1::2], strict=True):
        project.edit(old, new)
    assert isinstance(project.run(**options).error, NameError)
    project.edit("lsit", "list")


def rejections(outcome: Outcome) -> str:
    return " ".join(outcome.rerun_reasons)


def test_fixed_reducer_keeps_map_output_and_its_counters(project: Project, caplog: pytest.LogCaptureFixture) -> None:
    fail_in_reduce(project)
    outcome = project.resume()
    assert outcome.reused == ALL_MAPS
    assert outcome.counters["lines"] == 12
    assert "map: 4 of 4 tasks can be reused" in caplog.text
    assert "2 must run because the reduce function changed" in caplog.text
    assert project.resume().reused == {"map": 4, "reduce": 2}


def test_scan_runs_again_if_its_key_filter_has_changed(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("jobrunner.dataset.plan.estimates.TABLE_BYTES_MAX", 0)
    joined = "jr.read_parquet('items.parquet').join(jr.read_csv('wanted.csv'), 'id')"
    project.write("flow.py", f"import jobrunner as jr\njob = {joined}.to_job('jsonl')")
    pq.write_table(pa.table({"id": range(1_000)}), "items.parquet", row_group_size=100)
    project.write("wanted.csv", "id,name\n1,a\n")
    (scan,) = [stage for stage in project.run().tasks if "read_parquet" in stage]
    assert project.resume().reused[scan] == 1
    project.write("wanted.csv", "id,name\n999,b\n")
    outcome = project.resume()
    assert (outcome.records, outcome.reused[scan]) == ([{"id": 999, "name": "b"}], 0)


def test_only_one_task_waits_for_a_silent_store(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    fail_in_reduce(project)
    asked = []

    class SilentStore(DirectoryStore):
        def read(self, name: str, start: int = 0, length: int | None = None) -> bytes:
            asked.append(name)
            raise TimeoutError

    monkeypatch.setattr("jobrunner.engine.runtime.finished_work.open_store", lambda url, *_, key: SilentStore(url))
    assert project.resume().reused == NO_MAPS
    assert len(asked) == 1


def test_nothing_is_reused_unless_asked_for_by_same_user(project: Project, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO")
    fail_in_reduce(project, user="ann")
    assert project.run({"resume.bytes_max": 0}, user="ann").reused == NO_MAPS
    assert project.resume(user="bob").reused == NO_MAPS
    assert "nothing to reuse" in caplog.text
    assert project.resume(user="ann").reused == ALL_MAPS


def test_changed_input_reruns_its_task_and_all_reduces_even_if_only_order_changed(project: Project) -> None:
    project.write("in/1.txt", "a 1\na 2\n")
    fail_in_reduce(project)
    project.resume()
    project.write("in/1.txt", "a 2\na 1\n")
    os.utime("in/1.txt", (1e9, 1e9))
    assert project.resume().reused == {"map": 3, "reduce": 0}


def test_input_rewritten_with_its_size_and_time_is_read_again(project: Project) -> None:
    fail_in_reduce(project)
    before = os.stat("in/1.txt")
    project.write("in/1.txt", Path("in/1.txt").read_text().replace("a 1", "a 7"))
    os.utime("in/1.txt", ns=(before.st_atime_ns, before.st_mtime_ns))
    assert project.resume().reused == {"map": 3, "reduce": 0}
    assert project.resume().reused == {"map": 4, "reduce": 2}


def test_tasks_are_found_by_their_input_when_files_are_added_and_removed(project: Project) -> None:
    fail_in_reduce(project)
    project.write("in/+first.txt", "a 100\n")
    os.unlink("in/2.txt")
    assert project.resume().reused == {"map": 3, "reduce": 0}


@pytest.mark.parametrize(
    "settings", [{"input.split_bytes": 7}, {"input.split_bytes": 50}, {"input.split_files_max": 3}]
)
def test_finished_splits_are_kept_and_the_rest_is_planned_around_them(
    project: Project, settings: dict[str, int]
) -> None:
    project.write("in/2.txt", "".join(f"a {number}\n" for number in range(30)) + "b oops\n" + "c 1\n" * 9)
    project.write("flow.py", FLOW.replace("lsit", "list"))
    first = project.run({"input.split_bytes": 40})
    assert isinstance(first.error, Exception) and first.counters["lines"] > 6
    project.edit("reduce=total", "reduce=total, on_error='skip'")
    assert project.resume(settings).reused == {"map": 5, "reduce": 0}


def test_packed_split_is_not_kept_around_a_new_file(project: Project) -> None:
    fail_in_reduce(project, settings={"input.split_files_max": 2})
    project.write("in/0a.txt", "a 100\n")
    assert project.resume({"input.split_files_max": 2}).reused == {"map": 1, "reduce": 0}


@pytest.mark.parametrize("options", [{}, {"items": [f"a {number}" for number in range(9)]}, {"mappers": 7}])
def test_another_slot_count_keeps_the_tasks(project: Project, options: dict[str, object]) -> None:
    Path("in/4.txt.gz").write_bytes(gzip.compress(b"d 1\n" * 50))
    fail_in_reduce(project, **options)
    outcome = project.run(resume=True, slots=5, **options)
    assert outcome.reused == {"map": outcome.plan.stages[0].tasks, "reduce": 0}
    assert outcome.files == project.run(**options).files


def test_run_that_was_planned_without_workers_is_reused_on_a_larger_cluster(project: Project) -> None:
    fail_in_reduce(project, slots=0)
    outcome = project.run(resume=True, slots=5)
    assert outcome.reused == ALL_MAPS
    assert outcome.files == project.run(slots=0).files


@pytest.mark.parametrize(
    ("params", "reused"),
    [({"add": 1, "top": 2}, 4), ({"add": 2, "top": 1}, 0), ({"top": 1}, 0), ({"add": 1, "unset": 5}, 0)],
)
def test_parameter_reruns_only_the_tasks_that_read_it(project: Project, params: dict[str, int], reused: int) -> None:
    in_map, in_reduce = "int(number) + jr.param('add', 0) + jr.param('unset', 0)", "lsit(values)[: jr.param('top', 9)]"
    fail_in_reduce(project, "int(number)", in_map, "lsit(values)", in_reduce, params={"add": 1, "top": 1})
    assert project.resume(params=params).reused == {"map": reused, "reduce": 0}


def test_parameter_that_only_reorders_map_output_reruns_the_reduces(project: Project) -> None:
    ordered = "yield from [(key, 1), (key, 2)][:: jr.param('step', 1)]"
    fail_in_reduce(project, "yield key, int(number)", ordered)
    project.resume()
    assert project.resume(params={"step": -1}).reused == NO_MAPS


def test_environment_variable_and_package_version_are_compared(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(project.home / "libraries")
    Path("libraries/tokenizer-1.0.dist-info").mkdir(parents=True)
    fail_in_reduce(project, "int(number)", "int(number) + int(os.environ.get('FLOW_ADD', 0))")
    Path("libraries/new-1.0.dist-info").mkdir()
    monkeypatch.setenv("UNRELATED", "1")
    assert project.resume().reused == ALL_MAPS
    monkeypatch.setenv("FLOW_ADD", "1")
    assert "map environment variable FLOW_ADD changed" in rejections(project.resume())
    os.rename("libraries/tokenizer-1.0.dist-info", "libraries/tokenizer-1.1.dist-info")
    assert "map package tokenizer changed" in rejections(project.resume())


@pytest.mark.ci_cases("open('add').read()", "numpy.fromfile*", "open('link')*", "concurrent*", "*'r+'*", "os.read*")
@pytest.mark.parametrize(
    "use",
    [
        "open('add').read()",
        "pathlib.Path('add').read_text()",
        "numpy.fromfile(os.path.abspath('add'), 'u1')[0]",
        "open('link').read(1)",
        "concurrent.futures.ThreadPoolExecutor().submit(pathlib.Path('add').read_text).result()",
        "multiprocessing.pool.ThreadPool(1).apply(pathlib.Path('add').read_text)",
        "numpy.loadtxt(''.join('add'))",
        "OPENERS[0]('add').read()",
        "io.FileIO('add').read()",
        "os.read(os.open(b'add', os.O_RDONLY), 1)",
        "open('add', 'r+').read()",
        "os.pread(os.open('add', os.O_RDWR | os.O_APPEND | os.O_CREAT), 1, 0)",
        "(open('add').read(), open('add', 'a').close())[0]",
    ],
)
@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_file_that_a_function_opens_is_compared(project: Project, use: str) -> None:
    project.write("add", "1")
    os.symlink("add", "link")
    imports = "import concurrent.futures, io, multiprocessing.pool, numpy, pathlib; OPENERS = [open]"
    fail_in_reduce(project, "int(number)", f"int(number) + int({use})", "import random", imports)
    project.write("add", "1")
    assert project.resume().reused == ALL_MAPS
    project.write("add", "2")
    outcome = project.resume()
    assert outcome.reused == NO_MAPS and "map the file '" in rejections(outcome)
    assert project.resume().reused["map"] == 4


@pytest.mark.parametrize(
    "use", ["os.listdir('names')", "glob.glob('names/*')", "list(pathlib.Path('names').iterdir())"]
)
def test_names_in_a_listed_directory_are_compared(project: Project, use: str) -> None:
    project.write("names/a", "")
    fail_in_reduce(project, "int(number)", f"len({use})", "import random", "import glob, pathlib")
    assert project.resume().reused == ALL_MAPS
    project.write("names/b", "")
    assert project.resume().reused == NO_MAPS


@pytest.mark.parametrize("has_bytecode", [False, True])
def test_module_that_is_loaded_by_its_path_is_compared(project: Project, has_bytecode: bool) -> None:
    project.write("rules/a.py", "RATE = 1")
    if has_bytecode:
        py_compile.compile("rules/a.py")
    load = "importlib.machinery.SourceFileLoader('a', 'rules/a.py').get_code('a').co_consts[0]"
    fail_in_reduce(project, "int(number)", load, "import random", "import importlib.machinery")
    assert project.resume().reused == ALL_MAPS
    project.write("rules/a.py", "RATE = 20")
    assert project.resume().reused == NO_MAPS


def test_file_that_is_read_from_another_working_directory_is_compared(project: Project) -> None:
    project.write("below/add", "1")
    read = "with contextlib.chdir('below'), open('add') as file:\n        number = file.read()\n    yield key, int"
    fail_in_reduce(project, "yield key, int", read, "import random", "import contextlib")
    assert project.resume().reused == ALL_MAPS
    project.write("below/add", "2")
    assert project.resume().reused == NO_MAPS


READ_THROUGH_TEMPORARY_LINK = """import tempfile
def read():
    with tempfile.TemporaryDirectory(dir=".") as directory:
        os.symlink(os.path.abspath("below/add"), f"{directory}/link")
        return Path(f"{directory}/link").read_text()"""
READ_LINK_AFTER_CHDIR = """import contextlib
def read():
    with contextlib.chdir("below"):
        return Path("current").read_text()"""


@pytest.mark.parametrize(
    ("setup", "use"),
    [
        ("", "Path('link/../add').read_text()"),
        (READ_THROUGH_TEMPORARY_LINK, "read()"),
        (READ_LINK_AFTER_CHDIR, "read()"),
        ("import linecache", "linecache.clearcache() or linecache.getline('below/add', 1)"),
        # Code that names `iter_modules` ships all loaded modules, which here would be the whole test suite.
        ("import pkgutil", "len(list(getattr(pkgutil, 'ITER_MODULES'.lower())(['below/deep'])))"),
    ],
    ids=["parent of a link", "temporary link", "link after chdir", "linecache", "plugins"],
)
def test_indirect_read_is_compared(project: Project, setup: str, use: str) -> None:
    def write_version(number: str) -> None:
        project.write("below/add", number)
        project.write(f"below/deep/version{number}.py", number)
        Path("below/current").unlink(missing_ok=True)
        os.symlink(f"deep/version{number}.py", "below/current")

    write_version("1")
    os.symlink("below/deep", "link")
    fail_in_reduce(project, "int(number)", f"int({use})", "import random", f"from pathlib import Path\n{setup}")
    assert project.resume().reused == ALL_MAPS
    write_version("2")
    assert project.resume().reused == NO_MAPS


@pytest.mark.parametrize(
    ("use", "reason"),
    [
        ("subprocess.call(['./helper'])", "they started another Python interpreter"),
        ("os.system('true && ./helper')", "they started another Python interpreter"),
        ("len(list(os.fwalk('in'))) - 1", "they opened a directory"),
        ("len(list(jr.open_output('rates')))", "they read a table"),
    ],
)
def test_task_with_reads_that_raise_no_event_is_not_reused(
    project: Project, use: str, reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    project.write("helper", f"#!{sys.executable} -S\n")
    os.chmod("helper", 0o755)
    if "rates" in use:
        pytest.importorskip("deltalake").write_deltalake("rates", pa.table({"rate": [1]}))
    fail_in_reduce(project, "int(number)", f"int(number) + {use}", "import random", "import subprocess")
    project.resume()
    assert project.resume().reused == NO_MAPS
    assert f"must run because {reason}" in caplog.text


@pytest.mark.parametrize(
    "use",
    [
        "pq.read_table('rates')",
        "pq.read_table(os.path.join('rates', 'day=' + str(1)))",
        "pq.read_table('rates/day={}/part'.format(1))",
        "pq.read_table(f'rates-{len(key)}.parquet')",
    ],
)
def test_directory_or_computed_name_that_native_code_reads_is_compared(project: Project, use: str) -> None:
    def write_rates(rate: int) -> None:
        os.makedirs("rates/day=1", exist_ok=True)
        for path in ("rates/day=1/part", "rates-1.parquet"):
            pq.write_table(pa.table({"rate": [rate]}), path)

    write_rates(1)
    fail_in_reduce(project, "int(number)", f"{use}['rate'][0].as_py()", "import random", "import pyarrow.parquet as pq")
    assert project.resume().reused == ALL_MAPS
    write_rates(2)
    assert project.resume().reused == NO_MAPS


def test_named_directories_of_input_logs_and_observed_files_repeat_no_other_task(project: Project) -> None:
    for number in range(250):
        project.write(f"scans/{number}.png", "1")
    project.write("calls/all.txt", "")
    work = "pa.scalar(len('in')).as_py() + len(open(f'scans/{number}.png').read())"
    log = "print(line, file=open(os.path.join('calls', 'all' + chr(46) + 'txt'), 'a'))"
    fail_in_reduce(
        project, "int(number)", work, 'jr.counter("lines").add(1)', log, "import random", "import pyarrow as pa"
    )
    project.write("scans/249.png", "22")
    project.write("in/0.txt", "a 1\n")
    assert project.resume().reused == {"map": 3, "reduce": 0}


@pytest.mark.parametrize(
    "use",
    ["subprocess.check_output(['./rate', 'table'], cwd='.')", "subprocess.getoutput('./rate table')"],
)
def test_child_program_needs_depends_on_and_is_compared_with_its_arguments(project: Project, use: str) -> None:
    project.write("rate", "#!/bin/sh\ncat $1\n")
    os.chmod("rate", 0o755)
    project.write("table", "1")
    fail_in_reduce(project, "int(number)", f"int({use})", "import random", "import subprocess")
    with pytest.raises(SpecError, match=r"a child program.*depends_on=\[\]"):
        project.resume()

    project.edit("reduce=total", "reduce=total, depends_on=[]")
    assert project.resume().reused == ALL_MAPS
    project.write("table", "2")
    assert project.resume().reused == NO_MAPS
    project.write("rate", "#!/bin/sh\necho 3\n")
    assert project.resume().reused == NO_MAPS


@pytest.mark.fresh_interpreters  # Otherwise the tests' own wrapper starts the program.
def test_program_that_a_library_runs_in_passing_needs_no_depends_on(project: Project) -> None:
    fail_in_reduce(
        project, "int(number)", "len(str(find_library('c')))", "import random", "from ctypes.util import find_library"
    )
    assert project.resume().reused == ALL_MAPS


def test_directory_that_is_too_large_to_compare_needs_depends_on(project: Project) -> None:
    for number in range(250):
        project.write(f"scans/{number}", "1")
    fail_in_reduce(
        project, "int(number)", "pa.OSFile(f'scans/{number}').size()", "import random", "import pyarrow as pa"
    )
    with pytest.raises(SpecError, match=r"directory .*scans'.*depends_on"):
        project.resume()


@pytest.mark.extended
def test_cache_of_a_compiled_function_is_no_dependency(project: Project) -> None:
    pytest.importorskip("numba")
    compiled = "import numba\n@numba.njit(cache=True)\ndef same(x): return x"
    fail_in_reduce(project, "int(number)", "same(int(number))", "import random", compiled)
    assert project.resume().reused == ALL_MAPS


def test_input_that_a_task_opens_counts_for_the_later_tasks_of_its_process(tmp_path: Path) -> None:
    header = tmp_path / "header"
    header.write_text("a")
    observer = opened_files.observer
    try:
        with observer.observing(str(tmp_path / "worker"), input=lambda: [os.path.realpath(header)]):
            header.read_text()
        assert observer.reads.files == ()
        with observer.observing(str(tmp_path / "worker")):
            pass
        assert [path for path, _ in observer.reads.files] == [str(header)]
    finally:
        observer.reset()


def test_output_of_another_job_that_a_function_opens_is_compared(project: Project) -> None:
    def write_rates(rate: int) -> None:
        Job(map=lambda item: [("rate", item)]).run(items=[rate], output="rates", mode="overwrite", inline=True)

    write_rates(1)
    fail_in_reduce(project, "int(number)", "int(dict(jr.open_output('rates'))['rate'])")
    assert project.resume().reused == ALL_MAPS
    write_rates(2)
    assert project.resume().reused == NO_MAPS


def test_task_that_reads_too_many_files_is_not_reused_unless_they_are_its_input(
    project: Project, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(opened_files, "FILES_MAX", 3)
    read_all = "sum(len(pathlib.Path(f'in/{number}.txt').read_text()) for number in range(LIMIT))"
    fail_in_reduce(project, "int(number)", read_all, "import random", "import pathlib; LIMIT = 4")
    # Each task has one of the four as its input.
    assert project.resume().reused == ALL_MAPS
    project.write("in/4.txt", "")
    fail_in_reduce(project, "int(number)", read_all, "import random", "import pathlib; LIMIT = 5", input="in/[0-3].txt")
    project.resume(input="in/[0-3].txt")
    assert project.resume(input="in/[0-3].txt").reused == NO_MAPS
    assert "map: 0 of 4 tasks can be reused; 4 must run because they read more than" in caplog.text


def test_files_that_a_task_deletes_do_not_use_up_the_limit(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(opened_files, "FILES_MAX", 3)
    work = """for name in map(str, range(20)):
        os.link("flow.py", name)
        open(name).close()
        os.unlink(name)
    yield key, int"""
    fail_in_reduce(project, "yield key, int", work)
    assert project.resume().reused == ALL_MAPS


@pytest.mark.parametrize("dependency", ["tables/2026/rates", "tables", "tables/*/r*", Path("tables"), "memory://rates"])
def test_dependency_is_compared_even_if_code_changes_are_ignored(
    project: Project, dependency: str | Path, caplog: pytest.LogCaptureFixture
) -> None:
    def write_rates(text: str) -> None:
        project.write("tables/2026/rates", text)
        fsspec.filesystem("memory").pipe("/rates/2026", text.encode())

    write_rates("1")
    declared = f"reduce=total, depends_on=[{dependency!r}]"
    fail_in_reduce(project, "reduce=total", declared, "import random", "from pathlib import PosixPath")
    assert project.resume().reused == ALL_MAPS
    write_rates("20")
    assert project.resume(ignore_code_changes=True).reused == NO_MAPS
    assert f"the dependency '{dependency}' changed" in caplog.text


def test_dependency_of_a_dataset_is_compared_and_must_exist(project: Project) -> None:
    project.write("flow.py", "import jobrunner as jr\njob = jr.read_text('in').to_job(depends_on=['tables'])")
    with pytest.raises(SpecError, match="depends_on= names 'tables', but there is no such"):
        project.run()
    with pytest.raises(SpecError, match=r"depends_on= must be a list of paths"):
        read_text("in").write_text("out", depends_on="tables", inline=True)
    project.write("tables/a", "")
    project.run()
    assert sum(project.resume().reused.values()) == 4
    project.write("tables/_hidden/b", "")
    assert sum(project.resume().reused.values()) == 0


def test_files_of_a_dataset_are_found_beside_its_functions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert directory_of(read_text("in").to_job()._graph.compiled()) is None
    assert directory_of(
        read_text("in").map(len).map(write_lookup_tables).to_job()._graph.compiled()
    ) == os.path.dirname(__file__)


def write_lookup_tables(number: int) -> None:
    os.makedirs("my data/more", exist_ok=True)
    pq.write_table(pa.table({"n": [number]}), "my data/n.parquet")
    for name in ("n.txt", "my data/more/m.txt"):
        Path(name).write_text(str(number))
    with closing(sqlite3.connect("n.db")) as database:
        database.execute(f"pragma user_version = {number}")


@pytest.mark.ci_cases("*jr.pa*", "*file:n.db*", "*pathlib.Path*", "*getoutput*")
@pytest.mark.parametrize(
    ("setup", "use"),
    [
        ("import pyarrow.parquet as pq", "pq.read_table('my data/n.parquet')[0][0].as_py()"),
        ("from pyarrow.parquet import read_table; D = 'my data'", "read_table(f'{D}/n.parquet')[0][0].as_py()"),
        ("import pyarrow.parquet as pq", "pq.read_table(jr.param('table'))[0][0].as_py()"),
        ("import numpy, pathlib; P = pathlib.Path('n.txt').absolute()", "numpy.loadtxt(P)"),
        ("import numpy", "numpy.loadtxt(os.path.join(os.path.dirname(__file__), 'n.txt'))"),
        (
            "import sqlite3",
            "sqlite3.connect('file:n.db', uri=True).execute('pragma user_version').fetchone()[0]",
        ),
        ("import sqlite3", "sqlite3.connect('.'.join(['n', 'db'])).execute('pragma user_version').fetchone()[0]"),
        ("import numpy", "numpy.loadtxt(os.path.join('my data', 'more', 'm.txt'))"),
        ("import subprocess", "subprocess.getoutput('cat n.txt | head -1')"),
        ("", "os.popen('cat n.txt').read()"),
    ],
)
@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_data_file_that_a_library_reads_is_compared(project: Project, setup: str, use: str) -> None:
    write_lookup_tables(1)
    params = {"table": "my data/n.parquet"}
    edits = ("int(number)", f"int(number) + int({use})", "import random", setup, "=total", "=total, depends_on=[]")
    fail_in_reduce(project, *edits, params=params)
    assert project.resume(params=params).reused == ALL_MAPS
    write_lookup_tables(2)
    outcome = project.resume(params=params)
    assert outcome.reused == NO_MAPS and "map the file '" in rejections(outcome)


@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_change_that_is_only_in_the_write_ahead_log_counts(project: Project) -> None:
    use = "sqlite3.connect('n.db').execute('pragma user_version').fetchone()[0]"
    with closing(sqlite3.connect("n.db")) as writer:
        writer.executescript("pragma journal_mode = wal; pragma user_version = 1")
        fail_in_reduce(project, "int(number)", use, "import random", "import sqlite3")
        assert project.resume().reused == ALL_MAPS
        writer.execute("pragma user_version = 2")
        assert project.resume().reused == NO_MAPS


def test_named_data_file_does_not_count_for_its_writers_or_for_other_stages(project: Project) -> None:
    write_lookup_tables(1)
    project.write("calls.txt", "")
    log = "with open(os.path.abspath('calls.txt'), 'a') as file: print(numpy.pi, file=file)\n    yield key, int"
    lookup = "yield key, int(numpy.loadtxt('n.txt')) * lsit"
    docstring = "def parse(line):", "def parse(line):\n    'Unlike total, it does not read n.txt'"
    fail_in_reduce(
        project, "import random", "import numpy", "yield key, int", log, "yield key, lsit", lookup, *docstring
    )
    write_lookup_tables(2)
    assert project.resume().reused == ALL_MAPS


OPENING = """
def read(name):
    try:
        with open(name) as file:
            return int(file.read())
    except FileNotFoundError:
        return 1


def parse(line):"""


def test_file_that_appears_or_only_reorders_rows_reruns_its_readers_and_the_reduces(project: Project) -> None:
    ordered = "yield from [(key, 1), (key, 2)][:: read(f'step-{number}')]"
    fail_in_reduce(project, "def parse(line):", OPENING, "yield key, int(number)", ordered)
    project.resume()
    assert project.resume().reused == {"map": 4, "reduce": 2}
    project.write("step-11", "-1")
    assert project.resume().reused == {"map": 3, "reduce": 0}


@pytest.mark.parametrize("mode", ["w", "a", "r+"])
def test_file_that_a_task_reads_and_then_changes_counts(project: Project, mode: str) -> None:
    project.write("rate", "2")
    work = f"""
    try:
        open("rate", "x")
    except FileExistsError:
        rate = read("rate")
    with open("rate", {mode!r}) as file:
        file.write(" " if file.mode == "a" else " " + str(rate))
    yield key, rate * int"""
    fail_in_reduce(project, "def parse(line):", OPENING, "    yield key, int", work)
    project.write("rate", "100")
    assert project.resume().reused["map"] == 0


def test_working_files_of_a_task_do_not_count(project: Project) -> None:
    work = """
    read("download" + number)
    for name in ("download" + number, "scratch.txt"):
        with open(name, "w") as file:
            file.write(number)
        read(name)
    for name in ("deleted", jr.task().scratch_directory + "/left"):
        os.link("scratch.txt", name + number)
        read(name + number)
    os.unlink("deleted" + number)
    yield key, int"""
    fail_in_reduce(project, "def parse(line):", OPENING, "    yield key, int", work)
    assert project.resume().reused == ALL_MAPS


def test_random_numbers_are_reused_unless_the_seed_changes(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    # Under pytest-xdist, __main__ has no source file, like a notebook, and so might have set a seed.
    monkeypatch.setattr("__main__.__file__", os.devnull, raising=False)
    fail_in_reduce(project, "int(number)", "random.random()")
    assert project.run(resume=True).reused == ALL_MAPS
    fail_in_reduce(project, "int(number)", "random.random()", "\njob =", "\n_ = random.seed(1)\njob =")
    assert project.resume().reused == ALL_MAPS
    project.edit("seed(1)", "seed(2)")
    assert project.resume().reused == NO_MAPS


def test_task_that_read_its_number_reruns_under_another(project: Project) -> None:
    fail_in_reduce(project, "int(number)", "jr.task().partition")
    project.write("in/1a.txt", "a 100\n")
    assert project.resume().reused == {"map": 2, "reduce": 0}


def test_task_that_read_the_number_of_tasks_reruns_with_another(project: Project) -> None:
    fail_in_reduce(project, "int(number)", "jr.task().stage_tasks")
    assert project.resume().reused == ALL_MAPS
    project.write("in/4.txt", "a 100\n")
    assert project.resume().reused == NO_MAPS


BATCH_FLOW = """
from tests.support.jobs.batch_jobs import batch_job

job = batch_job(numbers="in", factor="factor.txt", tasks=2)
"""


def test_batches_are_reused_only_with_the_same_number_of_partitions(project: Project) -> None:
    for number in range(4):
        project.write(f"in/{number}.txt", f"{number}\n{number + 10}\n")
    project.write("factor.txt", "2\n")
    project.write("flow.py", BATCH_FLOW)
    assert len(project.run().records) == 8
    assert project.resume().reused == {"numbers": 4, "factor": 1, "first": 3, "second": 2, "scaled": 2}
    project.edit("tasks=2", "tasks=3")
    assert project.resume().reused == {"numbers": 4, "factor": 1, "first": 0, "second": 0, "scaled": 0}


IGNORING = {"resume": True, "ignore_code_changes": True}


def test_output_of_earlier_code_is_kept_on_request_and_never_passes_for_current(project: Project) -> None:
    project.write("in/3.txt", "a oops\n")
    project.write("flow.py", FLOW.replace("lsit", "list"))
    first = project.run()
    project.edit("int(number)", "-int(number.replace('oops', '7'))")
    with pytest.raises(SpecError, match="needs resume=True"):
        project.plan(ignore_code_changes=True)
    mixed = project.run({"input.split_files_max": 9}, **IGNORING)
    assert (mixed.reused, dict(mixed.records)["a"]) == ({"map": 3, "reduce": 0}, [0, 1, 2, -7])
    maps = {"stage": "map", "job": first.plan.job, "tasks": [0, 1, 2]}
    assert mixed.manifest["earlier_code"] == [maps]
    reduces = {"stage": "reduce", "job": mixed.plan.job, "tasks": [0, 1]}
    assert project.run(**IGNORING).manifest["earlier_code"] == [maps, reduces]
    exact = project.resume()
    assert exact.reused == {"map": 1, "reduce": 0} and "earlier_code" not in exact.manifest
    assert "earlier_code" not in project.run(**IGNORING).manifest


def test_reduce_of_rows_that_earlier_code_ordered_is_not_reused(project: Project) -> None:
    fail_in_reduce(project, "yield key, int(number)", "yield from [(key, 1), (key, 2)]")
    project.edit("(key, 1), (key, 2)", "(key, 2), (key, 1)")
    assert project.run(**IGNORING).reused == ALL_MAPS
    assert project.resume().reused == NO_MAPS


@pytest.mark.parametrize(
    ("option", "old", "new"),
    [
        ("partition=lambda key, count: (ord(key) + SHIFT) % count", "SHIFT = 0", "SHIFT = 1"),
        ("combine=jr.Max()", "Max", "Min"),
        ("sort_values=False", "False", "True"),
    ],
)
def test_ignoring_code_changes_never_mixes_two_shuffles(project: Project, option: str, old: str, new: str) -> None:
    fail_in_reduce(project, "reduce=total", f"reduce=total, {option}", "import random", "SHIFT = 0")
    project.edit("int(number)", "+int(number)")
    assert project.resume(ignore_code_changes=True).reused == ALL_MAPS
    project.edit(old, new)
    assert project.resume(ignore_code_changes=True).reused == NO_MAPS


def test_ignoring_code_changes_still_compares_input_parameters_and_fields(project: Project) -> None:
    fail_in_reduce(project, "def parse(line):", CLASSES, "int(number)", "Point(jr.param('x', 0)).x + int(number)")
    project.write("in/1.txt", "a 100\n")
    assert project.resume(ignore_code_changes=True).reused == {"map": 3, "reduce": 0}
    assert project.resume(ignore_code_changes=True, params={"x": 1}).reused == NO_MAPS
    project.edit("    x: int", "    x: int\n    z: int = 0")
    with pytest.raises(SpecError, match=r"flow\.Point"):
        project.plan(**IGNORING)


CLASSES = """
import dataclasses


@dataclasses.dataclass
class Point:
    x: int


@dataclasses.dataclass
class Other:
    y: int


def parse(line):"""


@pytest.mark.parametrize(("before", "after"), [("", "Other(1)"), ("Other(1)", "")])
def test_rows_keep_their_classes_when_the_reducer_gains_or_loses_one(project: Project, before: str, after: str) -> None:
    """Rows refer to classes by number, and old and new rows are unpickled together."""
    edits = "def parse(line):", CLASSES, "int(number)", "[Point(int(number)), [Point(0)] * 2]"
    fail_in_reduce(
        project, *edits, "    yield key, lsit(values)", f"    {before or 'pass'}\n    yield key, repr(lsit(values))"
    )
    project.edit(f"    {before or 'pass'}\n", f"    {after or 'pass'}\n")
    project.write("in/1a.txt", "a 100\n")
    assert project.resume().reused == ALL_MAPS


def test_class_is_identified_by_its_fields_too() -> None:
    """Rows store fields by position, so they must not be loaded into a class whose fields were reordered."""

    def names(fields: str) -> list[str]:
        kind = dataclasses.make_dataclass("Row", fields.split())
        return JobFingerprinter.class_names(SimpleNamespace(snapshot=SimpleNamespace(classes=[kind])))

    assert names("x y") == names("x y") != names("y x")


@pytest.mark.parametrize("reduce", [True, False])
@pytest.mark.parametrize("damage", ["flip", "truncate", "delete", "record"])
def test_damaged_work_is_not_reused(project: Project, damage: str, reduce: bool) -> None:
    project.write("flow.py", FLOW if reduce else FLOW.replace(", reduce=total", ""))
    project.run()
    project.edit("lsit", "list")
    path = max(Path("finished").glob("*/*.jsonl" if damage == "record" else "*/*.0"))
    data = bytearray(path.read_bytes())
    data[-12 if damage == "record" else 10] ^= 1
    path.unlink()
    if damage != "delete":
        path.write_bytes(data[:8] if damage == "truncate" else data)
    assert project.resume().reused["map"] == 3


def test_parts_of_map_only_job_are_renumbered_and_bad_records_count_once(project: Project) -> None:
    project.write(
        "flow.py", FLOW.replace("reduce=total", "on_error='keep'").replace("    jr.c", "    stop(key)\n    jr.c")
    )
    project.edit(
        "def parse", "def stop(key):\n    if key == 'stop':\n        raise jr.NonRetryableError('stop')\n\n\ndef parse"
    )
    project.write("in/1.txt", "a 1\nb oops\n")
    project.write("in/2.txt", "")
    project.write("in/3.txt", "stop 1\n")
    assert project.run().error is not None
    assert sorted(path.name for path in project.home.glob("*out*")) == []
    project.write("in/3.txt", "go 1\n")
    project.write("in/+first.txt", "a 100\n")
    outcome = project.resume()
    assert (outcome.reused, outcome.counters["input.bad_records"]) == ({"map": 2}, 1)
    assert "out/_bad_records/part-00002.jsonl" in outcome.files
    project.edit("'keep'", "'skip'")
    assert project.resume().reused == {"map": 3}


def test_bad_records_of_reused_maps_reach_the_output(project: Project) -> None:
    project.write("in/1.txt", "a 1\nb oops\n")
    fail_in_reduce(project, "reduce=total", "reduce=total, on_error='keep'")
    outcome = project.resume()
    assert outcome.reused == ALL_MAPS | {"map.named": 0}
    assert b"oops" in outcome.files["out/_bad_records/part-00002.jsonl"]


@pytest.mark.parametrize(("lines", "rate"), [("b oops\n", None), ("b oops\n", 0.4)])
def test_task_whose_calls_all_failed_is_not_reused(project: Project, lines: str, rate: float | None) -> None:
    """The cause may be a service that is up again."""
    project.write("in/1.txt", lines)
    fail_in_reduce(project, "reduce=total", "reduce=total, on_error='skip'")
    assert project.resume(max_error_rate=rate).reused["map"] == 3


def test_kept_records_are_written_anew_because_no_digest_covers_them(project: Project) -> None:
    project.write("in/1.txt", "a 1\nb oops\n")
    project.write("flow.py", FLOW.replace("lsit", "list").replace("reduce=total", "reduce=total, on_error='keep'"))
    assert project.run().error is None
    assert project.resume().reused == {"map": 4, "reduce": 2, "map.named": 0}


def test_total_order_keeps_its_range_bounds(project: Project) -> None:
    fail_in_reduce(project, "reduce=total", "reduce=total, partition=jr.TotalOrder()")
    project.write("in/4.txt", "".join(f"z{number} 1\n" for number in range(50)))
    outcome = project.run(resume=True)
    assert outcome.reused == ALL_MAPS and outcome.records == sorted(outcome.records) == project.run().records


GRAPH = """
from jobrunner import Job
from jobrunner.engine.graph.builder import GraphBuilder
from jobrunner.engine.functions.context import task


def left(line):
    yield line[0], line


def right(line):
    yield line[0], line.upper()


def join(key, values):
    yield key, [*values, len(list(task().broadcasts["small"]()))]


def last(pair):
    yield pair[0], pair[1][:5]


graph = GraphBuilder()
small = graph.read("small", "in/0.txt", left)
joined = graph.reduce("join", join, graph.read("a", "in", left), graph.read("b", "in", right), broadcasts=[small])
graph.write(graph.map("last", last, joined))
from jobrunner.client.job import job_from_graph
job = job_from_graph(graph.build())
"""


def test_change_in_a_graph_reruns_its_descendants_only(project: Project) -> None:
    project.write("flow.py", GRAPH)
    assert project.run().error is None
    project.edit("[:5]", "[:6]")
    assert project.resume().reused == {"small": 1, "a": 4, "b": 4, "join": 2, "last": 0}
    project.edit("upper", "title")
    assert project.resume({"input.split_files_max": 9}).reused == {"small": 1, "a": 4, "b": 0, "join": 0, "last": 0}


@pytest.mark.parametrize("checkpoint", ["shared", "memory://checkpoints/resume"])
def test_checkpoint_alone_suffices_and_holds_no_parameter(project: Project, checkpoint: str) -> None:
    options = {"checkpoint": checkpoint, "params": {"password": "hunter2"}, "user": str(project.home)[-40:]}
    fail_in_reduce(project, settings={"resume.bytes_max": 0}, **options)
    assert not project.store.lineages()
    assert not any(b"hunter2" in path.read_bytes() for path in Path("shared").rglob("*.jsonl"))
    assert project.resume(**options).reused == ALL_MAPS


@pytest.mark.parametrize("checkpoint", ["shared", "memory://checkpoints/expiry"])
def test_next_job_deletes_the_expired_work_of_its_user_in_a_checkpoint(project: Project, checkpoint: str) -> None:
    store, ann = checkpoint_store(canonical_url(checkpoint)), str(project.home)[-40:]
    fail_in_reduce(project, checkpoint=checkpoint, user=ann)
    [failed] = store.lineages(scope_of(ann))
    project.plan({"resume.expiry_ms": 1}, checkpoint=checkpoint, user="bob")
    project.plan(checkpoint=checkpoint, user=ann, output="other")
    assert failed in store.lineages()
    project.plan({"resume.expiry_ms": 1}, checkpoint=checkpoint, user=ann, output="other")
    assert failed not in store.lineages() and store.lineages(scope_of(ann))


@pytest.mark.parametrize("checkpoint", ["open", "memory://checkpoints/signed"])
def test_checkpoint_that_others_can_write_is_signed(project: Project, checkpoint: str) -> None:
    Path("open").mkdir()
    Path("open").chmod(0o777)
    options = {"checkpoint": checkpoint, "user": str(project.home)[-40:]}
    own = {"resume.bytes_max": 0, "resume.key_file": "own.key"}
    fail_in_reduce(project, settings=own, **options)
    assert Path("own.key").stat().st_mode & 0o077 == 0
    with pytest.raises(SpecError, match="not signed with your key"):
        project.plan(own | {"resume.key_file": "other.key"}, resume=True, **options)
    store = checkpoint_store(canonical_url(checkpoint))
    [lineage] = store.lineages(scope_of(options["user"]))
    block = next(f"{lineage}/{name}" for name in sorted(store.names(lineage)) if name.endswith(".0"))
    # The block is intact, so only its signature can tell.
    store.write(block, [store.read(block)[:-64], b"0" * 64])
    assert project.resume(own, **options).reused["map"] == ALL_MAPS["map"] - 1


def test_work_that_others_could_have_changed_is_not_reused(project: Project, caplog: pytest.LogCaptureFixture) -> None:
    fail_in_reduce(project, checkpoint="shared")
    for lineage in (*Path("finished").iterdir(), *Path("shared/_finished").iterdir()):
        lineage.chmod(0o777)
    with pytest.raises(SpecError, match="every user can write to"):
        project.plan(resume=True, checkpoint="shared")
    assert not any(project.resume().reused.values())
    assert "may contain their code" in caplog.text


def test_unusable_checkpoint_is_an_error(project: Project) -> None:
    fail_in_reduce(project, checkpoint="shared", settings={"resume.bytes_max": 0})
    for path in Path("shared").rglob("*.jsonl"):
        path.write_bytes(b"damaged")
    with pytest.raises(CorruptData, match="unreadable"):
        project.plan(resume=True, checkpoint="shared")
    for options, problem in (({}, "cannot write"), ({"resume": True}, "cannot read")):
        with pytest.raises(SpecError, match=f"checkpoint: {problem}"):
            project.plan(checkpoint="flow.py/below", **options)
    with pytest.raises(SpecError, match="outside the output"):
        project.plan(checkpoint="out/kept")


ROWS = """
import jobrunner as jr


def parse(line):
    key, number = line.split()
    jr.named_output("seen").write({"key": key, "line": line})
    yield {"key": key, "number": eval(number)}


job = jr.Job(map=parse, output_format=jr.Parquet(partition_by="key"), outputs={"seen": jr.Parquet()})
"""


def test_partitions_and_named_outputs_are_renumbered(project: Project) -> None:
    project.write("flow.py", ROWS)
    project.write("in/3.txt", "a oops\n")
    assert project.run().error is not None
    project.write("in/3.txt", "a 3\n")
    assert project.resume().reused == {"map": 3}
    project.write("in/+first.txt", "part-00000 100\n")
    outcome = project.resume()
    assert "out/main/key=c/part-00003.parquet" in outcome.files and "out/seen/part-00004.parquet" in outcome.files
    os.rename("in/+first.txt", "in/last.txt")
    assert project.resume().reused == {"map": 4}


def test_all_files_of_a_part_are_reused_and_renumbered(project: Project) -> None:
    flow = (
        "import jobrunner as jr\n"
        "rows = lambda line: [{'line': line, 'n': n, 'wide': 'x' * 70_000} for n in range(2)]\n"
        "job = jr.Job(map=rows, output_format=jr.Parquet(max_file_bytes=1 << 16))"
    )
    project.write("flow.py", flow)
    first = project.run()
    project.write("in/+first.txt", "a 100\n")
    again = project.resume()
    assert again.reused == {"map": 4} and len(again.records) == len(first.records) + 2
    assert all(row in again.records for row in first.records)
    assert "out/part-00004-00001.parquet" in again.files


def test_regrouped_rows_are_reused_unless_the_partitioning_changes(project: Project) -> None:
    flow = (
        "import jobrunner as jr\n"
        "rows = lambda key, numbers: [{'key': key, 'n': int(n), 'odd': int(n) % 2} for n in numbers]\n"
        "job = jr.Job(map=lambda line: [line.split()], reduce=rows, output_format=jr.Parquet(partition_by='odd'))"
    )
    project.write("flow.py", flow)
    first, again = project.run(reducers=2), project.resume(reducers=2)
    assert (again.reused["reduce"], again.reused["reduce.write"], again.records) == (2, 2, first.records)
    project.write("flow.py", flow.replace("by='odd'", "by='key'"))
    assert project.resume(reducers=2).reused == {"map": 4, "reduce": 0, "reduce.write": 0}


def test_schema_is_widened_by_a_new_task_and_narrowed_again_without_it(project: Project) -> None:
    project.write("flow.py", ROWS)
    project.run()
    project.write("in/2.txt", "a 0.5\n")
    assert {type(row["number"]) for row in project.resume().records} == {float}
    os.unlink("in/2.txt")
    assert {type(row["number"]) for row in project.resume().records} == {int}


def test_named_output_of_reused_maps_is_written_once_in_its_current_format(project: Project) -> None:
    write = "    jr.named_output('seen').write({'line': line})\n    yield key, int"
    fail_in_reduce(project, "    yield key, int", write, "reduce=total", "reduce=total, outputs={'seen': 'csv'}")
    assert project.resume().reused == {"map": 4, "reduce": 0, "map.named": 0}
    assert project.resume().reused == {"map": 4, "reduce": 2, "map.named": 2}
    project.edit("'csv'", "'jsonl'")
    assert project.resume().reused == {"map": 4, "reduce": 0, "map.named": 0}
    # A task's number selects the part that gets its rows.
    project.write("in/+first.txt", "a 100\n")
    assert project.resume().reused == {"map": 0, "reduce": 0, "map.named": 0}


def test_piped_input_is_compared_by_content(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    def run(data: bytes) -> Outcome:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(data)))
        return project.run(input="-", resume=True)

    project.write("flow.py", FLOW.replace("lsit", "list"))
    assert [run(data).reused["map"] for data in (b"a 1\n", b"a 1\n", b"a 2\n")] == [0, 1, 0]


def test_parts_of_a_table_are_reused(project: Project) -> None:
    pytest.importorskip("deltalake")
    rows = ROWS.replace('Parquet(partition_by="key"), outputs={"seen": jr.Parquet()}', 'Delta(partition_by="key")')
    project.write("flow.py", rows.replace('jr.named_output("seen").write', "str"))
    project.write("in/3.txt", "a oops\n")
    assert project.run().error is not None
    project.write("in/3.txt", "a 3\n")
    outcome = project.run(resume=True)
    assert (outcome.error, outcome.reused) == (None, {"map": 3})
    assert sorted(row["number"] for row in outcome.records) == [0, 1, 2, 3, 10, 11, 12, 20, 21, 22]


DATASET = """
import jobrunner as jr


def parse(line):
    key, number = line.split()
    return {"key": key, "number": int(number)}


def describe(key, rows):
    return {"key": key, "most": mx(row["number"] for row in rows)}


rows = jr.read_text("in").map(parse)
most = rows.groupby("key").map_groups(describe)
job = rows.join(most, on="key", broadcast=False).sort("number").to_job("jsonl")
"""


@pytest.mark.parametrize("key", ["key", "pickle.loads(pickle.dumps(key))"])
@pytest.mark.ci_cases("key")
def test_dataset_keeps_the_stages_before_a_fixed_function(project: Project, key: str) -> None:
    def kept(outcome: Outcome) -> list[bool]:
        return [outcome.reused[stage.name] == outcome.tasks[stage.name] for stage in outcome.plan.stages]

    project.write("flow.py", "import pickle" + DATASET.replace('key, "number"', f'{key}, "number"'))
    assert isinstance(project.run().error, NameError)
    project.edit("mx(", "max(")
    resumed = project.resume()
    first_repeated = resumed.plan.stages[kept(resumed).index(False)]
    assert first_repeated.name.endswith("describe-join")
    assert all(kept(project.resume()))
    project.edit("int(number)", "-int(number)")
    assert not any(project.resume().reused.values())


def test_resumed_task_with_another_slice_runs_again(project: Project) -> None:
    """Task 0 has the same key and the same maps in both runs."""
    flow = """
        import jobrunner as jr

        def pairs(line):
            yield line, 1

        job = jr.Job(map=pairs, reduce=jr.Sum())
    """
    project.write("flow.py", flow)
    project.run({"shuffle.coalesce_bytes": 1_000_000}, slots=4)
    assert project.resume({"shuffle.coalesce_bytes": 1_000_000}, slots=4).reused == {"map": 4, "reduce": 1}
    assert project.resume({"shuffle.coalesce_bytes": 1}, slots=4).reused == {"map": 4, "reduce": 0}


TWO_SHUFFLES = """
import jobrunner as jr

def pairs(line):
    yield line, 1

def by_letter(pair):
    line, count = pair
    if line == "c 23":
        {statement}
    yield line[0], count

job = jr.Job(steps=[jr.Step(map=pairs, reduce=jr.Sum()), jr.Step(map=by_letter, reduce=jr.Sum())])
"""


@pytest.mark.parametrize("statement", ["pass", "jr.param('unit')"])
def test_coalesced_stage_depends_on_the_parameters_that_it_reads(project: Project, statement: str) -> None:
    project.write("flow.py", TWO_SHUFFLES.format(statement=statement))
    project.run(slots=32, params={"unit": "m"})
    outcome = project.resume(slots=32, params={"unit": "km"})
    assert all(outcome.tasks[stage.name] < stage.tasks for stage in outcome.plan.stages[1:])
    assert outcome.reused["2-reduce"] == (statement == "pass")


def test_task_whose_record_is_lost_is_not_taken_for_coalesced(project: Project) -> None:
    project.write("flow.py", TWO_SHUFFLES.format(statement="jr.param('unit')"))
    project.run(slots=32, params={"unit": "m"})
    for journal in project.home.glob("finished/*/*.jsonl"):
        lines = journal.read_bytes().split(b"\n")
        journal.write_bytes(b"\n".join(line for line in lines if b'"reads":["parameter' not in line))
    assert project.resume(slots=32, params={"unit": "km"}).reused["2-reduce"] == 0


MODEL = """
import jobrunner as jr


class Model:
    def setup_slot(self):
        self.factor = jr.param("factor", 1)

    async def __call__(self, item):
        yield item, item * self.factor


job = jr.Job(map=Model)
"""


def test_items_are_compared_by_value_and_setup_slot_counts_as_code(project: Project) -> None:
    project.write("flow.py", MODEL)
    project.run(items=[1, 2, 3], mappers=3)
    assert project.resume(items=[1, 5, 3], mappers=3).reused == {"map": 2}
    project.edit('"factor", 1', '"factor", 2')
    assert project.resume(items=[1, 5, 3], mappers=3).reused == {"map": 0}


@pytest.mark.parametrize("checkpoint", [None, "memory://other-version"])
def test_work_with_a_run_record_of_another_version_stops_the_run(
    project: Project, checkpoint: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    encode = records._encode
    with monkeypatch.context() as patch:
        patch.setattr(records, "_encode", lambda record: encode(record).replace(b'"type":0,', b""))
        fail_in_reduce(project, checkpoint=checkpoint)
    with pytest.raises(LogTooNew, match=r"is intact, but .* run without resume=True"):
        project.plan(resume=True, checkpoint=checkpoint)


def test_no_task_is_reused_with_another_hash_or_encoding(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    fail_in_reduce(project)
    project.resume()
    monkeypatch.setattr("jobrunner.engine.resume.upgrades.ROWS_VERSION", 0)
    outcome = project.resume()
    assert outcome.reused == NO_MAPS
    assert "the format of the shuffle changed" in rejections(outcome)


def test_gap_before_a_finished_split_is_read_once(project: Project) -> None:
    project.write("in/0.txt", "".join(f"a {number}\n" for number in range(10, 40)))
    fail_in_reduce(project, settings={"input.split_bytes": 50})
    [first_block] = Path("finished").glob("*/*.1.0")
    first_block.unlink()
    assert project.resume().reused == {"map": 5, "reduce": 0}


def test_empty_file_that_is_a_record_is_reused_once(project: Project) -> None:
    project.write("in/1.txt", "")
    fail_in_reduce(project, "line.split()", "'a', 1", "reduce=total", "reduce=total, input_format=jr.Files()")
    assert project.resume().reused == ALL_MAPS


def test_input_without_a_version_is_read_again(project: Project, caplog: pytest.LogCaptureFixture) -> None:
    os.utime("in/1.txt", (0, 0))
    fail_in_reduce(project)
    assert project.resume().reused["map"] == 3
    assert "neither a modification time nor an ETag" in caplog.text


def test_dependency_without_a_version_never_matches(project: Project) -> None:
    Path("tables").mkdir()
    os.symlink("nowhere", "tables/broken")
    fail_in_reduce(project, "reduce=total", "reduce=total, depends_on=['tables']")
    assert project.resume().reused == NO_MAPS


def test_change_beyond_the_named_parts_of_a_fingerprint_counts(
    project: Project, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("jobrunner.engine.resume.submitter.job_fingerprints._PARTS_MAX", 0)
    fail_in_reduce(project)
    assert project.resume().reused == ALL_MAPS
    project.edit("int(number)", "-int(number)")
    assert project.resume().reused == NO_MAPS
    assert "4 must run because the code changed" in caplog.text


def test_native_library_that_is_loaded_by_its_path_is_compared(project: Project) -> None:
    project.write("own.so", "1")
    load = "    with contextlib.suppress(OSError):\n        ctypes.CDLL('./own.so')\n    key, number ="
    fail_in_reduce(project, "    key, number =", load, "import random", "import contextlib, ctypes")
    assert project.resume().reused == ALL_MAPS
    project.write("own.so", "2")
    assert "own.so' changed" in rejections(project.resume())


@pytest.mark.parametrize("change", ["larger splits", "fewer files", "more files", "shifted splits"])
def test_regrouped_copy_keeps_all_rows(project: Project, monkeypatch: pytest.MonkeyPatch, change: str) -> None:
    # Only remote copies regroup.
    monkeypatch.setattr("jobrunner.engine.planner.build.is_local", lambda url: False)
    project.write("flow.py", "import jobrunner as jr\njob = jr.read_csv('csv').to_job(jr.Parquet(partition_by='day'))")

    def deliver(number: int) -> None:
        project.write(f"csv/{number}.csv", "day,n\n" + "".join(f"{day},{number}\n" for day in range(12)))

    for number in range(1, 8):
        deliver(number)
    first = project.run({"input.split_files_max": 2})
    assert first.plan.stages[0].regroup_bytes and len(first.records) == 7 * 12
    if change == "fewer files":
        os.unlink("csv/7.csv")
    for number in {"more files": [8, 9], "shifted splits": [0]}.get(change, []):
        deliver(number)
    resumed = project.resume({"input.split_files_max": 4 if change == "larger splits" else 2})
    assert len(resumed.records) == len(os.listdir("csv")) * 12


def test_inputs_with_the_same_files_stay_apart_if_code_changes_are_ignored(project: Project) -> None:
    inputs = "inputs=[jr.Input('in', map=parse), jr.Input('in', map=lambda line: [('other', 1)])]"
    fail_in_reduce(project, "map=parse", inputs)
    project.edit("int(number)", "int(number) + 0")
    assert project.resume(ignore_code_changes=True).reused["map"] == 8


def test_environment_variable_may_be_named_by_a_default(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLOW_ADD", "1")
    fail_in_reduce(project, "parse(line)", "parse(line, name='FLOW_ADD')", "int(number)", "int(os.environ[name])")
    monkeypatch.setenv("FLOW_ADD", "2")
    assert "map environment variable FLOW_ADD changed" in rejections(project.resume())


def test_whole_split_function_gets_the_splits_of_the_new_settings(project: Project) -> None:
    first_lines = "map=jr.whole_split(lambda lines: [(min(lines), 1)])"
    fail_in_reduce(project, "map=parse", first_lines, settings={"input.split_files_max": 4})
    assert len(project.resume({"input.split_files_max": 1}).records) == 4


def test_task_that_forked_is_reused_only_under_its_number(project: Project) -> None:
    ask_child = "os.waitpid(os.fork() or os._exit(jr.task().partition), 0)[1]"
    fail_in_reduce(project, "int(number)", ask_child)
    assert project.resume().reused == ALL_MAPS
    project.write("in/+first.txt", "a 100\n")
    assert project.resume().reused == NO_MAPS


def test_longer_timeout_keeps_the_tasks_that_did_not_reach_it(project: Project) -> None:
    fail_in_reduce(project, "reduce=total", "reduce=total, timeout=100")
    project.edit("timeout=100", "timeout=200")
    assert project.resume().reused == ALL_MAPS


@pytest.mark.parametrize(
    ("use", "is_compared"),
    [
        ("len(os.getenv('flow_add'.upper(), ''))", True),
        ("len(os.path.expandvars('$FLOW_ADD'))", True),
        ("(b'FLOW_ADD' in os.environb)", True),
        ("all([dict(os.environ), os.environ.copy(), {**os.environ}, [pair for pair in os.environ.items()]])", False),
        ("0 * len(os.getenv('CUDA_VISIBLE_DEVICES', ''))", False),
    ],
)
def test_only_variables_that_were_looked_up_are_compared(
    project: Project, monkeypatch: pytest.MonkeyPatch, use: str, is_compared: bool
) -> None:
    monkeypatch.setenv("UNRELATED", "1")
    fail_in_reduce(project, "int(number)", f"int(number) + {use}")
    for name in ("FLOW_ADD", "UNRELATED", "CUDA_VISIBLE_DEVICES"):
        monkeypatch.setenv(name, "hunter2")

    assert project.resume().reused == (NO_MAPS if is_compared else ALL_MAPS)
    journals = list(project.home.rglob(f"*{records.JOURNAL}"))
    assert journals and not any(b"hunter2" in journal.read_bytes() for journal in journals)


@pytest.mark.parametrize("mappers", [1, 3])
def test_resume_without_work_suggests_more_tasks_if_there_is_one(
    project: Project, mappers: int, caplog: pytest.LogCaptureFixture
) -> None:
    project.write("flow.py", FLOW)
    caplog.set_level("INFO")
    project.plan({"input.split_files_max": 100}, resume=True, mappers=mappers)
    assert ("mappers= divides it" in caplog.text) == (mappers == 1)
