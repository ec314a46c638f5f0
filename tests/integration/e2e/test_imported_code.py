"""Job code behaves the same on a cluster as in a plain Python process.

The workers have a different working directory and environment from the submitter, as they would on other hosts.
"""

import json
import os
import sqlite3
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from textwrap import dedent, indent
from typing import Any

import pytest

from jobrunner.testing import LocalCluster
from tests.support.clusters.crash_cluster import LONG_LEASES

TASKS = 4
MAIN_GUARD = 'move this under `if __name__ == "__main__":`'
HEADER = """\
import json, os, sys
from jobrunner import Job, Step, task

def submit(job, name="out"):
    settings = {"input.split_files_max": 1, "limits.job_bytes_max": 200_000}
    job.run(input="in", output=name, cluster=os.environ["CLUSTER"], reducers=2 if job._graph.has_reduce else None, settings=settings)
"""  # noqa: E501


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    directory = tmp_path_factory.mktemp("imported") / "cluster"
    with LocalCluster(
        masters=1, workers=2, slots=1, directory=directory, settings=LONG_LEASES | {"attempt.failures_max": 2}
    ) as made:
        yield made


class Project:
    def __init__(self, cluster: LocalCluster, directory: Path) -> None:
        self.cluster, self.directory = cluster, directory
        (directory / "in").mkdir()
        for number in range(TASKS):
            (directory / "in" / f"{number}.txt").write_text(f"{number}\n")

    def write(self, name: str, text: str) -> None:
        (self.directory / name).write_text(dedent(text))

    def start(self, top: str, main: str = "submit(job)", *, style: str = "guard") -> "subprocess.CompletedProcess[str]":
        """Run a script. Depending on `style`, `main` runs under a main guard, at top level, or as a notebook cell."""
        main = dedent(main)
        tail = f'if __name__ == "__main__":\n{indent(main, "    ")}' if style == "guard" else main
        script = f"{HEADER}{dedent(top)}\n{tail}\n"
        self.write("script.py", script)
        command = [sys.executable, *(("-c", script) if style == "cell" else ("script.py",)), "--factor", "7"]
        environment = {**os.environ, "CLUSTER": str(self.cluster.directory), "RATE": "5"}
        return subprocess.run(command, cwd=self.directory, env=environment, capture_output=True, text=True, check=False)

    def run(self, top: str, main: str = "submit(job)", *, style: str = "guard") -> dict[str, list[Any]]:
        done = self.start(top, main, style=style)
        assert done.returncode == 0, done.stderr
        return self.output()

    def output(self, name: str = "out") -> dict[str, list[Any]]:
        """Return the values of each key. The jobs write them as JSON."""
        values = defaultdict(list)
        for part in sorted((self.directory / name).glob("part-*")):
            for line in part.read_text().splitlines():
                key, value = line.split("\t")
                values[key].append(json.loads(value))
        return values


@pytest.fixture
def project(cluster: LocalCluster, tmp_path: Path) -> Project:
    return Project(cluster, tmp_path)


STYLES = ["guard", "no guard", "cell"]


