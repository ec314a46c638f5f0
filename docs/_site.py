"""MkDocs hooks: complete the API and CLI references, and publish the repository files that pages link to.

Pages use relative links that work on GitHub. On the site, a link that leaves docs/ points to a generated page instead.
"""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import griffe
import typer
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

import jobrunner
import jobrunner.connectors
import jobrunner.testing
from jobrunner.cli.app import make_app

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
OUTSIDE_PAGES = {
    ROOT / "README.md": "index.md",
    ROOT / "CHANGELOG.md": "changelog.md",
    ROOT / "CONTRIBUTING.md": "contributing.md",
    ROOT / "tests/README.md": "tests.md",
    ROOT / "benchmarks/README.md": "benchmarks.md",
}
# Source files would outrank the guides in a search.
NOT_SEARCHED = "---\nsearch: {exclude: true}\n---\n"
CODE_OR_LINK = re.compile(
    r"^```.*?^```|`[^`\n]*`|\]\((?P<target>[^)#:\s]+)(?P<anchor>#[^)]*)?\)", re.DOTALL | re.MULTILINE
)

CODE_IN_TABLE = re.compile(r"(?<=<td><code>)[^<]*")
BEFORE_METHOD_OR_ARGUMENT = re.compile(r"(?<=\))(?=\.\w)|(?<=\w\()(?!\))")


class FormatFields(griffe.Extension):
    """Shows the arguments of formats as attributes, because Griffe does not know the constructors of msgspec."""

    def on_class_instance(self, *, cls: griffe.Class, **kwargs: Any) -> None:
        if cls.docstring and cls.path.startswith(("jobrunner.connectors.", "jobrunner.data.formats.")):
            cls.docstring.value = cls.docstring.value.replace("\nArgs:", "\nAttributes:")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the generated pages, rewrite links, and add unlisted pages to the navigation."""
    pages: dict[str, str] = {}
    own = list(files.documentation_pages())
    pending = [*OUTSIDE_PAGES, *(DOCS / file.src_uri for file in own)]
    while pending:
        source = pending.pop()
        if site_path(source) not in pages:
            pages[site_path(source)] = render(source, pending)
    pages["reference/api.md"] += "\n" + api_reference()
    pages["reference/cli.md"] += "\n" + "\n".join(cli_reference(typer.main.get_command(make_app())))
    for file in own:
        file.content_string = pages.pop(file.src_uri)
    for path, content in pages.items():
        header = NOT_SEARCHED if path.startswith("source/") else ""
        files.append(File.generated(config, path, content=header + content))
    listed = set(re.findall(r"'([^']+\.md)'", repr(config.nav)))
    if unlisted := [file.src_uri for file in own if file.src_uri not in listed]:
        config.nav.append({"More": unlisted})
    return files


def on_post_page(html: str, **kwargs: object) -> str:
    """Let long calls in tables wrap between their parts, so that no column is pushed out of the window."""
    return CODE_IN_TABLE.sub(lambda code: BEFORE_METHOD_OR_ARGUMENT.sub("<wbr>", code[0]), html)


def site_path(source: Path) -> str:
    """Return the location of a repository file on the site."""
    if source.is_relative_to(DOCS):
        return source.relative_to(DOCS).as_posix()
    name = source.relative_to(ROOT).as_posix().replace(".", "-")  # MkDocs omits hidden files.
    return OUTSIDE_PAGES.get(source, f"source/{name}.md")


def render(source: Path, pending: list[Path]) -> str:
    """Return the Markdown for a file or directory. Append the link targets outside docs/ to `pending`."""
    title = f"# `{source.relative_to(ROOT)}`\n\n"
    if source.is_dir():
        return title + "".join(f"- `{path.name}`\n" for path in sorted(source.glob("[!._]*")))
    if source.suffix != ".md":
        return f"{title}``````{source.suffix[1:]}\n{source.read_text()}\n``````\n"

    def relink(match: re.Match[str]) -> str:
        if not match["target"]:
            return match[0]
        target = (source.parent / match["target"]).resolve()
        if not target.exists():
            return match[0]  # MkDocs reports the broken link.
        if not target.is_relative_to(DOCS):
            pending.append(target)
        return f"]({os.path.relpath(site_path(target), Path(site_path(source)).parent)}{match['anchor'] or ''})"

    return CODE_OR_LINK.sub(relink, source.read_text())


def api_reference() -> str:
    """Return one mkdocstrings directive per public name."""
    lines = []
    for module in (jobrunner, jobrunner.connectors, jobrunner.testing):
        lines += [f"## {module.__name__}", *(f"::: {module.__name__}.{name}" for name in module.__all__)]
    parts = (
        "WhenClause",
        "CaseExpression",
        "WindowFunction",
        "TextMethods",
        "TimeMethods",
        "StructMethods",
        "ListMethods",
        "MapMethods",
    )
    lines += ["## Parts of expressions", *(f"::: jobrunner.dataset.expressions.tree.{name}" for name in parts)]
    return "\n\n".join(lines)


def cli_reference(command: Any, parent: Any = None, name: str = "jobrunner") -> Iterator[str]:
    """Yield the `--help` output of a command and its subcommands."""
    context = command.context_class(command, parent, name, terminal_width=78, **command.context_settings)
    depth = len(context.command_path.split())
    yield f"{'#' * max(depth, 2)} {context.command_path}\n"
    yield f"```text\n{command.get_help(context)}\n```\n"
    for child_name, child in getattr(command, "commands", {}).items():
        if not child.hidden:
            yield from cli_reference(child, context, child_name)
