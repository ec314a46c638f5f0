"""Repository rules: function length, portability and lightweight imports. import-linter checks the layers."""

import ast
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from graphlib import TopologicalSorter
from importlib.metadata import version
from itertools import product
from pathlib import Path

import pytest

from jobrunner.support.system.gc_pause import gc_paused

ROOT = Path(__file__).parents[2]
SOURCES = sorted((ROOT / "jobrunner").rglob("*.py"))
FUNCTION_LINES_MAX = 70  # Without blank lines and comments.
FORBIDDEN_NAMES = re.compile(r"^(utils?|common|helpers?|base|managers?|.*_v2)$")
LINUX_NAMES = re.compile(
    r"prctl|mallopt|malloc_trim|waitid|pidfd_\w+|sched_\w+|fdatasync|posix_f\w+|copy_file_range|memfd_create|eventfd|"
    r"pipe2|epoll|prlimit|sigtimedwait|sigwaitinfo|\w+xattr|unshare|setns|O_(DIRECT|TMPFILE|PATH|NOATIME)|MADV_\w+|"
    r"SOCK_(SEQPACKET|CLOEXEC|NONBLOCK)|SO_PEERCRED|TCP_(USER_TIMEOUT|KEEPIDLE|CORK|QUICKACK)|F_[GS]ETPIPE_SZ|"
    r"CLOCK_BOOTTIME|E(REMOTEIO|UCLEAN|NOMEDIUM|NOKEY|BADFD)|linux|psutil|ctypes|fork"
)
LINUX_PATHS = re.compile(r"/(proc|sys|dev/shm)(/|$)|\0\w")  # The last alternative matches abstract socket names.
# These fork only in descendants of `process_control.start_process`, and without Linux only before they load user code.
LINUX_ALLOWED = {
    "cluster/embedded.py": {"fork"},
    "support/system/forker.py": {"fork"},
    "worker/process/forkserver.py": {"fork"},
}


Modules = dict[str, list[ast.AST]]


@pytest.fixture(scope="module")
def modules() -> Iterator[Modules]:
    """The nodes of each module, its root first, by path within the package."""
    # Each collection would traverse a million nodes.
    with gc_paused():
        trees = {str(path.relative_to(ROOT / "jobrunner")): ast.parse(path.read_text()) for path in SOURCES}
        yield {name: list(ast.walk(tree)) for name, tree in trees.items()}


def style_problems(path: Path, nodes: list[ast.AST]) -> Iterator[str]:
    assert isinstance(nodes[0], ast.Module)
    page = ast.get_docstring(nodes[0])
    if not page:
        yield "it has no docstring"
    if FORBIDDEN_NAMES.match(path.stem):
        yield "its name is too generic"

    source = (ROOT / "jobrunner" / path).read_text()
    is_code = [line.strip()[:1] not in ("", "#") for line in source.split("\n")]
    for node in nodes:
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
            lines = sum(is_code[node.lineno - 1 : node.end_lineno])
            if lines > FUNCTION_LINES_MAX:
                yield f"{node.name} has {lines} lines"


def test_modules_have_docstrings_and_short_functions(modules: Modules) -> None:
    assert not [f"{name}: {text}" for name, nodes in modules.items() for text in style_problems(Path(name), nodes)]


def test_packages_explain_themselves_and_import_nothing(modules: Modules) -> None:
    """Python runs a package's `__init__.py` for each of its modules, so an import there slows down every process."""
    for name, (root, *_) in modules.items():
        assert isinstance(root, ast.Module)
        package = Path(name).parent
        if not name.endswith("/__init__.py"):
            continue
        if len(package.parts) == 1:
            start = re.search(r"\nMay use: .*\nStart reading at `(.*?)`", ast.get_docstring(root) or "")
            assert start and f"{package}/{start[1]}" in modules, name
        if package.name not in ("cli", "connectors", "testing"):  # The entry point, and public names.
            assert len(root.body) == 1, name


