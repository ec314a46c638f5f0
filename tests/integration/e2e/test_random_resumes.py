"""Random jobs fail, one thing changes at random, and the resumed run must equal a fresh one.

Every run is a real `jobrunner run`. JOBRUNNER_SEED and JOBRUNNER_SEEDS choose the seeds.
"""

import bz2
import importlib.util
import os
import random
import re
import sqlite3
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

FIRST_SEED = int(os.environ.get("JOBRUNNER_SEED", "0"))
SEEDS = int(os.environ.get("JOBRUNNER_SEEDS", "2"))
FILES = 4

MODULE = """
import bz2, functools, importlib.util, mmap, multiprocessing, os, pathlib, sqlite3, threading
import jobrunner as jr
import helper
{imports}

OPENERS = [open]
CONSTANT = {constant}
LOADED = int(pathlib.Path("loaded").read_text())

@functools.cache
def cached():
    return int(open("cached").read())

if {fills_cache}:
    cached()

def mapped():
    with open("mapped", "r+b") as file, mmap.mmap(file.fileno(), 0) as data:
        return int(data[:])

def by_path():
    spec = importlib.util.spec_from_file_location("rules", "rules/" + "rules.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module.RATE

def in_pool():
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return int(pool.apply(pathlib.Path("pooled").read_text))

def in_thread():
    found = []
    thread = threading.Thread(target=lambda: found.append(open("threaded").read()))
    thread.start()
    thread.join()
    return int(found[0])

def optional():
    try:
        return len(open("optional").read())
    except FileNotFoundError:
        return 0

def parse(line):
    if line == "stop":
        raise jr.NonRetryableError("the first run ends here")
    words = line.split()
    return [({key}, len(word) + {map_terms}) for word in words]

def total(key, values):
    if os.path.exists("stop") and jr.task().partition > 0:  # No fingerprint sees this, so reduces can be reused too.
        raise jr.NonRetryableError("the first run ends here")
    return [(key, sum(values) + {reduce_terms})]

job = {job}
"""
JOBS = [
    "jr.Job(map=parse, {options})",
    "jr.Job(map=parse, reduce=total, {options})",
    "jr.Job(map=parse, reduce=total, reuse_processes=True, {options})",
    "jr.Job(map=parse, reduce=total, partition=lambda key, reducers: hash(key) % reducers, {options})",
    "jr.Job(steps=[jr.Step(map=parse, reduce=jr.Sum()), jr.Step(map=lambda pair: [pair], reduce=total)], {options})",
    "jr.read_text('in').flat_map(parse).groupby(lambda pair: pair[0])"
    ".map_groups(lambda key, pairs: total(key, (pair[1] for pair in pairs))).to_job({options})",
]
KEYS = ["word", "str(hash(word) % 7)", "word + next(iter(set(words)))"]


class Project:
    """A job's directory. Each method named `set_...` gives one thing that a job may depend on a value."""

    def __init__(self, path: Path, chance: random.Random) -> None:
        self.path = path
        self.env = {**os.environ, "XDG_CACHE_HOME": str(path / "cache"), "TMPDIR": str(path / "tmp")}
        self.parameter = 0
        self.chance = chance
        self.fields: dict[str, object] = {}  # For MODULE.
        for name in ("in", "tmp", "rules", "names", "declared"):
            (path / name).mkdir()

    def write(self, name: str, content: object) -> None:
        (self.path / name).write_text(str(content))
        # Python would miss an edit of the same size within the same second.
        if name.endswith(".py"):
            Path(importlib.util.cache_from_source(self.path / name)).unlink(missing_ok=True)

    def set_constant(self, value: int) -> None:
        self.fields["constant"] = value

    def set_parameter(self, value: int) -> None:
        self.parameter = value

    def set_variable(self, value: int) -> None:
        self.env["TEST_RATE"] = str(value)

    def set_hash_seed(self, value: int) -> None:
        self.env["PYTHONHASHSEED"] = str(value)

    def set_input(self, value: int) -> None:
        self.write(f"in/{self.chance.randrange(FILES - 1)}", f"new w{value}\n")

    def set_new_input(self, value: int) -> None:
        self.write(f"in/1-{value}", "more words\n")

    def set_optional(self, value: int) -> None:
        if value > 1:
            self.write("optional", value)

    def set_database(self, value: int) -> None:
        with closing(sqlite3.connect(self.path / "database")) as database:
            database.execute(f"pragma user_version = {value}")

    def set_table(self, name: str, value: int) -> None:
        pq.write_table(pa.table({"rate": [value]}), self.path / name)

    def run(self, output: str, *options: str) -> "subprocess.CompletedProcess[str]":
        self.write("job.py", MODULE.format(**self.fields))
        command = [sys.executable, "-m", "jobrunner", "run", "job.py", "in", "--output", output, "--masters", "1"]
        command += ["--slots", "1", "--set", "input.split_files_max=1", "--param", f"rate={self.parameter}"]
        if "total" in str(self.fields["job"]):
            command += ["--reducers", "3"]
        return subprocess.run(
            [*command, *options], cwd=self.path, env=self.env, capture_output=True, text=True, check=False
        )

    def lines(self, output: str) -> list[str]:
        parts = sorted((self.path / output).glob("part-*"))
        return [line for part in parts for line in part.read_text().splitlines()]


