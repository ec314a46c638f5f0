"""Static checks of the README and docs: links resolve, and commands have the options and files shown.

The commands and Python code in the pages are executed by tests/integration/e2e/test_first_docs.py, test_docs.py and
test_recipes.py, tests/integration/stores and tests/integration/ray.
"""

import os
import pkgutil
import re
import shlex
import tomllib
from itertools import groupby
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

import jobrunner
from jobrunner.cli.app import make_app
from tests.support.docs.documentation import NOT_RUN, PAGES, RECIPES, ROOT, blocks, commands, is_run

ALL_PAGES = [*PAGES, ROOT / "CHANGELOG.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "tests").glob("**/README.md"))]
ALL_PAGES.append(ROOT / "benchmarks/README.md")


@pytest.mark.parametrize("page", ALL_PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_resolve(page: Path) -> None:
    text = page.read_text()
    for path, heading in re.findall(r"\]\(([^)#]*)#?([^)]*)\)", text):
        target = path or page.name
        assert "://" in target or (page.parent / target).exists(), target
        if heading and "://" not in target:
            headings = re.findall(r"^#+ (.*)", (page.parent / target).read_text(), re.MULTILINE)
            assert heading in [re.sub(r"[^a-z0-9_ -]", "", one.lower()).replace(" ", "-") for one in headings], heading


def test_pages_named_in_the_source_exist() -> None:
    """Comments, messages and tests name pages, and not all of those tests are quick."""
    files = [*ROOT.glob("*.md"), ROOT / "pyproject.toml"]
    for directory in ("jobrunner", "tests", "conf", "examples", "benchmarks", ".ci", ".github"):
        files += [file for file in (ROOT / directory).rglob("*") if file.is_file() and file.suffix != ".pyc"]
    missing = []
    for file in files:
        for page in re.findall(rb"docs/[\w/-]+\.md", file.read_bytes()):
            if not (ROOT / page.decode()).exists():
                missing.append((file, page))
    assert missing == []


def test_reference_index_lists_every_page() -> None:
    index = ROOT / "docs/reference/index.md"
    listed = re.findall(r"\]\(([\w-]+\.md)\)", index.read_text())
    assert sorted([*listed, index.name]) == sorted(page.name for page in index.parent.glob("*.md"))


def test_api_page_links_every_public_name_to_its_source() -> None:
    links = dict(re.findall(r"\[`(\w+)`\]\(\.\./\.\./(\S+)\.py\)", (ROOT / "docs/reference/api.md").read_text()))
    modules = {name: path.replace("/", ".") for name, path in links.items() if "/testing/" not in path}
    assert modules == jobrunner._MODULE_BY_NAME


@pytest.mark.parametrize("page", [page for page in RECIPES if page.name != "index.md"], ids=lambda page: page.name)
def test_recipe_is_listed_and_tested(page: Path) -> None:
    assert f"]({page.name})" in page.with_name("index.md").read_text()
    assert f'"{page.name}"' in (ROOT / "tests/integration/e2e/test_recipes.py").read_text()


@pytest.mark.parametrize("page", ["CONTRIBUTING.md", "docs/architecture.md", "docs/extending.md", "docs/tested.md"])
def test_paths_and_names_in_developer_pages_exist(page: str) -> None:
    text = (ROOT / page).read_text()
    paths = re.findall(r"(?<![\w./])(?:jobrunner|tests|docs|conf|examples|\.ci|\.github)/[\w./-]*[\w/]", text)
    assert paths
    assert [path for path in paths if not (ROOT / path).exists()] == []
    for path in re.findall(r"`(\w+/[\w/]+\.py)`", text):
        assert (ROOT / path).exists() or (ROOT / "jobrunner" / path).exists(), path
    not_code = {"pyproject.toml", "uv.lock", "output.external_lock", "settings.output.probe_ms", "state.level"}
    not_code |= {"output.commit", "__init__.py"}
    not_code |= {"plan.attempt", "plan.input", "plan.output_settings", "plan.storage", "stage.shuffle"}
    for name in set(re.findall(r"`([a-z_]+(?:\.\w+)+)`", text)) - not_code:
        pkgutil.resolve_name(f"jobrunner.{name}")


@pytest.mark.parametrize(("directory", "pattern"), [("examples", "*.*py*"), ("findings", "*.sh")])
def test_index_lists_every_file(directory: str, pattern: str) -> None:
    index = (ROOT / directory / "README.md").read_text()
    assert [file.name for file in (ROOT / directory).glob(pattern) if f"]({file.name})" not in index] == []


def test_findings_are_those_that_the_code_cites() -> None:
    files = [*(ROOT / "jobrunner").rglob("*.py"), ROOT / "benchmarks/README.md"]
    cited = {name for file in files for name in re.findall(r"findings/(\w+\.sh)", file.read_text())}
    assert cited == {script.name for script in (ROOT / "findings").glob("*.sh")}


def test_architecture_names_the_packages_of_the_tree() -> None:
    layers = (ROOT / "docs/architecture.md").read_text().partition("## Layers")[2].partition("\n## ")[0]
    named = {}
    for packages, parts in re.findall(r"^\| (`.*?`) \|.*\|(.*)\|$", layers, re.MULTILINE):
        for name in re.findall(r"`(\w+)`", packages):
            named[name] = set(re.findall(r"`(\w+)`", parts))

    def packages_in(directory: Path) -> set[str]:
        return {file.parent.name for file in directory.glob("*/__init__.py")}

    package = ROOT / "jobrunner"
    assert named == {name: packages_in(package / name) for name in packages_in(package)}


def shell_lines() -> list[tuple[Path, str]]:
    return [
        (page, line)
        for page in ALL_PAGES
        for language, text in blocks(page)
        if language == "sh"
        for line in commands(text)
    ]


def own_commands() -> list[Any]:
    """Return every jobrunner command in shell blocks and in inline code, such as `jobrunner wait JOB`."""
    lines = shell_lines()
    for page in ALL_PAGES:
        text = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
        lines += [(page, line) for line in re.findall(r"`(jobrunner [^`]+)`", text)]
    found = {}
    for page, line in lines:
        lexer = shlex.shlex(line.replace("$(", "; "), posix=True, punctuation_chars=";&|)")
        lexer.whitespace_split = True
        for _, some in groupby(lexer, lambda word: set(word) <= set(";&|)")):
            words = list(some)
            at = next((at for at, word in enumerate(words) if os.path.basename(word) == "jobrunner"), None)
            # Here "jobrunner" is a user or directory name.
            if at is not None and words[0] not in ("sudo", "tar") and words[:2] != ["kubectl", "create"]:
                own = words[at + 1 : words.index("--") if "--" in words else None]  # Ignore arguments after --.
                found[f"{page.name}: {' '.join(own)}"] = own
    return [pytest.param(own, id=name) for name, own in found.items()]


@pytest.mark.parametrize("words", own_commands())
def test_documented_options_exist(words: list[str]) -> None:
    """Otherwise a renamed option could stay in the documentation for years."""
    # Building all commands is slow.
    app = make_app(*words[:1])
    # Only unknown options are checked before --help.
    result = CliRunner().invoke(app, [*words, "--help"])
    assert result.exit_code == 0, result.output


def test_unexecuted_commands_name_existing_files_and_extras() -> None:
    lines = [line for page, line in shell_lines() if page in PAGES and not is_run(line)]
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    for line in lines:
        for path in re.findall(r"\b(?:conf|examples|docs|tests)/[\w.@/-]+", line):
            assert (ROOT / path).exists(), line
        for names in re.findall(r"(?:jobrunner|'\.)\[([^]]+)\]", line):
            assert set(names.split(",")) <= set(extras), line
    assert all(any(line.startswith(begin) for line in lines) for begin in NOT_RUN), "NOT_RUN has an unused entry"
