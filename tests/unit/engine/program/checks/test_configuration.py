"""A script that is sent by value is refused if tasks would miss what its top level has configured."""

import linecache
import sys
from types import ModuleType

import pytest

from jobrunner import SpecError
from jobrunner.engine.program.checks.configuration import refuse_lost_configuration
from jobrunner.engine.program.reach import reach_of
from jobrunner.engine.shipping.packing.local_modules import local_files

IMPORTS = "import calendar, csv, decimal, locale, logging, mimetypes, os, random, sys, numpy as np, jobrunner as jr"


@pytest.fixture
def submit(tmp_path, monkeypatch):
    """Check a script as its line `start(function)` would. Its `lines` do not run, so that they configure nothing."""

    def start(function):
        refuse_lost_configuration(reach_of(function, "__main__", local_files), [function], local_files)

    def run(lines, uses, *, imports="pass", job="start(function)"):
        script = tmp_path / "script.py"
        script.write_text(f"{IMPORTS}\n{imports}\nif False: {lines}\nfunction = lambda: {uses}\n{job}\n")
        linecache.checkcache(str(script))
        main = ModuleType("__main__")
        vars(main).update(__file__=str(script), start=start)
        with monkeypatch.context() as patch:
            patch.setitem(sys.modules, "__main__", main)
            exec(compile(script.read_text(), str(script), "exec"), vars(main))

    return run


@pytest.mark.parametrize(
    ("line", "uses", "imports"),
    [
        ("calendar.setfirstweekday(6)", "calendar.monthcalendar", "pass"),
        ("mimetypes.add_type('a/b', '.c')", "guess_type", "from mimetypes import guess_type"),
        ("mimetypes.types_map['.c'] = 'a/b'", "mimetypes", "pass"),
        ("csv.register_dialect('pipes')", "reader", "from csv import reader"),
        ("field_size_limit(9)", "csv", "from csv import field_size_limit"),
        ("limit(9)", "csv", "from csv import field_size_limit as limit"),
        ("json.encoder.FLOAT_REPR += 1", "json", "import json.encoder"),
        ("_, np.ma.nomask = 1, 2", "[np.arange(2)]", "pass"),
        ("calendar.setfirstweekday(6)", "helper()", "def helper(): import calendar"),
        ("calendar.setfirstweekday(6)", "MONTHS", "MONTHS = calendar.TextCalendar()"),
    ],
)
def test_setting_of_a_library_that_the_function_uses_is_refused(submit, line, uses, imports):
    with pytest.raises(SpecError, match=r"script\.py, line 3: .* main guard"):
        submit(line, uses, imports=imports)


@pytest.mark.parametrize(
    ("line", "uses", "imports"),
    [
        ("calendar.setfirstweekday(6)", "csv", "pass"),
        ("old = csv.field_size_limit()", "csv", "pass"),
        ("os.makedirs('a')", "os", "pass"),
        ("os.environ['A'] = 'b'; os.environ.setdefault('A', 'b')", "os", "pass"),
        ("environ['A'] = 'b'", "os", "from os import environ"),
        ("sys.path[:0] = ['a']; sys.setrecursionlimit(2000)", "sys", "pass"),
        ("decimal.getcontext().prec = 6; decimal.setcontext(decimal.BasicContext)", "decimal", "pass"),
        ("locale.setlocale(locale.LC_ALL, 'C')", "locale", "pass"),
        ("logging.root.setLevel(10); logging.getLogger('a').setLevel(10)", "logging", "pass"),
        ("random.seed(1); random.setstate(None); np.random.set_state(None); np.seterr('raise')", "random, np", "pass"),
        (
            "parser.add_argument('a'); parser.prog = 'b'",
            "parser, argparse",
            "import argparse; parser = argparse.Action",
        ),
        ("types_map['.c'] = 'a/b'", "types_map, mimetypes", "from mimetypes import types_map"),
        ("own.RATE = 1; own.set_rate(1)", "own", f"import {__name__} as own"),
    ],
)
def test_other_lines_are_accepted(submit, line, uses, imports):
    submit(line, uses, imports=imports)


def test_later_line_counts_only_in_a_loop(submit):
    setting = "if False: calendar.setfirstweekday(6)"
    submit("pass", "calendar", job=f"start(function)\n{setting}")
    with pytest.raises(SpecError, match="line 7"):
        submit("pass", "calendar", job=f"for _ in range(2):\n start(function)\n {setting}")


@pytest.mark.parametrize("guard", ["__name__ == '__main__'", "sys.argv and ('__main__' == __name__ and True)"])
def test_script_with_a_main_guard_is_accepted(submit, guard):
    submit("calendar.setfirstweekday(6)", "calendar", job=f"if {guard}: start(function)")


@pytest.mark.parametrize(
    "job", ["if __name__ == '__main__' or True:", "if __name__ == '__main__' and False: pass\nelse:"]
)
def test_job_that_an_import_would_start_is_not_guarded(submit, job):
    with pytest.raises(SpecError, match="main guard"):
        submit("calendar.setfirstweekday(6)", "calendar", job=f"{job} start(function)")
