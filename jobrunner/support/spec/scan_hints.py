"""Hints that a dataset's operators pass to the source's reader before they request the first batch."""

from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from jobrunner.data.formats.tabular.value_ranges import KeyRange


class ScanHints(msgspec.Struct):
    """Optional optimizations for a scan. A reader may ignore them.

    key_ranges: A join discards the rows outside any of these ranges, so they need not be read.
    encoded:    The text columns that the reader may return dictionary-encoded.
    """

    key_ranges: "tuple[KeyRange, ...]" = ()
    encoded: tuple[str, ...] = ()