@pytest.mark.parametrize("style", STYLES)
def test_submitter_values_reach_every_task(project: Project, style: str) -> None:
    """On the workers, most of these statements would evaluate differently."""
    project.write("stop.txt", "the a")
    project.write(
        "helper.py",
        """
        import os
        RATE = int(os.environ.get("RATE", 0))
        LEVEL = 0
        HIDDEN = 0
        TABLE = {}
        def rated(n, rate=RATE): return n * rate + LEVEL
        """,
    )
    top = """
        import argparse, dataclasses, enum, functools, time, xml.sax.saxutils
        import helper
        from helper import TABLE

        parser = argparse.ArgumentParser()
        parser.add_argument("--factor", type=int)
        ARGS = parser.parse_args()
        TEXT = open("stop.txt").read() if os.path.exists("stop.txt") else ""
        STOP = set(TEXT.split())
        SOFT = os.environ.get("RATE", "unset")
        NOW = time.time_ns()
        LATE, NESTED = None, {"list": []}
        INNER = NESTED["list"]

        def with_default(rate=os.environ.get("RATE"), *, soft=SOFT): return [rate, soft]
        def scale(by): return lambda n: n * by
        scaled = scale(int(os.environ.get("RATE", 1)))
        @functools.cache
        def cached(soft=SOFT): return soft
        if "RATE" in os.environ:
            def chosen(): return "with rate"
        else:
            def chosen(): return "without"

        class Soft:
            rate = SOFT
            late = None
        class Hard(Soft):
            words = TEXT
            def both(self): return [super().rate, self.words, self.late]
        @dataclasses.dataclass(frozen=True, slots=True)
        class Options:
            rate: str = SOFT
        @dataclasses.dataclass(frozen=True, slots=True)
        class Strict:
            rate: str = os.environ.get("RATE")
        STRICT = Strict()
        class Mode(enum.Enum):
            ON = SOFT

        def observe():
            return [
                ARGS.factor, sorted(STOP), SOFT, NOW, LATE, ONLY_MAIN, NESTED, INNER is NESTED["list"], with_default(),
                scaled(2), cached(), chosen(), Hard().both(), Options().rate, Mode.ON.value, STRICT == Strict(),
                repr(STRICT), helper.rated(2), getattr(helper, "HID" + "DEN"), TABLE, TABLE is helper.TABLE,
                xml.sax.saxutils.escape("<"),
            ]
        job = Job(map=lambda line: [("seen", json.dumps(observe()))])
    """
    main = """
        LATE, ONLY_MAIN, Soft.late, helper.LEVEL, helper.HIDDEN = "late", [1], "set", 100, 3
        INNER.append(1)
        TABLE["a"] = 1
        submit(job)
        json.dump(observe(), open("plain.json", "w"))
    """
    seen = project.run(top, main, style=style)["seen"]
    assert seen == [json.loads((project.directory / "plain.json").read_text())] * TASKS


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.ci_cases("guard")
def test_classes_round_trip_through_shuffle_and_steps(project: Project, style: str) -> None:
    top = """
        import collections, dataclasses, enum, typing
        @dataclasses.dataclass
        class Sale:
            amount: int
            tags: list = dataclasses.field(default_factory=list)
            class Note: pass
        Point = collections.namedtuple("Point", "x y")
        class Pair(typing.NamedTuple):
            left: int
            right: int = 2
        class Color(enum.Enum):
            RED = 1
            def twice(self): return 2 * self.value

        def make_job():
            @dataclasses.dataclass
            class Local:
                n: int
            def made(): return [Sale(1), Point(1, 2), Pair(1), Color.RED, Local(3), Late.ONE]
            def check(values):
                *values, note = values
                assert type(note) is Sale.Note and Color.RED.twice() == 2
                assert values == made() and list(map(type, values)) == list(map(type, made()))
                return [*values, note]
            first = Step(map=lambda line: [(line, [*made(), Sale.Note()])], reduce=lambda k, vs: [(k, check(*vs))])
            second = Step(map=lambda pair: [("n", check(pair[1]))], reduce=lambda k, vs: [(k, len([*map(check, vs)]))])
            return Job(steps=[first, second])
    """
    main = """
        class Late(enum.IntEnum):
            ONE = 1
        submit(make_job())
        from jobrunner.testing import run_inline
        assert run_inline(make_job(), 'ab') == [('n', 2)]
    """
    assert project.run(top, main, style=style) == {"n": [TASKS]}


def test_import_provides_large_and_unpicklable_objects_and_library_settings(project: Project) -> None:
    top = """
        import decimal, hashlib, threading
        import numpy as np
        decimal.getcontext().prec = 3
        WORDS = {hashlib.md5(b"%d" % n).hexdigest() for n in range(20_000)}
        LENGTHS = {word: len(word) for word in WORDS}
        CONFIG = {"words": WORDS, "rate": os.environ.get("RATE")}
        LOCK = threading.Lock()
        class Model:
            def __init__(self): self.weights = np.random.default_rng(1).random(100_000)
            def __call__(self, line):
                with LOCK:
                    sizes = [len(LENGTHS), len(CONFIG["words"]), len(self.weights)]
                yield "seen", json.dumps([*sizes, CONFIG["rate"], str(decimal.Decimal(1) / 3)])
        job = Job(map=Model())
    """
    assert project.run(top)["seen"] == [[20_000, 20_000, 100_000, "5", "0.333"]] * TASKS


