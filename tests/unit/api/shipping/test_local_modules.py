"""Which modules travel with a job, and how a worker imports them."""

import sys
import traceback
from collections.abc import Iterator
from pathlib import Path

import pytest

from jobrunner.api.shipping import local_modules
from jobrunner.api.shipping.pickling import pack_job
from jobrunner.cli.target import load_target
from jobrunner.errors import SpecError
from jobrunner.planner.code_bundle import Bundle, open_code
from jobrunner.runtime.loading.importing import serve_modules


@pytest.fixture(autouse=True)
def _own_imports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """What a test imports, and how, is forgotten after it."""
    before, finders = set(sys.modules), list(sys.meta_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield
    sys.meta_path[:] = finders
    for name in set(sys.modules) - before:
        if str(tmp_path) in str(getattr(sys.modules[name], "__file__", None)):
            del sys.modules[name]


def bundle_of(job: str, **files: str) -> Bundle:
    """Of a job whose map has the body `job`, with modules beside it; `a__b` is a/b.py."""
    for name, text in {**files, "the_job": job + "\nfrom jobrunner import Job\njob = Job(map=work)\n"}.items():
        path = Path(*name.split("__")).with_suffix(".py")
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)
    return open_code(pack_job(load_target("the_job.py").job))


def names(bundle: Bundle) -> set[str]:
    return {module.name for module in bundle.modules}


def test_imports_are_followed_and_what_is_installed_stays() -> None:
    """Also inside functions, relative ones, and members that are modules; not what is merely there."""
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


def test_imports_behind_many_names_are_seen() -> None:
    """From the 257th name or constant on, Python writes an import with one more instruction."""
    many = "\n".join(f"name_{number} = {number}.5" for number in range(300))
    found = bundle_of("def work(line): import large", large=f"{many}\nfrom pair import second", pair__second="")
    assert names(found) == {"the_job", "large", "pair", "pair.second"}


def test_code_that_imports_by_text_has_all_that_is_loaded() -> None:
    """Plug-ins are found by their names, which no import statement says."""
    found = bundle_of(
        "import plugs\ndef work(line): ...",
        plugs="from importlib import import_module\nALL = [import_module('plug_' + x) for x in 'ab']",
        plug_a="",
        plug_b="",
    )
    assert names(found) >= {"the_job", "plugs", "plug_a", "plug_b"}


def test_packages_that_pip_put_into_a_directory_are_installed(tmp_path: Path) -> None:
    """`pip install --target` has no site-packages in its path."""
    (tmp_path / "libs" / "requests-2.0.dist-info").mkdir(parents=True)
    (tmp_path / "libs" / "bought.py").touch()
    sys.path.append(str(tmp_path / "libs"))
    assert names(bundle_of("import bought\ndef work(line): ...")) == {"the_job"}


def test_too_many_modules_are_refused_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    """The masters keep them: a whole company's sources are no job."""
    monkeypatch.setattr(local_modules, "MODULES_MAX", 2)
    with pytest.raises(SpecError, match="more than 2 modules that are not installed, 'two_more' among them"):
        bundle_of("import one_more, two_more\ndef work(line): ...", one_more="", two_more="")


def test_a_worker_imports_and_shows_the_submitted_lines() -> None:
    """A traceback with the lines of an edited file would be a lie."""
    found = bundle_of("import wrong\ndef work(line): return wrong.divide()", wrong="def divide(): return 1 / 0  # old")
    for name in ("wrong", "the_job"):
        Path(f"{name}.py").write_text("# new")
        del sys.modules[name]
    serve_modules(found)
    (step,) = found.load()
    with pytest.raises(ZeroDivisionError) as caught:
        step.map("a")
    text = "".join(traceback.format_exception(caught.value))
    assert "def divide(): return 1 / 0  # old" in text and "return wrong.divide()" in text and "new" not in text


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


def test_wrapped_functions_are_rebuilt_if_the_import_does_not_define_them() -> None:
    """Pickle names what functools.cache makes, and refuses the others."""
    found = bundle_of(WRAPPED)
    del sys.modules["the_job"]
    Path("the_job.py").write_text("")
    (step,) = found.load()
    assert step.map("") == [
        *(34, "int", "other", "int", "shop", 8, "thing", "text", 7),
        {"maxsize": 7, "typed": False},
        "fib",
    ]


def test_a_cached_function_of_an_installed_module_is_named() -> None:
    """By value it would take all that it refers to along, and have a cache of its own."""
    found = bundle_of("from fnmatch import _compile_pattern as find\ndef work(line): return find")
    from fnmatch import _compile_pattern  # type: ignore[attr-defined]

    (step,) = found.load()
    assert step.map("") is _compile_pattern