def test_only_registries_name_connectors(modules: Modules) -> None:
    """import-linter does not see a module that is imported by its name."""
    outside_runner = ("__init__.py", "cli/", "compat/", "connectors/", "dataset/", "lakehouse/", "testing/")
    named = set()
    for name, nodes in modules.items():
        texts = (node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str))
        if not name.startswith(outside_runner):
            named |= {
                (name, text.split(".")[1])
                for text in texts
                if re.match(r"jobrunner\.(connectors|dataset|lakehouse)", text)
            }
    registries = set(product(["commit/registry.py", "data/formats/registry.py"], ["connectors", "lakehouse"]))
    assert named == registries | set(product(["client/submission/preparation.py"], ["dataset", "lakehouse"]))


@pytest.mark.long
def test_runner_counts_words_without_datasets_connectors_and_tables(tmp_path: Path) -> None:
    omitted = shutil.ignore_patterns("compat", "connectors", "dataset", "lakehouse")
    shutil.copytree(ROOT / "jobrunner", tmp_path / "jobrunner", ignore=omitted)
    (tmp_path / "in.txt").write_text("a b a\n")

    command = [sys.executable, "-m", "jobrunner", "run", ROOT / "examples/wordcount.py", "in.txt", "--output", "out"]
    subprocess.run(command, cwd=tmp_path, env={**os.environ, "PYTHONPATH": str(tmp_path)}, check=True)

    lines = [line for part in (tmp_path / "out").glob("part-*") for line in part.read_text().splitlines()]
    assert sorted(lines) == ["a\t2", "b\t1"]


def test_unit_tests_mirror_the_packages() -> None:
    directories = {path.parent.relative_to(ROOT / "tests/unit") for path in (ROOT / "tests/unit").rglob("*.py")}
    assert [directory for directory in directories if not (ROOT / "jobrunner" / directory).is_dir()] == []


def test_value_classes_are_structs(modules: Modules) -> None:
    """Defining a frozen dataclass takes 1 ms, 30 times as long as a msgspec.Struct, so 100 add a sixth to a cold start.

    The exceptions are classes that users copy with dataclasses.replace, and classes that hide a field.
    """
    dataclasses = []
    for name in sorted(modules.keys() - {"client/job.py", "client/remote/handle.py"}):
        for node in (node for node in modules[name] if isinstance(node, ast.ClassDef)):
            is_dataclass = any("dataclass" in ast.unparse(each) for each in node.decorator_list)
            if is_dataclass and not re.search(r"field\(.*(repr|init)=False", ast.unparse(node)):
                dataclasses.append(f"{name}: {node.name}")
    assert not dataclasses


def test_no_field_hides_a_type(modules: Modules) -> None:
    """Since Python 3.14, the annotation in `date: date` is evaluated late, and then finds the field itself."""
    classes = [node for nodes in modules.values() for node in nodes if isinstance(node, ast.ClassDef)]
    for cls in classes:
        fields = [statement for statement in cls.body if isinstance(statement, ast.AnnAssign)]
        members = {ast.unparse(field.target) for field in fields}
        members |= {statement.name for statement in cls.body if isinstance(statement, ast.FunctionDef)}
        types = {node.id for field in fields for node in ast.walk(field.annotation) if isinstance(node, ast.Name)}
        assert not members & types, cls.name


def test_package_has_no_import_cycle(modules: Modules) -> None:
    """Imports inside functions and for type checkers count too."""
    paths = {
        ".".join(Path("jobrunner", name).with_suffix("").parts).removesuffix(".__init__"): name for name in modules
    }
    # It only re-exports names, lazily.
    del paths["jobrunner"]
    imports: dict[str, set[str]] = {module: set() for module in paths}
    for module, path in paths.items():
        for node in modules[path]:
            if isinstance(node, ast.ImportFrom):
                names = (f"{node.module}.{alias.name}" for alias in node.names)
                imports[module] |= {name if name in paths else str(node.module) for name in names}
    TopologicalSorter(imports).prepare()  # Raises CycleError, which lists the modules.


def linux_uses(nodes: list[ast.AST]) -> set[str]:
    """Return the attributes, imports and strings of a module that need Linux."""
    found = set()
    for node in nodes:
        for field in ("attr", "module", "name" if isinstance(node, ast.alias) else "value"):
            word = getattr(node, field, None)
            if isinstance(word, str) and (LINUX_NAMES.fullmatch(word) or LINUX_PATHS.match(word)):
                found.add(word)
    return found


