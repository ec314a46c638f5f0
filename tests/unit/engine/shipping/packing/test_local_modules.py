"""Selection of the modules that ship with a job, and their import on workers."""

import importlib.util
import subprocess
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from jobrunner.cli.target import load_target
from jobrunner.engine.runtime import job_code
from jobrunner.engine.shipping.bundle import Bundle, open_code
from jobrunner.engine.shipping.loading.importing import install_bundle_importer
from jobrunner.engine.shipping.packing import local_modules, package_files
from jobrunner.engine.shipping.packing.pickling import pack_job
from jobrunner.support.errors import NonRetryableError, SpecError


@pytest.fixture(autouse=True)
def _own_imports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Restore the import state after each test."""
    before, finders = set(sys.modules), list(sys.meta_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield
    sys.meta_path[:] = finders
    for name in set(sys.modules) - before:
        if str(tmp_path) in str(getattr(sys.modules[name], "__file__", None)):
            del sys.modules[name]


@pytest.fixture
def _without_tests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the test suite out of a bundle that has all loaded modules."""
    for name in [name for name in sys.modules if name.partition(".")[0] == "tests"]:
        monkeypatch.delitem(sys.modules, name)


def bundle_of(job: str, **files: str) -> Bundle:
    """Return the bundle of a job whose map has the body `job`. `files` are sibling modules; `a__b` means a/b.py."""
    for name, text in {**files, "the_job": job + "\nfrom jobrunner import Job\njob = Job(map=work)\n"}.items():
        path = Path(*name.split("__")).with_suffix(".py")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return open_code(pack_job(load_target("the_job.py").job._graph))


def names(bundle: Bundle) -> set[str]:
    return {module.name for module in bundle.modules}


@pytest.mark.parametrize(("name", "is_imported"), [("daily", True), ("unusual_prefix_daily", False)])
def test_file_with_a_made_up_name_is_not_imported(name: str, is_imported: bool, tmp_path: Path) -> None:
    """Airflow loads a DAG's file in this way, and cannot be imported in a process that one of its tasks starts."""
    path = tmp_path / "daily.py"
    path.write_text(
        "from jobrunner import Job\nopen('imports', 'a').write('x')\nRATE = 2\n"
        "def submit(pack):\n    return pack(Job(map=lambda n: [(n, n * RATE)])._graph)\n"
    )
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None and spec.loader is not None
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    bundle = open_code(module.submit(pack_job))
    del sys.modules[name]
    install_bundle_importer(bundle)
    assert bundle.load().stages["map"].map(3) == [(3, 6)]
    assert Path("imports").read_text() == "x" + "x" * is_imported


@pytest.mark.parametrize("is_submitter", [False, True])
def test_file_that_the_job_loads_by_its_path_exists_once(is_submitter: bool, tmp_path: Path) -> None:
    (tmp_path / "rules_v2.py").write_text("RATE = 2\ndef scale(n): return n * RATE\ndef call(f, x): return f(x)\n")
    (tmp_path / "loader.py").write_text(
        "import importlib.util, sys\nfrom jobrunner import Job\n"
        f"spec = importlib.util.spec_from_file_location('rules', {str(tmp_path / 'rules_v2.py')!r})\n"
        "rules = sys.modules['rules'] = importlib.util.module_from_spec(spec)\nspec.loader.exec_module(rules)\n"
        "scale = rules.scale\ndef work(n):\n    import rules as again\n    return [(scale(n), again.RATE)]\n"
        "job = Job(map=work)\n"
    )
    sys.path.insert(0, str(tmp_path))
    loader = importlib.import_module("loader")
    loader.rules.RATE = 5
    if is_submitter:
        bundle = open_code(loader.rules.call(pack_job, loader.job._graph))
    else:
        bundle = open_code(pack_job(loader.job._graph))
    del sys.modules["loader"], sys.modules["rules"]
    install_bundle_importer(bundle)
    assert bundle.load().stages["map"].map(1) == [(5, 5)]


def test_job_file_is_imported_under_any_name() -> None:
    Path("daily-job.py").write_text("from jobrunner import Job\njob = Job(map=lambda n: [(n, 1)])\n")
    assert names(open_code(pack_job(load_target("daily-job.py").job._graph))) == {"jobrunner_target_daily-job"}


