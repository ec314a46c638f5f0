"""The check that the files of a source mean the same columns. They are united by name, which must not lose a file."""

import re
from collections.abc import Collection, Iterable, Sequence

from jobrunner.data.storage.urls import shown_url
from jobrunner.support.errors import SpecError

_SEPARATORS = re.compile(r"[\s_-]")


def normalized_name(name: str) -> str:
    return _SEPARATORS.sub("", name).casefold()


def check_same_columns(
    files: Iterable[tuple[str, Sequence[str]]],
    *,
    selected: Collection[str] = (),
    declared: Collection[str] = (),
    may_be_unrelated: bool = False,
) -> None:
    """Raise SpecError if a file spells a column differently, or shares none. `files` has each URL and its columns.

    Only the `selected` columns matter, if there are any. Spellings that are all selected or `declared` are accepted.
    """
    first_urls: dict[tuple[str, ...], str] = {}
    for url, names in files:
        if names:
            first_urls.setdefault(tuple(names), shown_url(url))
    if len(first_urls) < 2:
        return

    named = {*selected, *declared}
    _check_spellings(first_urls, wanted=set(map(normalized_name, selected)), named=named)
    if not may_be_unrelated:
        _check_related(first_urls, named)


def _check_spellings(first_urls: dict[tuple[str, ...], str], *, wanted: set[str], named: set[str]) -> None:
    spellings: dict[str, tuple[str, str]] = {}  # The first name and its file, by normalized name.
    for names, url in first_urls.items():
        own_names = set(names)
        for name in names:
            key = normalized_name(name)
            other, other_url = spellings.setdefault(key, (name, url))
            if other not in own_names and (key in wanted or not wanted) and not named >= {name, other}:
                raise SpecError(
                    f"input: the column {other!r} of {other_url} is spelt {name!r} in {url}, so it would be None "
                    "there; correct the name, or list both spellings in columns= and coalesce() them"
                )


def _check_related(first_urls: dict[tuple[str, ...], str], named: set[str]) -> None:
    (first_names, first_url), *_ = first_urls.items()
    related = set(first_names)
    # Columns that the options name together are meant to be one table.
    unrelated = [*first_urls, tuple(named)]
    while sharing := [names for names in unrelated if not related.isdisjoint(names)]:
        related.update(*sharing)
        unrelated = [names for names in unrelated if names not in sharing]

    if odd := [names for names in unrelated if names in first_urls]:
        raise SpecError(
            f"input: {first_urls[odd[0]]} has the columns {list(odd[0])!r:.200}, and so shares none with {first_url}, "
            f"which has {list(first_names)!r:.200}; read the files separately, or list their columns in columns="
        )
