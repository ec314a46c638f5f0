"""Which edits change the fingerprint of the map stage."""

import sys
import zlib
from typing import Any

import pytest

from jobrunner.engine.shipping.packing.pickling import pack_job
from tests.support.inline.resumable import Project, project  # noqa: F401 - a fixture

FLOW = """
import csv
import dataclasses
import enum
import functools
import logging
import sqlite3

import helper
import inhouse
from jobrunner import Job, Text

csv.field_size_limit(131072)
logging.getLogger("flow").setLevel("INFO")
STOP = {"the", "and"}
TABLE = {str(number): number for number in range(6_000)}
DATABASE = ":memory:"
CONNECTION = sqlite3.connect(DATABASE, timeout=5)
REDUCE_ONLY = 10


class Kind(enum.Enum):
    SMALL = "s"


@dataclasses.dataclass
class Row:
    size: int = 1

    def doubled(self):
        return self.size * 2


def scaled(factor):
    def scale(number, offset=0):
        return number * factor + offset

    return scale


SCALE = scaled(3)


@functools.cache
def lookup(word):
    return TABLE.get(word, 0) + 7


def words(line):
    import late

    # Split the line.
    for word in next(csv.reader([line])):
        if word not in STOP and CONNECTION and not inhouse.model.eval():
            yield word, (SCALE(Row().doubled()), lookup(word), helper.clean(word), late.value(), Kind.SMALL)


def total(key, values):
    yield key, helper.summary(values) + REDUCE_ONLY


job = Job(map=words, reduce=total)
"""
HELPER = """
LIMIT = 4


def inner(word):
    return word[:LIMIT]


def clean(word):
    return inner(word).lower()


def summary(values):
    return len(list(values))
"""


@pytest.fixture
def flow(project: Project, monkeypatch: pytest.MonkeyPatch) -> Project:  # noqa: F811
    project.write("flow.py", FLOW)
    project.write("helper.py", HELPER)
    project.write("late.py", "import later\n\ndef value():\n    return later.LAST  # Imported only by tasks.\n")
    project.write("later.py", "LAST = 99\n")
    project.write("site-packages/inhouse/__init__.py", "from inhouse import model\n")
    project.write("site-packages/inhouse/model.py", "def eval():\n    return 'weights' == ''\n")
    monkeypatch.syspath_prepend(project.home / "site-packages")
    return project


def map_parts(flow: Project, settings: dict[str, Any] | None = None, **options: Any) -> dict[str, str]:
    resume = flow.plan(settings, **options)[1].resume
    assert resume is not None
    return resume.fingerprints[0].parts


def changed_by(flow: Project, old: str, new: str) -> set[str]:
    before = map_parts(flow)
    flow.edit(old, new)
    return {name for name, _ in before.items() ^ map_parts(flow).items()}


@pytest.mark.parametrize(
    ("old", "new", "name"),
    [
        ("word not in STOP", "word in STOP", "the map function"),
        ('"the", "and"', '"the", "or"', "flow.STOP"),
        ("range(6_000)", "range(6_001)", "flow.TABLE"),
        ("scaled(3)", "scaled(4)", "flow.SCALE"),
        ("offset=0", "offset=1", "flow.SCALE"),
        ("0) + 7", "0) + 8", "flow.lookup"),
        ("self.size * 2", "self.size * 3", "flow.Row.doubled"),
        ("size: int = 1", "size: int = 2", "flow.Row.size"),
        ('SMALL = "s"', 'SMALL = "S"', "class flow.Kind"),
        ("LIMIT = 4", "LIMIT = 5", "helper.LIMIT"),
        ("word[:LIMIT]", "word[LIMIT:]", "helper.inner"),
        ("LAST = 99", "LAST = 98", "module later"),
        ("'weights'", "'Weights'", "package inhouse"),
        ("131072", "131073", "a top-level statement of flow"),
        ("timeout=5", "timeout=6", "a top-level statement of flow"),
        ('":memory:"', '""', "flow.DATABASE"),
        ("reduce=total", "reduce=total, combine=total", "the combine function"),
        ("reduce=total", "reduce=total, partition=max", "the partition function"),
        ("reduce=total", "reduce=total, sort_values=True", "the partitioning"),
        ("reduce=total", "reduce=total, input_format=Text(encoding='latin-1')", "an option of the input format"),
        ("reduce=total", "reduce=total, files=['later.py']", "a shipped file"),
        ("reduce=total", "reduce=total, requirements=['six']", "the requirements"),
    ],
)
def test_change_to_anything_that_map_uses_is_named(flow: Project, old: str, new: str, name: str) -> None:
    assert name in changed_by(flow, old, new)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("import csv\n", '"""A docstring."""\n\n\nimport csv\nimport fractions\n'),
        ("    # Split the line.\n", "\n\n    # Another comment.\n\n"),
        ("  # Imported only by tasks.", "\n\n"),
        ("+ REDUCE_ONLY", "- REDUCE_ONLY"),
        ("REDUCE_ONLY = 10", "REDUCE_ONLY = 11"),
        ("len(list(values))", "sum(1 for _ in values)"),
        ("def total(key, values):\n", "class Sum:\n    pass\n\n\ndef total(key, values):\n    Sum()\n"),
        ('setLevel("INFO")', 'setLevel("DEBUG")'),
        ("reduce=total", "reduce=total, output_format='jsonl', memory='1GiB', on_error='skip', name='other'"),
    ],
)
def test_change_that_map_does_not_use_keeps_its_fingerprint(flow: Project, old: str, new: str) -> None:
    assert changed_by(flow, old, new) == set()


