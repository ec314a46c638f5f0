"""Conversion of `Job.requirements` to the file that workers pass to uv.

uv.lock ──uv export──► pylock.toml ──┬─► remove jobrunner and source directories ─► attach local wheels
                  requirements.txt ──┘
"""

import contextlib
import os
import re
import tomllib
from collections.abc import Iterator, Sequence
from pathlib import Path
from urllib.parse import unquote

import tomli_w
from packaging.requirements import InvalidRequirement, Requirement

from jobrunner.data.formats.inputs import unwrapped
from jobrunner.data.formats.registry import required_extra
from jobrunner.data.storage.urls import shown_url
from jobrunner.engine.graph.stages import JobGraph
from jobrunner.engine.shipping.bundle import Requirements, SideFile
from jobrunner.engine.shipping.distributions import jobrunner_requirements, normalized
from jobrunner.engine.shipping.loading.environment import run_uv
from jobrunner.support.errors import SpecError
from jobrunner.support.extras import NOT_ON_PYPI, REQUIREMENTS, is_jobrunner

_INCLUDE = re.compile(r"(?:-r|--requirement)[ =]*(.+)")
_LOCAL = re.compile(
    r"(?:(?:-e|--editable)[ =]*)?(?:\S+ *@ *(?=file:))?(?:file://)?"
    r"(?P<path>[./].*?|[^:]+\.(?:whl|tar\.gz|zip))(?P<rest>(?:\[.*\])?(?:\s*;.*|\s+--hash.*)?)"
)
_CONSTRAINTS = re.compile(r"(?:-c|--constraint)[ =]*+(?!\w+://)(.+)")
_RELATIVE_LINKS = re.compile(r"(?:-f|--find-links)[ =]*+(?!\w+://|[/$])(.+)")
# A repository or an archive whose URL has no commit or hash.
_UNPINNED_URL = re.compile(r"(?:\bgit\+\w+://|://(?=\S+(?:/archive/\S+\.(?:zip|gz)|\.git\b)))(?!.*[0-9a-f]{40})")
_DEPTH_MAX = 20