@pytest.mark.parametrize(
    ("value", "change", "style"),
    [
        ("[]", "TABLE.append(os.urandom(300_000))", "guard"),
        ("os.urandom(300_000)", "pass", "guard"),
        ("None", "import threading; TABLE = threading.Lock()", "guard"),
        ("os.urandom(300_000)", "pass", "no guard"),
        ("__import__('argparse').Namespace(n=0, lock=__import__('threading').Lock())", "TABLE.n = 1", "guard"),
        ("__import__('contextvars').ContextVar('n')", "TABLE.set(1)", "guard"),
    ],
)
@pytest.mark.ci_cases("*TABLE.append*", "None-*")
def test_error_names_value_that_cannot_be_shipped(project: Project, value: str, change: str, style: str) -> None:
    top = f"TABLE = {value}\njob = Job(map=lambda line: [(line, int(bool(TABLE)))])"
    done = project.start(top, f"{change}\nsubmit(job)", style=style)
    assert done.returncode != 0 and "global 'TABLE' of __main__ cannot be sent to workers" in done.stderr


@pytest.mark.parametrize("style", ["guard", "cell"])
@pytest.mark.ci_cases("guard")
def test_settings_changed_after_import_reach_tasks(project: Project, style: str) -> None:
    top = """
        import decimal, time
        import numpy as np
        decimal.getcontext().prec = 50
        def look(line):
            row = {"UNUSED": line}
            variables = [os.environ.get("MODE"), os.getenv("RATE"), os.getenv("absent".upper()), os.environ["PATH"][:5]]
            settings = [str(decimal.Decimal(2) / 3), np.geterr()["divide"], sys.getrecursionlimit(), time.timezone]
            yield "seen", json.dumps([*variables, *settings])
        job = Job(map=look)
    """
    main = """
        del os.environ["RATE"]
        os.environ.update(MODE="strict", UNUSED="secret", PATH="/mine", TZ="UTC+3")
        decimal.setcontext(decimal.Context(prec=28, rounding=decimal.ROUND_DOWN))
        np.seterr(divide="raise")
        sys.setrecursionlimit(5000)
        submit(job)
    """

    done = project.start(top, main, style=style)

    expected = ["strict", None, None, os.environ["PATH"][:5], "0." + "6" * 28, "raise", 5000, 3 * 3600]
    assert project.output()["seen"] == [expected] * TASKS, done.stderr


@pytest.mark.parametrize(
    ("statement", "error", "where"),
    [
        ("RATE = os.environ['RATE']", "KeyError: 'RATE'", "script.py, line 7"),
        ("RATE = __name__ == '__main__' or sys.exit(2)", "SystemExit", "script.py, line 7"),
        ("from helper import RATE", "KeyError: 'RATE'", "helper.py, line 2"),
    ],
)
@pytest.mark.ci_cases("from helper*")
def test_statement_that_raises_on_worker_fails_job_until_it_is_guarded(
    project: Project, statement: str, error: str, where: str
) -> None:
    project.write("helper.py", "import os\nRATE = os.environ['RATE']")
    job = "job = Job(map=lambda line: [('has rate', int(bool(RATE)))])"
    done = project.start(f"{statement}\n{job}")
    assert done.returncode != 0 and error in done.stderr
    assert f"{where} failed when a worker imported the file" in done.stderr and MAIN_GUARD in done.stderr
    assert project.run(job, f"{statement}\nsubmit(job)") == {"has rate": [1] * TASKS}


def test_files_and_connections_opened_on_import_work_in_every_task(project: Project) -> None:
    project.write("words.txt", "a b")
    with closing(sqlite3.connect(project.directory / "words.db")) as database:
        database.executescript("create table words(word); insert into words values ('c');")
    project.write(
        "helper.py",
        f"""
        import sqlite3, threading, time
        class Client:
            def __init__(self): self.lock, self.started = threading.Lock(), time.time()
        client = Client()
        database = sqlite3.connect({str(project.directory / "words.db")!r})
        """,
    )
    top = f"""
        import helper
        FILE = open({str(project.directory / "words.txt")!r})
        def words(line):
            with helper.client.lock:
                rows = helper.database.execute("select * from words").fetchall()
                yield "words", json.dumps([FILE.read(), rows])
        job = Job(map=words)
    """

    done = project.start(top)
    assert "global 'database' of helper: a sqlite3.Connection cannot be sent" in done.stderr
    assert project.output()["words"] == [["a b", [["c"]]]] * TASKS