def test_only_settings_that_affect_output_count(flow: Project) -> None:
    before = map_parts(flow)
    harmless = {"shuffle.compression": "zstd", "attempt.failures_max": 9, "input.bad_records_max": 5}
    assert map_parts(flow, harmless, queue="etl", slots_max=1) == before
    assert map_parts(flow, {"input.encoding": "latin-1"}).keys() - before.keys() == {"input.encoding"}
    assert map_parts(flow, reducers=5)["the number of reducers"] != before["the number of reducers"]


INDIRECT = """
from __future__ import annotations
import dataclasses, hashlib, pickle, string, typing
import helper
from jobrunner import Job, Text
{setup}

def parse(line):
    yield line, {use}

def total(key, values):
    yield key, min(values)

job = Job(map=parse, reduce=total)
"""
INNER = (
    "@dataclasses.dataclass\nclass Inner:\n    size: int = 111\n@dataclasses.dataclass\nclass Outer:\n    inner: Inner"
)
MODEL = """
import pydantic
class Model(pydantic.BaseModel):
    size: int = pydantic.Field(default_factory=lambda: {factory})
    @pydantic.field_validator("size")
    @classmethod
    def grown(cls, size):
        return size + {added}
ADAPTER = pydantic.TypeAdapter(list[Model])
"""
CHECKED = """
import pydantic
Size = typing.Annotated[int, pydantic.Field(le={most})]
@pydantic.validate_call(validate_return=True)
def checked(size: Size) -> int:
    return size + {added}
"""
LARGE = {f"site-packages/lib/{number}.txt": "" for number in range(200)} | {
    "site-packages/lib/__init__.py": "",
    "site-packages/lib-1.dist-info/direct_url.json": "{}",
    "site-packages/lib-1.dist-info/RECORD": "lib/__init__.py,sha256=111,0",
}


