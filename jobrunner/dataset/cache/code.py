"""The fingerprint of a cached function: a hash for everything but the arguments on which its answers may depend.

`resume` lets tasks observe the variables and files that they read. A run of hits calls nothing, so here they must be
found in the code.
"""

import logging
import os
import sys
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from jobrunner.dataset.cache.options import CacheOptions, CoveredFiles
from jobrunner.engine.functions.user_function import short_name
from jobrunner.engine.graph.stages import JobGraph
from jobrunner.engine.planner.request import JobRequest
from jobrunner.engine.program.portable import movable_reach, portable_reach, written_strings
from jobrunner.engine.program.reach import Reach, reach_of
from jobrunner.engine.program.stage_reach import Program, StageReach
from jobrunner.engine.program.variables import environment_variables_in
from jobrunner.engine.resume.records import digest
from jobrunner.engine.resume.submitter.dependencies import dependency_versions
from jobrunner.engine.resume.submitter.file_digests import file_digest
from jobrunner.engine.resume.submitter.named_files import named_files
from jobrunner.engine.resume.submitter.stage_fingerprint import code_parts, reuse_blockers_of, setting_parts
from jobrunner.engine.shipping.arguments import COMMAND_LINE
from jobrunner.engine.shipping.packing.local_modules import find_modules, local_files
from jobrunner.engine.shipping.packing.side_files import directory_of, find_files
from jobrunner.engine.shipping.variables import resolve_env
from jobrunner.protocol.secret_masking import credentials_in, is_credential

logger = logging.getLogger(__name__)

_VARIABLE_CHARS_MAX = 200  # A longer string is no name of a variable.
_SEARCHED_BYTES_MAX = 1 << 16  # A larger file is not searched for credentials.


class Code(msgspec.Struct, frozen=True):
    """Hashes, under names that tell the user what has changed."""

    parts: dict[str, str]
    portable_parts: dict[str, str]  # The same with source text for bytecode, which each version of Python changes.
    covered: CoveredFiles | None
    variables: tuple[str, ...]  # The environment variables that are compared.


def code_of(function: object, cache: CacheOptions, request: JobRequest) -> Code:
    """Raises SpecError."""
    graph = request.graph
    env = resolve_env(graph.env)
    params = {name: str(value) for name, value in request.params.items()}
    ignored = credentials_in(os.environ, env, params)
    # A class may have the method that builds the dataset, and accepting an edit must not count as the next one.
    if cache.keep_answers and isinstance(cache.keep_answers, str):
        ignored.append(cache.keep_answers)

    # The job's other steps, and the modules that only they use, must not count.
    snapshot = reach_of(function, graph.module, local_files)
    imported = [name for name in sorted(snapshot.used) if snapshot.modules[name].is_importable]
    program = Program(snapshot, find_modules(imported, snapshot.codes, imported).local, local_files, ignored)
    role = f"function {short_name(function)}"
    reach = program.reach_of({role: function}, frozenset())
    for reason in reuse_blockers_of(reach):
        logger.warning("cache: a change may go unnoticed, because %s", reason)

    texts = {*reach.texts, *(text for _, text in reach.statement_strings)}
    # A parameter may name a file.
    texts |= {params[name] for name in params.keys() & texts}
    files = _named_files(snapshot, texts - written_strings(snapshot.functions, local_files))
    named = env.keys() | environment_variables_in(snapshot.functions, reach.names, texts)
    variables = tuple(sorted(name for name in named if len(name) <= _VARIABLE_CHARS_MAX))
    values = _named_values(variables, reach, texts, env=env, params=params)

    others = {name: _hash(ascii(value).encode(), ignored) for name, value in values.items()}
    others |= _file_parts(files, graph, ignored) | dependency_versions(graph) | setting_parts(reach)
    if cache.batch_format:
        others["batch_format"] = cache.batch_format
    parts = code_parts(movable_reach(program, role, function)) | others
    portable_parts = code_parts(portable_reach(program, role, function)) | others
    return Code(parts, portable_parts, _covered(files, graph), variables)


def _named_values(
    names: Sequence[str],
    reach: StageReach,
    texts: set[str],
    *,
    env: Mapping[str, str | None],
    params: Mapping[str, str],
) -> dict[str, object]:
    """Return the values of these variables, and the parameters and arguments that the code may read."""
    variables = {**os.environ, **env}
    values: dict[str, object] = {}
    for name in names:
        value = variables.get(name)
        if value is not None and not is_credential(name, value):
            values[f"the environment variable {name!a}"] = value

    # `task().params` gives all of them.
    for name in params.keys() if {"task", "params"} <= reach.names else params.keys() & texts:
        if not is_credential(name, params[name]):
            values[f"the parameter {name!a}"] = params[name]

    if reach.reads_arguments:
        values[COMMAND_LINE] = sys.argv[1:]
    return values


def _named_files(snapshot: Reach, texts: set[str]) -> list[str]:
    directories = sorted({os.path.dirname(module.file) for module in snapshot.modules.values() if module.file})
    data_files = named_files(texts, directories, (), with_directories=False)
    # A template may have any suffix. The fingerprint has the code already, and a log changes with every run.
    names = (text for text in texts if "." in text and not text.endswith((".py", ".log")))
    other_files = [os.path.join(directory, name) for name in names for directory in ("", *directories)]
    return sorted({os.path.realpath(path) for path in (*data_files, *other_files) if os.path.isfile(path)})


def _file_parts(named: Sequence[str], graph: JobGraph, ignored: Sequence[str]) -> dict[str, str]:
    """Hash the named and the shipped files. Their directories differ between colleagues, and do not count."""
    shipped = [(name, file.path) for name, file in find_files(graph).items()]
    versions = defaultdict[str, set[str]](set)
    for name, path in [*shipped, *((os.path.basename(path), path) for path in named)]:
        is_searched = os.access(path, os.R_OK) and os.path.getsize(path) <= _SEARCHED_BYTES_MAX
        versions[name].add(_hash(Path(path).read_bytes(), ignored) if is_searched else file_digest(path))
    return {f"the file {name!a}": digest(sorted(each)) for name, each in versions.items()}


def _hash(data: bytes, ignored: Sequence[str]) -> str:
    for text in ignored:
        data = data.replace(os.fsencode(text), b"\0")
    return digest(data)


def _covered(named: Sequence[str], graph: JobGraph) -> CoveredFiles | None:
    if graph.depends_on is not None and not graph.depends_on:
        return None
    # A worker resolves the relative form of a pattern, as it resolves the function's paths.
    bases = ("", os.getcwd(), directory_of(graph) or "")
    patterns = {os.path.join(base, pattern) for pattern in graph.depends_on or () for base in bases}
    digests: dict[str, list[str]] = {}
    for path in named:
        digests.setdefault(os.path.basename(path), []).append(file_digest(path))
    return CoveredFiles(digests, tuple(sorted(patterns)))
