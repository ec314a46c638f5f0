"""The syntax of Hadoop Streaming's command line. It is parsed before a cluster starts, so it imports little."""

import os
import re
from collections.abc import Iterator, Sequence

import msgspec

from jobrunner.support.error_text import nearest
from jobrunner.support.errors import SpecError

_SINGLE_VALUED = (
    "output", "mapper", "reducer", "combiner", "partitioner", "numReduceTasks", "inputformat", "outputformat", "io",
    "fs", "dfs", "inputreader",
)  # fmt: skip
_REPEATABLE = ("D", "jobconf", "conf", "additionalconfspec", "cmdenv", "files", "archives")

# These take any number of values.
_MULTI_VALUED = ("input", "file", "cacheFile", "cacheArchive")

IGNORED = ("libjars", "jt", "mapdebug", "reducedebug", "tokenCacheFile")
IGNORED_FLAGS = ("lazyOutput", "background", "verbose", "debug")
_OPTIONS = (*_SINGLE_VALUED, *_REPEATABLE, *_MULTI_VALUED, *IGNORED, *IGNORED_FLAGS)
_BRACES = re.compile(r"\{([^{}]*)\}")


class CommandLine(msgspec.Struct, frozen=True):
    """The values of each option, by its name without the dash."""

    values: dict[str, list[str]]

    @classmethod
    def parse(cls, words: Sequence[str]) -> "CommandLine":
        """Parse the arguments of `mapred streaming`, in any order. Raises SpecError."""
        values: dict[str, list[str]] = {}
        unparsed = list(reversed(words))
        while unparsed:
            word = unparsed.pop()
            if word.startswith("-D") and word != "-D":
                unparsed.append(word[2:])
                word = "-D"

            name = word.lstrip("-")
            if name == word or name not in _OPTIONS:
                hint = "; quote a command that has arguments"
                if name != word:
                    hint = nearest(name, _OPTIONS)
                raise SpecError(f"{word!r} is not an option of Hadoop Streaming or of jobrunner{hint}")

            if name == "jobconf":
                name = "D"
            option_values = values.setdefault(name, [])
            if name in IGNORED_FLAGS:
                continue

            if not unparsed or _is_option(unparsed[-1]):
                raise SpecError(f"{word} needs a value")
            option_values.append(unparsed.pop())
            if name in _SINGLE_VALUED and len(set(option_values)) > 1:
                raise SpecError(f"{word} takes one value, but got both {option_values[0]!r} and {option_values[-1]!r}")
            while name in _MULTI_VALUED and unparsed and not unparsed[-1].startswith("-"):
                option_values.append(unparsed.pop())

        if "input" not in values:
            raise SpecError("-input is required: give at least one file, glob, directory or URL")
        return cls(values)

    def value(self, name: str) -> str | None:
        return next(iter(self.all(name)), None)

    def all(self, *names: str) -> list[str]:
        return [value for name in names for value in self.values.get(name, ())]

    def assignments(self, name: str) -> list[tuple[str, str]]:
        """Return the values of an option that takes NAME=VALUE. Raises SpecError."""
        pairs = []
        for text in self.all(name):
            key, equals, value = text.partition("=")
            if not key or not equals:
                raise SpecError(f"-{name} must have the form NAME=VALUE, not {text!r}")
            pairs.append((key, value))
        return pairs

    @property
    def inputs(self) -> list[str]:
        return [plain_path(url) for value in self.all("input") for url in _expand(value)]

    @property
    def output(self) -> str | None:
        url = self.value("output")
        if url is None:
            return None
        return plain_path(url)


def _is_option(word: str) -> bool:
    return word.startswith("-") and word.lstrip("-") in _OPTIONS


def plain_path(url: str) -> str:
    """Convert the forms of URLs that only Hadoop uses."""
    url = re.sub("^file:/(?!/)", "/", url)
    return re.sub("^s3[an]://", "s3://", url)


def _expand(paths: str) -> Iterator[str]:
    """Split a list of paths at commas, and expand {a,b} in each, as Hadoop's globs do."""
    if os.path.exists(paths):
        yield paths
        return
    for path in filter(None, re.split(r",(?![^{]*\})", paths)):
        match = _BRACES.search(path)
        if match and not os.path.exists(path):
            for choice in match[1].split(","):
                yield from _expand(path[: match.start()] + choice + path[match.end() :])
        else:
            yield path