def test_imports_are_followed_and_installed_modules_are_skipped() -> None:
    """Covers function-level, relative and submodule imports. Modules that are never imported are excluded."""
    found = bundle_of(
        "import json, pyarrow\ndef work(line):\n    from kit import one\n    import two.deep",
        kit__one="def later():\n    from . import other, nothing\n    from .third import x",
        kit__other="",
        kit__third="import numpy\nx = 1",
        kit__unused="",
        two__deep="this is not Python",
        unused="",
    )
    assert names(found) == {"the_job", "kit", "kit.one", "kit.other", "kit.third", "two", "two.deep"}


def test_imports_with_extended_args_are_found() -> None:
    """Beyond 256 names or constants, an import compiles with an extra EXTENDED_ARG instruction."""
    many = "\n".join(f"name_{number} = {number}.5" for number in range(300))
    found = bundle_of("def work(line): import large", large=f"{many}\nfrom pair import second", pair__second="")
    assert names(found) == {"the_job", "large", "pair", "pair.second"}


@pytest.mark.long
@pytest.mark.usefixtures("_without_tests")
def test_dynamic_import_ships_all_loaded_modules() -> None:
    """Plugins are loaded by name and appear in no import statement."""
    found = bundle_of(
        "import plugs\ndef work(line): ...",
        plugs="from importlib import import_module\nALL = [import_module('plug_' + x) for x in 'ab']",
        plug_a="",
        plug_b="",
    )
    assert names(found) >= {"the_job", "plugs", "plug_a", "plug_b"}


def test_pip_target_directory_counts_as_installed(tmp_path: Path) -> None:
    """`pip install --target` has no site-packages in its path."""
    (tmp_path / "libs" / "requests-2.0.dist-info").mkdir(parents=True)
    (tmp_path / "libs" / "bought.py").touch()
    sys.path.append(str(tmp_path / "libs"))
    assert names(bundle_of("import bought\ndef work(line): ...")) == {"the_job"}


def test_too_many_modules_are_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    """The masters store the modules, so their number must be bounded."""
    monkeypatch.setattr(local_modules, "MODULES_MAX", 2)
    with pytest.raises(SpecError, match="'two_more'"):
        bundle_of("import one_more, two_more\ndef work(line): ...", one_more="", two_more="")


def test_worker_imports_and_reports_submitted_source() -> None:
    """A traceback must not show lines from a file edited after submission."""
    found = bundle_of("import wrong\ndef work(line): return wrong.divide()", wrong="def divide(): return 1 / 0  # old")
    for name in ("wrong", "the_job"):
        Path(f"{name}.py").write_text("# new")
        del sys.modules[name]
    install_bundle_importer(found)
    step = found.load().stages["map"]
    with pytest.raises(ZeroDivisionError) as caught:
        step.map("a")
    text = "".join(traceback.format_exception(caught.value))
    assert "def divide(): return 1 / 0  # old" in text and "return wrong.divide()" in text and "# new" not in text


WRAPPED = """
import functools, weakref

@functools.cache
def fib(n): return n if n < 2 else fib(n - 1) + fib(n - 2)

@functools.singledispatch
def kind(value): return "other"

@kind.register
def _(value: int): return "int"

class Shop:
    @functools.cached_property
    def name(self): return "shop"
    @functools.lru_cache(maxsize=7)
    def twice(self, n): return 2 * n
    @functools.singledispatchmethod
    def kind(self, value): return "thing"
    @kind.register
    def _(self, value: str): return "text"

add = functools.partial(lambda a, b: a + b, 3)

def work(line):
    shop = Shop()
    return [fib(9), kind(1), kind("a"), kind(True), shop.name, shop.twice(4), shop.kind(1), shop.kind("a"), add(4),
            Shop.twice.cache_parameters(), fib.__name__]
"""


def test_wrapped_functions_are_rebuilt_if_import_does_not_define_them() -> None:
    """Pickle stores functools.cache wrappers by name and rejects the other wrappers."""
    found = bundle_of(WRAPPED)
    del sys.modules["the_job"]
    Path("the_job.py").write_text("")
    step = found.load().stages["map"]
    assert step.map("") == [
        *(34, "int", "other", "int", "shop", 8, "thing", "text", 7),
        {"maxsize": 7, "typed": False},
        "fib",
    ]


