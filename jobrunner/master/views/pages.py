"""Pagination. `bytes_max` limits a page so that it fits in a frame, and `more` indicates that another page follows."""

from collections.abc import Iterable
from typing import TypeVar

from jobrunner.support.encoding import big_integers

_Row = TypeVar("_Row")


def page_of(rows: Iterable[_Row], bytes_max: int, limit: int = 0) -> tuple[list[_Row], bool]:
    """Return the rows that fit in `bytes_max` (at least one), and whether more remain.

    `limit` caps the number of rows; 0 means no limit.
    """
    page: list[_Row] = []
    size = 0
    for row in rows:
        size += len(big_integers.encode(row))
        if page and (size > bytes_max or len(page) == limit):
            return page, True
        page.append(row)
    return page, False
