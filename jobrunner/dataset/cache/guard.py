"""The submitter's check that the answers in a cache are those of the job's code. This is a stored format.

    URL/_code/ID.json   the fingerprint of some code, and the name of the directory with its answers
    URL/ID/             answers. Code that `keep_answers=` has accepted shares the directory of the earlier code

Each code starts with its own directory, so two functions that meet in an empty cache never get each other's answers.
"""

import sys
from collections.abc import Mapping, Sequence

import msgspec
from msgspec.structs import replace

from jobrunner.data.formats.inputs import FileInputFormat, unwrapped
from jobrunner.data.storage.filesystem import storage_errors
from jobrunner.data.storage.urls import canonical_url, shown_url
from jobrunner.dataset.cache.calls import CachedApplication
from jobrunner.dataset.cache.code import Code, code_of
from jobrunner.dataset.cache.directory import Directory
from jobrunner.dataset.cache.notes import delete_old_notes
from jobrunner.dataset.cache.options import CacheOptions
from jobrunner.dataset.cache.store import has_answers
from jobrunner.dataset.operators.chain import Fused, Operator
from jobrunner.engine.graph.stages import Stage
from jobrunner.engine.planner.request import JobRequest
from jobrunner.engine.resume.records import digest
from jobrunner.support.error_text import first_few
from jobrunner.support.errors import CorruptData, SpecError
from jobrunner.support.format_versions import FirstFormat, refuse_newer_format

_PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
_ID_CHARS = 12
_SHOWN_PARTS_MAX = 10


class CodeEntry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """The content of `_code/ID.json`. `parts` and `portable_parts` are those of a `Code`."""

    format_version: FirstFormat = 1
    answers: str
    python: str
    parts: dict[str, str]
    portable_parts: dict[str, str]


def with_guarded_caches(request: JobRequest, output_url: str) -> JobRequest:
    """Give each cached function the directory of its answers. Raises SpecError if those are of other code."""
    all_operators = (operator for stage in request.graph.stages for operator in _function_of(stage).operators)
    # Before a limit, the stages of all branches share one operator.
    steps = {id(operator): operator for operator in all_operators if isinstance(operator, CachedApplication)}.values()

    codes: dict[str, Code] = {}
    for step in steps:
        _check_place(step.cache.url, request, output_url)
        code = code_of(step.function, step.cache, request)
        if codes.setdefault(step.cache.url, code).parts != code.parts:
            raise SpecError(f"cache: two different functions have {shown_url(step.cache.url)}; give each its own")

    guarded: dict[int, Operator] = {}
    for step in steps:
        url = step.cache.url
        with storage_errors(f"cache: cannot use {shown_url(url)}"):
            name = _choose_directory(step.cache, codes[url])
        delete_old_notes(url)
        # `resume` compares the operator, and must not mind whether an edit is still being accepted.
        cache = replace(step.cache, keep_answers=False, directory=f"{url}/{name}")
        cache = replace(cache, covered=codes[url].covered, variables=codes[url].variables)
        guarded[id(step)] = replace(step, cache=cache)

    stages = tuple(_with_operators(stage, guarded) for stage in request.graph.stages)
    return replace(request, graph=replace(request.graph, stages=stages))


def _function_of(stage: Stage) -> Fused:
    assert isinstance(stage.function, Fused), stage
    return stage.function


def _with_operators(stage: Stage, by_id: Mapping[int, Operator]) -> Stage:
    old = _function_of(stage)
    if not any(id(operator) in by_id for operator in old.operators):
        return stage
    new = replace(old, operators=tuple(by_id.get(id(operator), operator) for operator in old.operators))
    functions = replace(stage.functions, reduce=new) if stage.is_reduce else replace(stage.functions, map=new)
    return replace(stage, functions=functions, sources=tuple(replace(source, map=new) for source in stage.sources))


def _check_place(url: str, request: JobRequest, output_url: str) -> None:
    if f"{url}/".startswith(f"{output_url}/"):
        raise SpecError(f"cache: {shown_url(url)} is inside the output, whose commit would delete it")
    for urls, format in request.sources():
        for input_url in urls if isinstance(unwrapped(format), FileInputFormat) else ():
            if f"{url}/".startswith(f"{canonical_url(input_url)}/"):
                raise SpecError(f"cache: {shown_url(url)} is inside the input {shown_url(input_url)}; move it")


def _choose_directory(cache: CacheOptions, code: Code) -> str:
    """Return the name of the directory for the code's answers, and record a new choice. Raises OSError."""
    folder = Directory(f"{cache.url}/_code")
    entries = {name: _read_entry(folder, name) for name in sorted(folder.sizes()) if name.endswith(".json")}
    own_id = digest(code.parts)[:_ID_CHARS]
    own_entry = entries.get(f"{own_id}.json")
    if own_entry and has_answers(f"{cache.url}/{own_entry.answers}"):
        return own_entry.answers

    # Code that has never stored an answer, as after a typo, stops nobody.
    names = {entry.answers for entry in entries.values()}
    filled = {name for name in names if has_answers(f"{cache.url}/{name}")}
    rivals = [entry for entry in entries.values() if entry.answers in filled]
    if rivals:
        nearest = min(rivals, key=lambda entry: len(_changes(entry, code)))
        changes = _changes(nearest, code)
        if cache.keep_answers is True or not changes:
            return nearest.answers
        if cache.keep_answers != own_id:
            raise _changed_error(cache.url, changes, own_id)
        name = nearest.answers
    elif own_entry:
        return own_entry.answers
    else:
        name = own_id

    entry = CodeEntry(answers=name, python=_PYTHON, parts=code.parts, portable_parts=code.portable_parts)
    folder.write(f"{own_id}.json", msgspec.json.encode(entry))
    return name


def _read_entry(folder: Directory, name: str) -> CodeEntry:
    shown = shown_url(f"{folder.url}/{name}")
    try:
        return msgspec.json.decode(folder.read(name), type=CodeEntry)
    except msgspec.DecodeError as error:
        refuse_newer_format(error, f"the cache file {shown}")
        fix = "restore it, or delete it, which costs at most the answers of that code"
        raise CorruptData(f"cache: {shown} is damaged ({error}); {fix}") from None


def _changes(entry: CodeEntry, code: Code) -> list[str]:
    """Name the parts that differ. Source text decides only between two Pythons, since it may be newer than the code."""
    if entry.python == _PYTHON:
        differences = entry.parts.items() ^ code.parts.items()
    else:
        differences = entry.portable_parts.items() ^ code.portable_parts.items()
    return sorted({name for name, _ in differences})


def _changed_error(url: str, changes: Sequence[str], own_id: str) -> SpecError:
    # The function's own module has this name, whatever it is called.
    changes = [name.replace("__main__.", "").replace("__main__", "its module") for name in changes]
    return SpecError(
        f"cache: the answers in {shown_url(url)} are those of other code. Changed: "
        f"{first_few(changes, _SHOWN_PARTS_MAX)}. For new answers, name a new cache. "
        f'If the stored ones are still right, pass keep_answers="{own_id}"'
    )