def test_cached_function_of_installed_module_is_pickled_by_reference() -> None:
    """Pickling by value would copy all its dependencies and give it a separate cache."""
    found = bundle_of("from fnmatch import _compile_pattern as find\ndef work(line): return find")
    from fnmatch import _compile_pattern  # type: ignore[attr-defined]

    step = found.load().stages["map"]
    assert step.map("") is _compile_pattern


def write_files(files: dict[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(text)


def test_hidden_and_large_files_stay_behind(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(package_files, "_FILE_BYTES_MAX", 5)
    shipped = ["etl/__init__.py", "etl/sql/a.sql"]
    others = ["etl/.env", "etl/prod.env", "etl/.git/config", "etl/out/_SUCCESS", "etl/out/part", "beside.txt"]
    others += ["etl/tls/key.pem", "etl/privkey.pem"]
    write_files(dict.fromkeys(shipped + others, "") | {"etl/model.bin": "123456"})
    Path("etl/settings").symlink_to(".env")
    Path("etl/up").symlink_to("..")
    packages = bundle_of("import etl\ndef work(line): yield etl").packages
    assert packages is not None
    assert sorted(file.name for file in packages.files) == [str(Path(name).absolute()) for name in shipped]
    assert "model.bin" in caplog.text


@pytest.mark.long
def test_files_that_git_ignores_stay_behind(caplog: pytest.LogCaptureFixture) -> None:
    names = ["etl/__init__.py", "etl/a.sql", "etl/id_rsa", "etl/private/a", "secrets/b"]
    write_files(dict.fromkeys(names, "") | {".gitignore": "id_rsa\nprivate/\nsecrets"})
    Path("etl/link").symlink_to("../secrets/b")
    subprocess.run(["git", "init", "--quiet"], check=True)
    packages = bundle_of("import etl\ndef work(line): yield etl").packages
    assert packages is not None
    assert sorted(Path(file.name).name for file in packages.files) == ["__init__.py", "a.sql"]
    assert "id_rsa" in caplog.text and "private" in caplog.text


def test_versions_are_recorded_and_compared(monkeypatch: pytest.MonkeyPatch) -> None:
    for module, distribution in (("plots", "Py_Plots-2.0+cpu"), ("acme/tax", "taxes-3"), ("acme/other", "unused-1")):
        write_files({f"libs/{module}.py": "", f"libs/{distribution}.dist-info/RECORD": f"{module}.py,,"})
    sys.path.append(str(Path("libs").absolute()))
    bundle = bundle_of("def work(line): from acme import tax\ndef main(): import plots")
    assert bundle.versions == {"py-plots": "2.0+cpu", "taxes": "3"}
    assert bundle.installed == ["acme"]
    warnings: list[str] = []
    monkeypatch.setattr(job_code, "warn", warnings.append)
    job_code._check_versions(replace(bundle, versions={"py-plots": "2.0", "absent": "1"}))
    assert not warnings
    job_code._check_versions(replace(bundle, versions={"numpy": "0.1"}))
    job_code._check_versions(replace(bundle, versions={"taxes": "4"}, check_versions=False))
    assert len(warnings) == 2
    with pytest.raises(NonRetryableError, match=r"taxes 4, .* 3"):
        job_code._check_versions(replace(bundle, versions={"taxes": "4"}))


@pytest.mark.parametrize("call", ["files({!r})", "importlib.import_module({!r})", "pkgutil.get_data({!r}, 'a')"])
@pytest.mark.usefixtures("_without_tests")
def test_package_named_by_a_constant_counts_as_imported(call: str) -> None:
    write_files({"rates/__init__.py": "", "rates/a": "", "libs/taxes.py": "", "libs/taxes-3.dist-info/RECORD": ""})
    sys.path.append(str(Path("libs").absolute()))
    calls = ", ".join(map(call.format, ("rates", "taxes", "absent.csv", ".relative", "")))
    bundle = bundle_of(f"import importlib, pkgutil\nfrom importlib.resources import files\ndef work(line): {calls}")
    assert bundle.versions["taxes"] == "3"
    assert bundle.packages is not None
    assert str(Path("rates/a").absolute()) in [file.name for file in bundle.packages.files]


def test_nested_namespace_package_ships_without_being_imported() -> None:
    bundle = bundle_of("def work(line):\n    import outer.inner.rates", outer__inner__rates="")
    assert names(bundle) >= {"outer", "outer.inner", "outer.inner.rates"}