Change = Callable[[Project, int], object]


def file_named(name: str, template: str = "{}") -> Change:
    return lambda project, value: project.write(name, template.format(value))


# An expression, and how to change its value.
SOURCES: dict[str, Change] = {
    "CONSTANT": Project.set_constant,
    "LOADED": file_named("loaded"),
    "helper.rate()": file_named("helper.py", "def rate():\n    return {}\n"),
    "jr.param('rate', 0)": Project.set_parameter,
    "int(os.environ['TEST_RATE'])": Project.set_variable,
    "int(open('plain').read())": file_named("plain"),
    "int(OPENERS[0]('saved').read())": file_named("saved"),
    "int(bz2.open('packed').read())": lambda project, value: (project.path / "packed").write_bytes(
        bz2.compress(b"%d" % value)
    ),
    "cached()": file_named("cached"),
    "mapped()": file_named("mapped"),
    "by_path()": file_named("rules/rules.py", "RATE = {}"),
    "in_pool()": file_named("pooled"),
    "in_thread()": file_named("threaded"),
    "optional()": Project.set_optional,
    "len(os.listdir('names'))": lambda project, value: project.write(f"names/{value}", ""),
    "sqlite3.connect('database').execute('pragma user_version').fetchone()[0]": Project.set_database,
    "pq.read_table('named.parquet')[0][0].as_py()": lambda project, value: project.set_table("named.parquet", value),
    "pq.read_table('declared/table')[0][0].as_py()": lambda project, value: project.set_table("declared/table", value),
}
OTHER_CHANGES: dict[str, Change] = {
    "the hash seed": Project.set_hash_seed,
    "an input file": Project.set_input,
    "a new input file": Project.set_new_input,
    "nothing": lambda project, value: None,
}


@pytest.mark.parametrize("seed", range(FIRST_SEED, FIRST_SEED + SEEDS))
@pytest.mark.fresh_interpreters
@pytest.mark.extended
def test_resumed_run_equals_a_fresh_run_after_a_random_change(tmp_path: Path, seed: int) -> None:
    chance = random.Random(seed)
    project = Project(tmp_path, chance)
    for change in SOURCES.values():
        change(project, 1)
    for number in range(FILES):
        project.write(f"in/{number}", " ".join(f"w{chance.randrange(30)}" for _ in range(8)) + "\n")
    in_map = chance.sample(sorted(SOURCES), 2)
    in_reduce = chance.sample(sorted(SOURCES), 1)
    project.fields |= {
        # It is slow.
        "imports": "import pyarrow.parquet as pq" if "pq." in str(in_map + in_reduce) else "",
        "fills_cache": chance.random() < 0.5,
        "key": chance.choice(KEYS),
        "map_terms": " + ".join(in_map),
        "reduce_terms": " + ".join(in_reduce),
        "job": chance.choice(JOBS).format(options="depends_on=['declared']"),
    }

    # The first run fails at its last input file, or after its first reduce task.
    last_input = (tmp_path / f"in/{FILES - 1}").read_text()
    if "total" in str(project.fields["job"]) and chance.random() < 0.6:
        project.write("stop", "")
        first = project.run("out")
        (tmp_path / "stop").unlink()
    else:
        project.write(f"in/{FILES - 1}", "stop\n")
        first = project.run("out")
        project.write(f"in/{FILES - 1}", last_input)
    assert "the first run ends here" in first.stderr

    changed = chance.choice([*in_map, *in_map, *in_reduce, *in_reduce, *OTHER_CHANGES])
    (SOURCES | OTHER_CHANGES)[changed](project, 20)
    resumed = project.run("out", "--resume")
    fresh = project.run("fresh")
    assert (resumed.returncode, fresh.returncode) == (0, 0), resumed.stderr + fresh.stderr
    assert project.lines("out") == project.lines("fresh"), f"after a change to {changed}:\n{resumed.stderr}"
    if changed in ("nothing", "the hash seed") and "in_pool()" not in in_map:
        assert re.search("resume: reused finished tasks: [1-9]", resumed.stderr), resumed.stderr
