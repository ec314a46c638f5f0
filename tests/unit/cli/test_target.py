"""Loading TARGET: each kind of mistake produces a one-line error that explains the fix."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from jobrunner import Job
from jobrunner.cli.target import load_target
from jobrunner.engine.shipping.bundle import open_code
from jobrunner.engine.shipping.loading.importing import install_bundle_importer
from jobrunner.engine.shipping.packing.pickling import pack_job
from jobrunner.support.errors import SpecError

GOOD = "from jobrunner import Job\ndef split(line):\n    return [(line, HERE)]\nHERE = 3\njob = Job(map=split)\n"


@pytest.fixture(autouse=True)
def clean_imports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    before = set(sys.modules)
    yield
    for name in set(sys.modules) - before:
        if getattr(sys.modules[name], "__file__", None) and str(tmp_path) in str(sys.modules[name].__file__):
            del sys.modules[name]


def refusal(target: str) -> SpecError:
    with pytest.raises(SpecError) as caught:
        load_target(target)
    assert "\n" not in str(caught.value)
    return caught.value


def test_job_is_named_after_its_file(tmp_path: Path) -> None:
    """`jobs` lists this name."""
    (tmp_path / "my_words.py").write_text(GOOD + "other = Job(map=split, name='x')\n")
    found = load_target("my_words.py")
    assert isinstance(found.job, Job) and found.name == "my_words"
    assert load_target("my_words.py:other").name == "other"


def test_edit_that_keeps_size_and_time_takes_effect(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python validates cached bytecode by the source's size and its time in whole seconds."""
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    path = tmp_path / "edited.py"
    for value in (3, 4):
        path.write_text(GOOD.replace("HERE = 3", f"HERE = {value}"))
        os.utime(path, (1_000_000_000, 1_000_000_000))
        assert load_target("edited.py").job._graph.first_map("a") == [("a", value)]
        del sys.modules["edited"]


def test_job_loads_from_module(tmp_path: Path) -> None:
    """Jobs in packages are specified by module name."""
    (tmp_path / "pack_of_jobs").mkdir()
    (tmp_path / "pack_of_jobs" / "__init__.py").touch()
    (tmp_path / "pack_of_jobs" / "count.py").write_text(GOOD)
    assert load_target("pack_of_jobs.count").name == "count"
    assert load_target("pack_of_jobs.count:job").job._graph.first_map("a") == [("a", 3)]


def test_job_file_ships_as_it_was_submitted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker must run what was submitted, even if the file is changed or deleted before it starts."""
    path = tmp_path / "travelling.py"
    path.write_text(GOOD)
    bundle = open_code(pack_job(load_target(str(path)).job._graph))
    path.unlink()
    del sys.modules["travelling"]
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    install_bundle_importer(bundle)
    step = bundle.load().stages["map"]
    assert step.map("a") == [("a", 3)]
    assert bundle.sys_path[0] == str(tmp_path)


def test_shipped_function_keeps_its_file_name(tmp_path: Path) -> None:
    """Otherwise tracebacks would show `<dynamic-code>`, and `replay --pdb` would have no source lines."""
    path = tmp_path / "nested.py"
    path.write_text("from jobrunner import Job\ndef split(line):\n    return lambda: 1 / 0\njob = Job(map=split)\n")
    step = open_code(pack_job(load_target(str(path)).job._graph)).load().stages["map"]
    assert step.map.__code__.co_filename == step.map("a").__code__.co_filename == str(path)


def test_job_file_does_not_shadow_existing_module(tmp_path: Path) -> None:
    """A job file named `json.py` must not replace the standard library module."""
    (tmp_path / "json.py").write_text(GOOD)
    standard = sys.modules.get("json")
    assert load_target("./json.py").name == "json"
    assert sys.modules.get("json") is standard


def test_import_time_prints_do_not_reach_stdout(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """They would corrupt the job id printed by `submit` and the object printed with `--json`."""
    (tmp_path / "chatty.py").write_text("print('hello')\n" + GOOD)
    load_target("chatty.py")
    printed = capsys.readouterr()
    assert printed.out == "" and printed.err == "hello\n"


def test_invalid_target_is_rejected(tmp_path: Path) -> None:
    """Each message gives the value found and the allowed values."""
    (tmp_path / "notes.txt").write_text("x")
    (tmp_path / "wrong.py").write_text("def f(:\n")
    (tmp_path / "none.py").write_text("x = 1\n")
    (tmp_path / "several.py").write_text(GOOD.replace("job =", "first = second ="))
    (tmp_path / "number.py").write_text(GOOD + "job, real = 7, job\n")
    assert "no file 'missing.py'" in str(refusal("missing.py"))
    assert "package.module:name, not 'notes.txt'" in str(refusal("notes.txt"))
    assert "wrong.py, line 1" in str(refusal("wrong.py"))
    assert "no Job" in str(refusal("none.py"))
    assert "several.py:first, several.py:second" in str(refusal("several.py"))
    assert "no 'third' in several.py" in str(refusal("several.py:third"))
    assert "number.py:real" in str(refusal("number.py"))
    assert "no module 'no_such.module'" in str(refusal("no_such.module:job"))
    assert "must be path/to/file.py" in str(refusal("none.py:a b"))


def test_import_error_shows_only_user_frames(tmp_path: Path) -> None:
    """Frames from jobrunner and importlib would obscure the relevant line."""
    (tmp_path / "raising.py").write_text("def go():\n    raise ValueError('no')\ngo()\n")
    error = refusal("raising.py")
    assert "ValueError: no" in str(error)
    trace = error.fields["traceback"]
    assert "line 2, in go" in trace and "importlib" not in trace and "target.py" not in trace


def test_sys_exit_during_import_is_reported_as_error(tmp_path: Path) -> None:
    """Otherwise a script without a main guard would make `jobrunner run` exit with status 0 and no output."""
    (tmp_path / "leaving.py").write_text("import sys\nsys.exit(0)\n")
    assert "SystemExit: 0" in str(refusal("leaving.py"))


def test_any_exception_during_import_becomes_one_line_error(tmp_path: Path) -> None:
    """Unusual exception types must not escape as an internal traceback."""
    for target in ("own_file.py", "own_module"):
        name = target.removesuffix(".py")
        (tmp_path / f"{name}.py").write_text("class Own(BaseException): pass\nraise Own('hey')\n")
        assert str(refusal(target)).endswith(f": {name}.Own: hey")


def test_invalid_job_error_names_user_line(tmp_path: Path) -> None:
    """A traceback would bury the user's mistake among jobrunner's frames."""
    (tmp_path / "wrong.py").write_text("from jobrunner import Job\n\njob = Job(map=3)\n")
    error = refusal("wrong.py")
    assert f"{tmp_path}/wrong.py, line 3: map= must be a function of one record, not 3" in str(error)
    assert "traceback" not in error.fields


def test_missing_dependency_is_named(tmp_path: Path) -> None:
    """Reporting `no module 'mine'` would be misleading, because that module exists."""
    (tmp_path / "missing_import.py").write_text("import no_such_thing\n")
    assert "No module named 'no_such_thing'" in str(refusal("missing_import"))
    assert "No module named 'no_such_thing'" in str(refusal("missing_import.py"))