def test_indirectly_referenced_submitter_values_reach_tasks(project: Project) -> None:
    project.write("config.py", "LEVEL = 0")
    project.write("lazy.py", "import config\ndef level(): return config.LEVEL")
    top = f"""
        import dataclasses, functools
        import config, pyarrow as pa, pyarrow.parquet as pq
        TABLE_FILE = {str(project.directory / "table.parquet")!r}
        if __name__ == "__main__":
            pq.write_table(pa.table({{"rate": [os.environ.get("RATE", "unset")]}}), TABLE_FILE)

        class Rule: pass
        class Above(Rule):
            def limit(self): return OF_SUBCLASS
        @dataclasses.dataclass
        class Row:
            n: int = dataclasses.field(metadata={{"min": os.environ.get("RATE")}})
        @functools.cache
        def limit(): return CACHED

        RULES = [Rule(), Rule()]
        ACTIVE, CACHED, OF_SUBCLASS, IN_TEXT = set(RULES), 0, 0, 0
        limit()

        def query(text): return sys._getframe(1).f_globals[text[1:]]
        def seen(line):
            import lazy
            params = task().params
            params["tasks"] = params.get("tasks", 0) + 1
            yield "seen", json.dumps([
                [rule in ACTIVE for rule in RULES], limit(), Rule.__subclasses__()[0]().limit(), query("@IN_TEXT"),
                lazy.level(), dataclasses.fields(Row)[0].metadata["min"], params["tasks"],
                pq.read_table(TABLE_FILE)["rate"].to_pylist(),
            ])
        job = Job(map=seen)
    """
    main = """
        ACTIVE, CACHED, OF_SUBCLASS, IN_TEXT, config.LEVEL = {RULES[0]}, 1, 2, 3, 4
        limit.cache_clear()
        submit(job)
    """
    assert project.run(top, main)["seen"] == [[[True, False], 1, 2, 3, 4, "5", 1, ["5"]]] * TASKS


def test_random_numbers_differ_between_runs_and_in_lazily_imported_modules(project: Project) -> None:
    project.write("lazy.py", "import random\nrandom.seed(42)")
    top = """
        import numpy as np, random
        rng = np.random.default_rng(1)
        def draw(line):
            import lazy
            yield "lazy", random.random()
            yield "own", rng.random()
            yield "spawned", rng.spawn(1)[0].random()
        job = Job(map=draw)
    """
    first, second = project.run(top, "submit(job)\nsubmit(job, 'again')"), project.output("again")
    assert len(set(first["lazy"])) == TASKS
    assert len({*first["own"], *second["own"]}) == len({*first["spawned"], *second["spawned"]}) == 2 * TASKS


@pytest.mark.parametrize(
    ("statement", "error"),
    [
        ("shutil.rmtree('kept', ignore_errors=True); os.mkdir('kept')", "must not delete or overwrite"),
        ("pathlib.Path('kept/submitter').write_text(str(os.getpid()))", "must not delete or overwrite"),
        ("submit(job, f'early-{os.getpid()}')", "cannot start a job or cluster during a worker's import"),
    ],
)
@pytest.mark.ci_cases("shutil*", "submit*")
def test_import_on_worker_starts_no_job_and_destroys_no_file(project: Project, statement: str, error: str) -> None:
    (project.directory / "kept").mkdir()
    top = f"""\
        import pathlib, shutil
        os.chdir({str(project.directory)!r})
        os.environ["CLUSTER"] = {str(project.cluster.directory)!r}
        job = Job(map=lambda line: [(line, 1)])
        {statement}
    """
    before = len(project.cluster.client.jobs())
    done = project.start(top, "open('kept/submitter', 'w').write('mine')\nsubmit(job)")
    assert done.returncode != 0 and error in done.stderr
    assert "script.py, line 11 failed" in done.stderr and MAIN_GUARD in done.stderr
    assert (project.directory / "kept/submitter").read_text() == "mine"
    assert len(project.cluster.client.jobs()) == before + 1 + statement.count("submit(")