@pytest.mark.ci_cases(
    "string annotation",
    "pydantic validator",
    "msgspec default",
    "setting of another package",
    "class in a pickle",
    "setattr",
    "registration",
    "file in a handle",
    "package data",
)
@pytest.mark.parametrize(
    ("setup", "use", "files"),
    [
        pytest.param(INNER, "typing.get_type_hints(Outer)", {}, id="string annotation"),
        pytest.param(MODEL.format(factory=111, added=0), "Model()", {}, id="pydantic default"),
        pytest.param(MODEL.format(factory=0, added=111), "ADAPTER", {}, id="pydantic validator"),
        pytest.param(CHECKED.format(added=111, most=0), "checked(1)", {}, id="validate_call"),
        pytest.param(CHECKED.format(added=0, most=111), "checked(1)", {}, id="validate_call annotation"),
        pytest.param(
            "with open('words', 'rb') as file:\n    WORDS = pickle.load(file)", "WORDS", {"words": "V111\n."},
            id="global from a pickle",
        ),
        pytest.param("import msgspec\nclass Row(msgspec.Struct, tag='111'): pass", "Row()", {}, id="msgspec option"),
        pytest.param(
            "import msgspec\nclass Row(msgspec.Struct):\n    a: int = msgspec.field(default_factory=lambda: 111)",
            "Row()", {}, id="msgspec default",
        ),
        pytest.param("import codecs\ncodecs.register_error('flow', lambda _: 111)", "line", {}, id="codec"),
        pytest.param(
            "import lib, deep\ndeep.SIZE = 111", "lib", {"site-packages/lib.py": "", "site-packages/deep.py": ""},
            id="setting of another package",
        ),
        pytest.param("string.size = 111", "line", {}, id="setting of a module that no function names"),
        pytest.param("class Model:\n    size = 111", "pickle.loads(line)", {}, id="class in a pickle"),
        pytest.param("", "'{0.SIZE}'.format(helper)", {"helper.py": "SIZE = 111"}, id="module as an argument"),
        pytest.param("__doc__ = '111'", "__doc__", {}, id="docstring"),
        pytest.param("setattr(string, 'size', 111)", "string.size", {}, id="setattr"),
        pytest.param("def init():\n    string.size = 111\nREADY = init()", "string.size", {}, id="assigned setter"),
        pytest.param(
            "import lib\n@lib.register\ndef hook():\n    return 111", "lib.hooks",
            {"site-packages/lib.py": "hooks = []\nregister = lambda hook: hooks.append(hook)"}, id="registration",
        ),
        pytest.param("HASH = hashlib.md5(open('salt', 'rb').read())", "HASH", {"salt": "111"}, id="file in a handle"),
        pytest.param(
            "import lib", "lib", {"site-packages/lib/__init__.py": "", "site-packages/lib/words": "111"},
            id="package data",
        ),
        pytest.param(
            "import lib", "lib", {"site-packages/lib.py": "import deep", "site-packages/deep.py": "SIZE = 111"},
            id="package of a package",
        ),
        pytest.param("import lib", "lib", LARGE, id="large package from a repository"),
    ],
)  # fmt: skip
def test_indirect_dependency_counts_but_the_reducer_does_not(
    project: Project,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    setup: str,
    use: str,
    files: dict[str, str],
) -> None:
    files = {"flow.py": INDIRECT.format(setup=setup, use=use), "helper.py": ""} | files
    for name, text in files.items():
        project.write(name, text)
    monkeypatch.syspath_prepend(project.home / "site-packages")
    monkeypatch.setattr("string.size", 0, raising=False)
    assert changed_by(project, "min(values)", "max(values)") == set()
    before = map_parts(project)
    [name] = [name for name, text in files.items() if "111" in text]
    project.write(name, files[name].replace("111", "112"))
    assert map_parts(project) != before


def test_attribute_of_the_reducer_does_not_tie_it_to_the_map(project: Project) -> None:  # noqa: F811
    lines = [
        "from jobrunner import Job",
        "def parse(line): yield line, parse.weight",
        "def lowest(key, values): yield key, min(values)",
        "parse.weight = 111",
        "lowest.label = 'lowest'",
        "job = Job(map=parse, reduce=lowest)",
    ]
    project.write("flow.py", "\n".join(lines))
    project.write("helper.py", "")
    assert changed_by(project, "min(values)", "max(values)") == set()
    assert changed_by(project, "111", "112") != set()


@pytest.mark.parametrize("use", ["environ['APP_MODE']", "environ[f'APP_{line}']"])
def test_inherited_variables_are_neither_fingerprinted_nor_shipped(
    project: Project,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
    use: str,
) -> None:
    project.write("helper.py", "")
    project.write("flow.py", INDIRECT.format(setup="from os import environ", use=use))
    monkeypatch.setenv("APP_MODE", "fast")
    before = map_parts(project)
    monkeypatch.setenv("SECRET", "hunter2")
    job, plan = project.plan()
    assert plan.resume is not None and plan.resume.fingerprints[0].parts == before
    assert b"hunter2" not in zlib.decompress(pack_job(job))


METHODS = """
from jobrunner import Job, Text


class Count:
    def map(self, line):
        yield self.key(line), 1

    def key(self, line):
        return line[:1]

    def reduce(self, key, values):
        yield key, sum(values)


job = Job(map=Count().map, reduce=Count().reduce)
"""


def test_reduce_method_counts_for_map_method_only_if_it_may_be_called(project: Project) -> None:  # noqa: F811
    project.write("flow.py", METHODS)
    assert changed_by(project, "sum(values)", "max(values)") == set()
    assert changed_by(project, "line[:1]", "next(self.reduce(line, [1]))") >= {"flow.Count.key", "flow.Count.reduce"}
    assert changed_by(project, "max(values)", "min(values)") == {"flow.Count.reduce"}