class RequirementsReader:
    """Reads a job's requirements, and notes their exact `pins` and the source `directories` that they name."""

    def __init__(self) -> None:
        self.pins: dict[str, str] = {}
        self.directories: list[Path] = []
        self._packages: dict[str, SideFile] = {}

    def read(self, job: JobGraph) -> Requirements:
        """Return the requirements. Raises SpecError for an unreadable file, or a version that jobrunner cannot use."""
        name = "requirements.txt"
        if not isinstance(job.requirements, str | os.PathLike):
            text = "\n".join(self._expand_lines(job.requirements, Path.cwd(), _DEPTH_MAX))
        elif (file := Path(job.requirements).absolute()).name == "uv.lock" or file.suffix == ".toml":
            name = "pylock.toml"
            try:
                text = self._read_lock_file(file)
            except tomllib.TOMLDecodeError, KeyError, TypeError:
                raise SpecError(f"requirements: {file} is not a valid uv.lock or pylock.toml") from None
        else:
            text = "\n".join(self._expand_lines([f"-r {file}"], file.parent, _DEPTH_MAX))
        self._check_pins(job)
        return Requirements(text, list(self._packages.values()), name)

    def _read_lock_file(self, file: Path) -> str:
        text = _read_text(file)
        if file.name == "uv.lock":
            # The project's `required-version` is meant for the user's uv, and would stop ours.
            options = ["--quiet", "--no-config", "--frozen", "--all-packages", "--format=pylock.toml"]
            text = run_uv(["export", *options], file.parent)
        lock = tomllib.loads(text)
        packages = []
        for package in lock["packages"]:
            if "directory" in package:
                self.directories.append((file.parent / package["directory"]["path"]).resolve())
            elif package["name"] != "jobrunner":
                packages.append(package)
                for source in (package.get("archive", {}), package.get("sdist", {}), *package.get("wheels", ())):
                    if "path" in source:
                        source["path"] = self._attach(file.parent / source["path"])
                if "version" in package:
                    self._note_pin(f"{package['name']}=={package['version']};{package.get('marker', '')}".rstrip(";"))
        return tomli_w.dumps(lock | {"packages": packages})

    def _expand_lines(self, lines: Sequence[str], parent: Path, depth_left: int) -> Iterator[str]:
        if not depth_left:
            raise SpecError(f"the requirements have more than {_DEPTH_MAX} levels of -r includes in {parent}")

        for line in lines:
            line = re.sub(r"(^|\s+)#.*", "", line).strip()
            if include := _INCLUDE.fullmatch(line):
                file = parent / include[1]
                included = _read_text(file).replace("\\\n", " ").splitlines()
                yield from self._expand_lines(included, file.parent, depth_left - 1)
            elif constraints := _CONSTRAINTS.fullmatch(line):
                pins = dict(self.pins)
                text = "\n".join(self._expand_lines([f"-r {constraints[1]}"], parent, depth_left - 1))
                self.pins = pins  # A constraint installs nothing.
                name = f"constraints-{len(self._packages)}.txt"
                self._packages[name] = SideFile(name, text.encode())
                yield f"-c {name}"
            elif links := _RELATIVE_LINKS.fullmatch(line):
                directory = next(filter(Path.is_dir, (parent / links[1], Path(links[1]))), None)
                if directory is None:
                    raise SpecError(f"requirements: --find-links names {parent / links[1]}, which is not a directory")
                for file in sorted(directory.iterdir()):
                    if file.name.endswith((".whl", ".tar.gz", ".zip")):
                        self._packages[file.name] = SideFile(file.name, file.read_bytes())
                yield "--find-links ."
            elif local := _LOCAL.fullmatch(line):
                # For a member of a workspace, uv exports paths that are relative to the workspace.
                candidates = [base / unquote(local["path"]) for base in (Path.cwd(), parent, *parent.parents)]
                path = next(filter(Path.exists, candidates), candidates[0])
                if path.is_dir() or line.startswith("-e"):
                    self.directories.append(path.resolve())
                elif not path.name.startswith("jobrunner-"):
                    yield self._attach(path) + local["rest"]
            elif is_jobrunner(line.partition("@")[0]):
                # Workers already have it.
                if "[" in line:
                    raise SpecError(f"requirements: replace {line!r} with the libraries of those extras; {NOT_ON_PYPI}")
            elif _UNPINNED_URL.search(line):
                raise SpecError(
                    f"requirements: {shown_url(line)} can change, but workers would keep their first installation; "
                    "name the full hash of a commit, or use a lock file"
                )
            elif line:
                self._note_pin(line.partition("--hash")[0])
                yield line

    def _attach(self, file: Path) -> str:
        """Ship a wheel or source archive, and return its path on workers."""
        if not file.is_file():
            raise SpecError(f"the requirements name {file}, but there is no such file")
        self._packages[file.name] = SideFile(file.name, file.read_bytes())
        if wheel := re.fullmatch(r"([^-]+)-([^-]+)-.*\.whl", file.name):
            self._note_pin(f"{wheel[1]}=={wheel[2]}")
        return f"./{file.name}"

    def _note_pin(self, line: str) -> None:
        # Leave options and group markers to uv.
        with contextlib.suppress(InvalidRequirement, KeyError):
            requirement = Requirement(line)
            if not requirement.marker or requirement.marker.evaluate():
                for specifier in requirement.specifier:
                    if specifier.operator in ("==", "===") and "*" not in specifier.version:
                        self.pins[normalized(requirement.name)] = specifier.version

    def _check_pins(self, job: JobGraph) -> None:
        extras = [required_extra(unwrapped(source.format)) for source in job.sources]
        extras += [required_extra(format) for format in job.outputs.values()]
        needed = [line for extra in extras if extra for line in REQUIREMENTS[extra.name]]
        for supported in jobrunner_requirements(needed, replaced=self.pins):
            version = self.pins.get(supported.name)
            if version and not supported.specifier.contains(version, prereleases=True):
                required = f"{supported.name}{supported.specifier}"
                raise SpecError(
                    f"the requirements pin {supported.name} {version}, but jobrunner needs {required} for this job and "
                    f"its other pins: change it, for example with `uv add '{required}'`"
                )


def _read_text(file: Path) -> str:
    try:
        return file.read_text("utf-8")
    except (OSError, UnicodeDecodeError) as error:
        raise SpecError(f"requirements: {file} cannot be read: {getattr(error, 'strerror', None) or error}") from error
