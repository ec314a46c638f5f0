"""The standard date classes, for code that compares classes by identity."""

import datetime
from typing import TypeVar

_Temporal = TypeVar("_Temporal", bound="datetime.date | datetime.time")


def standard_base(cls: type[_Temporal]) -> type[_Temporal]:
    """Return the class of the module `datetime` that `cls` is or extends."""
    return next(base for base in cls.__mro__ if base.__module__ == "datetime")


class Standard:
    """The classes `date` and `datetime`, even while a user's test has frozen the time.

    freezegun replaces these names with subclasses in every module, but it leaves the attributes of classes alone.
    """

    date = standard_base(datetime.date)
    datetime = standard_base(datetime.datetime)
