"""`help()` is enough to use the public API: every argument is explained, and every example runs."""

import doctest
import inspect
import re
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args

import msgspec
import pytest

import jobrunner as jr
from jobrunner import testing
from jobrunner.client.remote.kv import AsyncKv, Kv
from jobrunner.engine.functions.context import Counter, NamedOutput
from jobrunner.engine.functions.task_context import TaskContext
from jobrunner.protocol.run_options import WriteOptions, declared
from jobrunner.protocol.status import ClusterInfo, JobStatus

NEEDED_MODULES = {"delta": "deltalake", "iceberg": "pyiceberg", "pandas": "pandas"}
RETURNED_CLASSES = (AsyncKv, Counter, JobStatus, Kv, NamedOutput, TaskContext)
# Users receive objects of these classes, and never call their constructors.
NOT_CONSTRUCTED = re.compile(
    r"(Grouped)?Dataset|(Async)?(Lock|Kv)|File|JobHandle|Counter|Output|NamedOutput|"
    r"TaskContext|\w+Methods|WhenClause|CaseExpression|WindowFunction"
)

# Classes that are not exported, but that users get from public calls, or pass to them without naming the class.
UNEXPORTED_TYPES = re.compile(
    r"\w+(Info|Status|History|Options|Source|Sink)|Job(Definition|Keywords|State)|Lock(List|Owner)|"
    r"Daemon|FieldExpression|FileStats|InputFile|LeaseState|MasterMember|"
    r"Part|RecordPosition|RunOutcome|Settings|TaskId"
)


def public_objects() -> Iterator[tuple[str, Any]]:
    column = jr.col("a")
    clause = jr.when(column)
    parts = [column.str, column.dt, column.struct, column.list, column.map, clause, clause.then(1), jr.rank()]
    exported = [getattr(module, name) for module in (jr, testing) for name in module.__all__]
    for value in [*exported, *RETURNED_CLASSES, *map(type, parts)]:
        yield value.__name__, value
        for name, member in inspect.getmembers_static(value):
            is_method = inspect.isfunction(member) or isinstance(member, property | classmethod | staticmethod)
            if is_method and not name.startswith("_"):
                yield f"{value.__name__}.{name}", getattr(value, name)


PUBLIC = dict(public_objects())


def is_own(name: str) -> bool:
    """Return False for an inherited method."""
    owner, _, member = name.partition(".")
    return not member or member in vars(PUBLIC[owner])


@pytest.mark.parametrize(
    "name", [name for name, value in PUBLIC.items() if ">>>" in (value.__doc__ or "") and is_own(name)]
)
def test_example_runs(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    namespace = {"jr": jr, "Path": Path, "__name__": "example"}
    test = doctest.DocTestParser().get_doctest(PUBLIC[name].__doc__, namespace, name, None, 0)
    for word, module in NEEDED_MODULES.items():
        if any(word in example.source.lower().replace("timedelta", "") for example in test.examples):
            pytest.importorskip(module)
    monkeypatch.chdir(tmp_path)
    report: list[str] = []
    with jr.configure(inline=True, slots=1):
        result = doctest.DocTestRunner(verbose=False, optionflags=doctest.ELLIPSIS).run(test, out=report.append)
    assert not result.failed, "".join(report)


def test_run_options_explains_every_option() -> None:
    documented = set(re.findall(r"`(\w+)`[,:]", str(jr.RunOptions.__doc__)))
    assert documented >= {*declared(jr.RunOptions), *declared(WriteOptions)}


def parameters_of(value: Any) -> list[str]:
    if not callable(value) or (inspect.isclass(value) and issubclass(value, Exception | dict)):
        return []
    return [name for name in inspect.signature(value).parameters if name != "self"]


def test_everything_public_has_a_docstring_and_no_private_parameter() -> None:
    assert not [name for name, value in PUBLIC.items() if not inspect.getdoc(value)]
    exported = [name for name in PUBLIC if name in jr.__all__ or "." in name]
    assert not [name for name in exported for parameter in parameters_of(PUBLIC[name]) if parameter.startswith("_")]


def annotations_of(value: Any) -> list[object]:
    """Return the annotations of a function, a property, or the constructor and public attributes of a class."""
    annotations = inspect.get_annotations(getattr(value, "fget", value))
    if inspect.isclass(value) and inspect.isfunction(value.__init__):
        annotations |= inspect.get_annotations(value.__init__)
    return [annotation for name, annotation in annotations.items() if not name.startswith("_")]


def test_no_public_annotation_names_an_internal_class() -> None:
    sources = [path.read_text() for path in Path(jr.__file__).parent.rglob("*.py")]
    classes = {name for source in sources for name in re.findall(r"^class (\w+)", source, re.MULTILINE)}
    internal = {name for name in classes - {*PUBLIC, *typing.__all__} if not UNEXPORTED_TYPES.fullmatch(name)}
    exposed = []
    for name, value in PUBLIC.items():
        is_exported = name.partition(".")[0] in (*jr.__all__, *testing.__all__)
        # Its annotations also hold each option's parser.
        if is_exported and value is not jr.RunOptions:
            words = re.findall(r"\w+", str(annotations_of(value)))
            exposed += [f"{name}: {word}" for word in words if word in internal]
    assert not exposed


def test_constructor_that_is_not_public_names_the_call_to_use() -> None:
    for name in filter(NOT_CONSTRUCTED.fullmatch, jr.__all__):
        with pytest.raises(TypeError, match=rf"{name} has no public constructor; use [\w.]+\(\)"):
            PUBLIC[name]("orders")


def test_every_argument_is_explained() -> None:
    missing = []
    for name, value in PUBLIC.items():
        if not NOT_CONSTRUCTED.fullmatch(name):
            words = re.findall(r"\w+", inspect.getdoc(value))
            missing += [f"{name}: {parameter}" for parameter in parameters_of(value) if parameter not in words]
    assert not missing


def test_sources_methods_reducers_and_expressions_have_an_example() -> None:
    for name, value in PUBLIC.items():
        module = getattr(value, "__module__", "")
        is_reducer = module.endswith((".reducers", ".aggregate")) and not hasattr(jr.Aggregate, name.partition(".")[2])
        if is_reducer or (inspect.isfunction(value) and module.startswith("jobrunner.dataset")):
            assert ">>>" in value.__doc__, name


def test_dataset_methods_name_their_errors() -> None:
    methods = [name for name in PUBLIC if name.startswith(("Dataset.", "GroupedDataset."))]
    assert not [name for name in methods if "Error" not in PUBLIC[name].__doc__]


def public_members(cls: type) -> set[str]:
    return {name for name in dir(cls) if not name.startswith("_")}


def test_formats_show_only_their_options_and_the_interfaces() -> None:
    interfaces = public_members(jr.FileInputFormat) | public_members(jr.OutputFormat) | {"extension"}
    for name, value in PUBLIC.items():
        if inspect.isclass(value) and issubclass(value, jr.InputFormat | jr.OutputFormat):
            assert public_members(value) <= {*interfaces, *parameters_of(value)}, name


def test_status_shows_only_its_fields() -> None:
    pending = [JobStatus, ClusterInfo]
    for kind in pending:
        pending += get_args(kind)
        if isinstance(kind, msgspec.StructMeta) and kind is not jr.RunReport:
            pending += [field.type for field in msgspec.structs.fields(kind)]
            assert not [name for name in public_members(kind) if callable(getattr(kind, name))], kind