def test_import_on_worker_may_delete_its_own_files(project: Project) -> None:
    top = """
        import pathlib, tempfile
        with tempfile.TemporaryDirectory() as own:
            pathlib.Path(own, "scratch").write_text("may be deleted")
        job = Job(map=lambda line: [("left", json.dumps(os.path.exists(own)))])
    """
    assert project.run(top)["left"] == [False] * TASKS


def test_state_is_isolated_per_task_unless_job_reuses_processes(project: Project) -> None:
    top = """
        import types
        STATE = types.SimpleNamespace(lines=[])
        def count(line):
            STATE.lines.append(line)
            yield "lines", len(STATE.lines)
        class Counting:
            def count(self): return next(count(""))
    """
    main = """
        submit(Job(map=count))
        steps = [Step(map=lambda line: [(line, Counting())]), Step(map=lambda pair: [pair[1].count()])]
        submit(Job(steps=steps), "value")
        submit(Job(map=count, reuse_processes=True), "reused")
        submit(Job(map=lambda line: [("pid", os.getpid())]), "stateless")
    """

    assert project.run(top, main)["lines"] == [1] * TASKS
    assert project.output("value")["lines"] == [1] * TASKS
    assert max(project.output("reused")["lines"]) > 1
    assert len(set(project.output("stateless")["pid"])) < TASKS


@pytest.mark.extended
def test_scan_of_some_columns_does_not_cost_a_process_per_task(project: Project) -> None:
    main = """
        import jobrunner as jr, pyarrow as pa, pyarrow.parquet as pq
        for number in range(12):
            pq.write_table(pa.table({"a": [number], "b": [0]}), f"{number}.parquet")
        pids = jr.read_parquet("*.parquet").select("a").map(lambda row: os.getpid())
        found = pids.collect(workers=1, mappers=12)
        assert len(set(found)) < len(found) == 12, found
        submit(Job(map=lambda line: [("done", 1)]))
    """
    assert project.run("", main)["done"]


@pytest.mark.parametrize("style", ["guard", "cell"])
@pytest.mark.ci_cases("guard")
def test_random_numbers_differ_between_tasks_repeat_on_retry_and_follow_the_seed(project: Project, style: str) -> None:
    project.write("lazy.py", "import random\nOWN = random.Random(1)")
    top = f"""
        import random
        import numpy as np
        from numpy.random import rand
        from random import gauss, random as draw
        OWN, NEW, OLD = random.Random(1), np.random.default_rng(1), np.random.RandomState(1)
        class Sampler:
            def __init__(self): self.own = random.Random(2)
            def __call__(self, line):
                import lazy
                numbers = [draw(), gauss(), random.random(), rand(), np.random.rand(), OWN.random(), NEW.random()]
                numbers += [OLD.randn(), self.own.random(), lazy.OWN.random()]
                first_try = {str(project.directory)!r} + f"/{{task().job}}-{{line}}"
                if line == "0" and not os.path.exists(first_try):
                    open(first_try, "w").write(repr(numbers))
                    raise RuntimeError("once")
                assert line != "0" or open(first_try).read() == repr(numbers)
                yield "numbers", json.dumps(numbers)
        job = Job(map=Sampler())
    """
    main = """
        def seed_all(seed):
            for generator in (random, np.random, OWN, OLD):
                generator.seed(seed)
            NEW.bit_generator.state = np.random.PCG64(seed).state
        for name, seed in [("out", 1), ("same", 1), ("other", 2)]:
            seed_all(seed)
            submit(job, name)
        from jobrunner.testing import run_inline
        seed_all(1)
        json.dump([json.loads(text) for _, text in run_inline(job, "abcd", mappers=4)], open("inline.json", "w"))
    """

    tasks = project.run(top, main, style=style)["numbers"]
    assert [len(set(column)) for column in zip(*tasks, strict=True)] == [TASKS] * 10
    assert project.output("same")["numbers"] == tasks

    inline = json.loads((project.directory / "inline.json").read_text())
    assert [numbers[:-1] for numbers in inline] == [numbers[:-1] for numbers in tasks]  # Except for those from `lazy`.
    assert not set(project.output("other")["numbers"][0][:5]) & set(tasks[0])
