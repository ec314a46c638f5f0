"""Format numbers, and the refusal of data that a newer release has stored.

A struct that is rewritten or compared forbids unknown fields, because decoding would otherwise drop them. Its field
`format_version` is omitted while it is 1. A later format writes that field first, so that its number is what an earlier
release stumbles over, and can name. See "Change a stored format" in docs/extending.md.
"""

import re
from typing import Literal

import msgspec

import jobrunner
from jobrunner.support.errors import LogTooNew

FirstFormat = Literal[1]

# msgspec tells the kinds of mismatch apart only by their text.
_HIGHER_NUMBER = re.compile(r"Invalid enum value (?P<number>\d+) - at `.*\.format_version`")
_UNKNOWN_FIELD = re.compile(r"Object contains unknown field|Expected `array` of at most length")


def newer_format(what: str, *, found: int, supported: int) -> LogTooNew:
    """Return the error for data with a higher format number. `what` names the data."""
    return LogTooNew(
        f"{what} has format {found}, but jobrunner {jobrunner.__version__} reads only up to format {supported}; "
        "upgrade jobrunner"
    )


def refuse_newer_format(error: Exception, what: str) -> None:
    """Raise LogTooNew if a decoder has failed on a higher format number or on a field that it does not know."""
    if not isinstance(error, msgspec.ValidationError):
        return
    if match := _HIGHER_NUMBER.match(str(error)):
        raise newer_format(what, found=int(match["number"]), supported=1) from None
    if _UNKNOWN_FIELD.match(str(error)):
        raise LogTooNew(
            f"{what} was written by a release newer than jobrunner {jobrunner.__version__} ({error}); upgrade jobrunner"
        ) from None


def other_release(what: str, error: msgspec.ValidationError) -> LogTooNew:
    """Return the error for data that has the right checksum, and so is not damaged, but has other fields."""
    try:
        refuse_newer_format(error, what)
    except LogTooNew as refusal:
        return refusal
    return LogTooNew(
        f"{what} is intact, but has a format that jobrunner {jobrunner.__version__} cannot read ({error}); "
        "use the release that wrote it"
    )