@pytest.mark.long
def test_only_system_module_needs_linux(modules: Modules) -> None:
    uses = {name: linux_uses(nodes) for name, nodes in modules.items()}
    portable = [uses.pop(name) for name in list(uses) if name.startswith("support/system/portability/")]
    assert {"/proc/", "prctl", "waitid", "pidfd_open", "ctypes", "fork", "linux"} <= set().union(*portable)
    assert {name: words for name, words in uses.items() if words} == LINUX_ALLOWED


@pytest.mark.parametrize(
    "use",
    ["open('/proc/self/stat')", "os.listdir('/sys')", "os.readlink('/proc/self/ns/pid')", "os.waitid", "os.fork()",
     "ctypes.CDLL(None).prctl", "socket.SOCK_SEQPACKET"],
)  # fmt: skip
def test_portable_run_has_no_linux_interfaces(use: str) -> None:
    """Otherwise the smoke tests of the portable fallback would prove nothing."""
    env = {**os.environ, "PYTHONPATH": str(ROOT / "tests/support/without_linux")}
    command = [sys.executable, "-c", f"import ctypes, os, socket; print('ready'); {use}"]
    result = subprocess.run(command, capture_output=True, text=True, env=env, check=False)
    assert (result.returncode, result.stdout) == (1, "ready\n")


def test_importing_jobrunner_is_cheap() -> None:
    """Otherwise a user module that only imports Job would cost half a second in every process."""
    heavy = ["pyarrow", "numpy", "pydantic", "aiohttp", "typer", "rich", "cloudpickle", "asyncio"]
    code = f"import jobrunner, sys; print([m for m in {heavy!r} if m in sys.modules])"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert result.stdout.strip() == "[]"


@pytest.mark.long
def test_submitter_imports_neither_arrow_nor_pydantic(tmp_path: Path) -> None:
    """Each import takes a tenth of a tiny job's run time, and the worker's fork server imports Arrow anyway."""
    (tmp_path / "in.txt").write_text("a b a\n")
    code = (
        "import atexit, sys, jobrunner.cli; "
        "atexit.register(lambda: print([m for m in ('pyarrow', 'numpy', 'pydantic') if m in sys.modules])); "
        "jobrunner.cli.main()"
    )
    arguments = ["run", ROOT / "examples/wordcount.py", tmp_path / "in.txt", "--output", tmp_path / "out"]
    result = subprocess.run([sys.executable, "-c", code, *arguments], capture_output=True, text=True, check=True)
    assert result.stdout.splitlines()[-1] == "[]"
    assert (tmp_path / "out/_SUCCESS").exists()


@pytest.mark.long
def test_program_imports_only_what_planning_needs(tmp_path: Path) -> None:
    """Text needs no Arrow, and the footers of Parquet need none of its kernels."""
    (tmp_path / "in.txt").write_text("a\n")
    code = """
import gc, os, sys, jobrunner as jr
rows = jr.read_text("in.txt").map(lambda line: {"line": line})
assert rows.collect(masters=1) == [{"line": "a"}]
assert "numpy" not in sys.modules
rows.write_parquet("table", masters=1)
assert jr.read_parquet("table").map(lambda row: row["line"]).collect(masters=1) == ["a"]
assert not {"pyarrow.compute", "pydantic"} & set(sys.modules)
assert gc.isenabled() and os.system('test -z "$OPENBLAS_THREAD_TIMEOUT"') == 0
"""
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True)


def test_single_job_fork_server_imports_only_common_modules() -> None:
    """Each module delays the first map by 10 to 70 ms. pyarrow imports the first two implicitly (see arrow.py)."""
    some = ["numpy.ma", "pyarrow.dataset", "http.client", "fsspec", "asyncio"]
    # It always imports numpy.ma.
    if version("numpy").startswith("1."):
        some.remove("numpy.ma")
    code = (
        "import jobrunner.worker.process.forkserver as template, sys; template._import_modules(); "
        f"print([m for m in {some!r} if m in sys.modules])"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert result.stdout.strip() == "[]"


def test_master_imports_neither_arrow_nor_pydantic() -> None:
    """Three masters must fit comfortably on a laptop."""
    code = (
        "import jobrunner.master.service.server, sys; "
        "print([m for m in ('pyarrow', 'numpy', 'pydantic') if m in sys.modules])"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert result.stdout.strip() == "[]"