def test_code_that_cannot_be_followed_matches_no_other_run(project: Project) -> None:  # noqa: F811
    project.write("flow.py", METHODS.replace("line[:1]", "__import__(line).__name__"))
    # Such a job ships every local module that is loaded.
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in sys.modules if name.partition(".")[0] in ("tests", "benchmarks")]:
            patch.delitem(sys.modules, name)
        assert changed_by(project, "\nclass", "\n\nclass") == {"the code imports modules by computed names"}


def write_job(project: Project, *, top: str, value: str) -> None:  # noqa: F811
    project.write("flow.py", f"from jobrunner import Job\n{top}\njob = Job(map=lambda rows: [(1, {value})])\n")


@pytest.mark.parametrize(
    ("top", "value"),
    [
        ("RULE = 'delay > @LIMIT'", "rows.query(RULE)"),
        ("import numpy; rates = numpy.array([LIMIT])", "rows.sql('from rows, rates')"),
        ("import numpy; rates = numpy.array([LIMIT])", "rows.sql(f'from {rows.name}')"),
        ("import numpy; rates = numpy.array([LIMIT])", "rows.table('rates')"),
        ("import duckdb, numpy; rates = numpy.array([LIMIT])", "duckdb.connect().table(rows.name)"),
        ("import flow as config", "rows.query('delay > @config.LIMIT'), rows.url.query, rows.model.eval()"),
        ("import numpy; rates = numpy.array([LIMIT]); SQL = 'select * from rates'", "rows.sql(SQL)"),
    ],
)
def test_global_in_the_text_of_a_query_is_reached(project: Project, top: str, value: str) -> None:  # noqa: F811
    if "duckdb" in top:
        pytest.importorskip("duckdb")
    write_job(project, top=f"LIMIT = 15; other = 70\n{top}", value=f"{value}, 'from other, me@other'")
    assert changed_by(project, "15", "16")
    assert not changed_by(project, "70", "71")


def test_table_of_pyarrow_is_no_query(project: Project) -> None:  # noqa: F811
    pytest.importorskip("duckdb")
    write_job(project, top="import duckdb, numpy, pyarrow; other = numpy.array([70])", value="pyarrow.table(rows)")
    assert not changed_by(project, "70", "71")


@pytest.mark.parametrize("value", ["rows.query(f'delay > @{rows.name}')", "rows.eval(expr=rows.rule)"])
def test_computed_query_reaches_the_data_of_its_module(project: Project, value: str) -> None:  # noqa: F811
    write_job(project, top="LIMIT = 15\ndef other(): return 70", value=value)
    assert changed_by(project, "15", "16")
    assert not changed_by(project, "70", "71")


@pytest.mark.long
@pytest.mark.parametrize(
    "definition",
    [
        "@numba.njit\ndef scale(x): return x * FACTOR",
        "@numba.vectorize\ndef scale(x): return x * FACTOR",
        pytest.param(
            "@numba.vectorize(['i8(i8)'], target='parallel')\ndef scale(x): return x * FACTOR",
            marks=pytest.mark.extended,
        ),
    ],
)
def test_compiled_function_is_compared_by_its_code(project: Project, definition: str) -> None:  # noqa: F811
    pytest.importorskip("numba")
    write_job(project, top=f"import numba\nFACTOR = 20\n{definition}", value="scale(rows)")
    assert not changed_by(project, "\n@", "\n\n@")
    assert changed_by(project, "20", "21")
    assert changed_by(project, "* FACTOR", "+ FACTOR")


def test_state_of_a_logger_does_not_count(project: Project) -> None:  # noqa: F811
    pytest.importorskip("loguru")
    write_job(project, top="import loguru\nlog = loguru.logger.bind(run=70)", value="log.info('seen')")
    assert not changed_by(project, "70", "71")
    assert changed_by(project, "seen", "read")


def test_order_of_the_values_of_a_polars_is_in_does_not_count(project: Project) -> None:  # noqa: F811
    pytest.importorskip("polars")
    write_job(project, top="import polars\nRULE = polars.col('x').is_in([None, 'a' * 20, 'b' * 20])", value="RULE")
    assert not changed_by(project, "None, 'a' * 20, 'b' * 20", "'b' * 20, 'a' * 20, None")
    assert changed_by(project, "'b'", "'c'")
