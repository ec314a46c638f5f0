"""The fingerprint of the code that one stage runs: what `program/stage_reach.py` finds, and the files behind it.

The result has one hash for each part, under a name that tells the user what has changed.
"""

import decimal
import os
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence, Set
from typing import Any

import msgspec

from jobrunner.engine.functions.pickling import field_names_of
from jobrunner.engine.program.effects import may_seed
from jobrunner.engine.program.reach import Reach
from jobrunner.engine.program.stage_reach import TEXT_CHARS_MAX, Program, StageReach
from jobrunner.engine.resume.records import digest
from jobrunner.engine.resume.submitter.file_digests import PackageDigest, file_digest, package_digest
from jobrunner.engine.resume.submitter.named_files import EXISTENCE_TESTS, may_read_unaudited, named_files
from jobrunner.engine.shipping.arguments import COMMAND_LINE
from jobrunner.engine.shipping.bundle import Bundle
from jobrunner.engine.shipping.loading.process_settings import read_settings
from jobrunner.engine.shipping.packing.local_modules import local_files
from jobrunner.support.spec.params import Params


class CodeFingerprint(msgspec.Struct, frozen=True):
    """The fingerprint of some functions. `reuse_blockers` say why their code cannot be compared between runs."""

    parts: dict[str, str]
    reuse_blockers: list[str]
    texts: frozenset[str] = frozenset()  # Reachable strings, which may name files that the code uses unobserved.
    may_read_unaudited: bool = False  # Otherwise it only tests whether they exist.


class JobFingerprinter:
    """Computes the fingerprints of a job's stages, from its captured globals and its code bundle."""

    def __init__(self, snapshot: Reach, bundle: Bundle, credentials: Sequence[str] = ()) -> None:
        self.snapshot = snapshot
        self.bundle = bundle
        self._program = Program(snapshot, bundle.modules, local_files, credentials)
        self._packages: dict[str, PackageDigest] = {}

    def of(self, functions: dict[str, Any], others: Set[int] = frozenset()) -> CodeFingerprint:
        """Fingerprint functions by their role, such as "map function". `others` are the `function_ids` of the job."""
        try:
            return self._fingerprint(self._program.reach_of(functions, others))
        except Exception as error:
            # Inspecting an object can run user code, which must not fail the submission.
            reuse_blocker = f"the code cannot be inspected ({type(error).__name__})"
            return CodeFingerprint(parts={}, reuse_blockers=[reuse_blocker])

    def _fingerprint(self, reach: StageReach) -> CodeFingerprint:
        parts = code_parts(reach)
        parts |= {f"the file {os.path.relpath(path)!a}": file_digest(path) for path in _files_of_statements(reach)}
        parts |= {f"package {name}": value for name, value in sorted(self.packages(reach.packages).items())}
        parts |= setting_parts(reach)
        # The plan must not have even a hash of the arguments, so tasks compare them, like a file.
        if reach.reads_arguments:
            parts[COMMAND_LINE] = "is read"

        reuse_blockers = reuse_blockers_of(reach)
        # Such code may open files without a Python audit event.
        is_unaudited = may_read_unaudited(reach.packages, reach.names)
        texts = reach.texts if is_unaudited or EXISTENCE_TESTS & reach.names else frozenset()
        return CodeFingerprint(parts=parts, reuse_blockers=reuse_blockers, texts=texts, may_read_unaudited=is_unaudited)

    def class_names(self) -> list[str]:
        """Return a name for each of the snapshot's classes that identifies it in other runs of the job.

        It includes the fields of a dataclass or named tuple, because shuffle rows store them by position.
        """
        classes = self.snapshot.classes
        names = [f"{cls.__module__}.{cls.__qualname__}{field_names_of(cls) or ''}" for cls in classes]
        counts = Counter(names)
        seen = Counter[str]()
        for number, cls in enumerate(classes):
            if counts[names[number]] > 1:
                names[number] += f" {digest(self.of({'class': cls}).parts)}"
            seen[names[number]] += 1
            # Tell duplicates apart: C, C', C''.
            names[number] += "'" * (seen[names[number]] - 1)
        return names

    def named_files(self, code: CodeFingerprint, params: Params, own: Set[str]) -> tuple[str, ...]:
        """Return the data files whose paths occur in the functions' strings, or in the parameters that they read."""
        module_directories = sorted({os.path.dirname(module.file) for module in self.bundle.modules})
        values = (str(value)[:TEXT_CHARS_MAX] for name, value in params.items() if name in code.texts)
        files = named_files({*code.texts, *values}, module_directories, own, with_directories=code.may_read_unaudited)
        return (*files, COMMAND_LINE) if COMMAND_LINE in code.parts else files

    def may_be_seeded(self) -> bool:
        """Return False if the program has certainly not seeded a global random number generator."""
        sources = [module.source for module in self.bundle.modules]
        sources += [text.encode() for text in self.bundle.texts.values()]
        if self.snapshot.hasher.is_job_module("__main__"):
            try:
                with open(vars(sys.modules["__main__"])["__file__"], "rb") as file:
                    sources.append(file.read())
            except KeyError, TypeError, OSError:  # A notebook or a prompt.
                return True
        return any(map(may_seed, sources))

    def packages(self, names: Iterable[str]) -> dict[str, str]:
        """Return the digests of these installed packages, following the imports of small packages."""
        digests: dict[str, str] = {}
        unread = list(names)
        for name in unread:
            # Every dataset uses msgspec through its operators. Like jobrunner, it is compared by version only.
            if name in digests or name in sys.stdlib_module_names or name in ("jobrunner", "msgspec", ""):
                continue
            if name not in self._packages:
                self._packages[name] = package_digest(name)
            digests[name] = self._packages[name].digest
            unread += self._packages[name].imports
        return digests


def code_parts(reach: StageReach) -> dict[str, str]:
    """Return the hashes of the classes, values, statements and modules that some functions reach."""
    parts = {f"class {name}": digest(*hashes) for name, hashes in reach.classes.items()}
    parts |= {name: fingerprint.hex() for name, fingerprint in reach.values.items()}
    parts |= {f"a top-level statement of {module}": digest(each) for module, each in reach.statements.items()}
    return parts | {f"module {name}": fingerprint.hex() for name, fingerprint in reach.task_modules.items()}


def setting_parts(reach: StageReach) -> dict[str, str]:
    settings = read_settings()
    names = (decimal.__name__, *sorted(settings.keys() & {"locale", "numpy"} & reach.packages))
    return {f"a setting of {name}": digest(settings[name]) for name in names}


def reuse_blockers_of(reach: StageReach) -> list[str]:
    reuse_blockers = [f"{name} cannot be compared with its earlier value" for name in reach.incomparable]
    if reach.imports_by_computed_name:
        reuse_blockers.append("the code imports modules by computed names")
    return reuse_blockers


def _files_of_statements(reach: StageReach) -> Iterator[str]:
    """Yield the files that top-level statements may pass to a library."""
    for module, text in reach.statement_strings:
        module_directory = os.path.dirname(vars(sys.modules[module]).get("__file__") or "")
        paths = (text, os.path.join(module_directory, text))
        yield from (path for path in paths if not path.endswith((".log", ".py")) and os.path.isfile(path))
