"""The standard date classes, for code that compares classes by identity."""

import datetime
from typing import TypeVar

_Date = TypeVar("_Date", bound=datetime.date)


def _standard_base(cls: type[_Date]) -> type[_Date]:
    return next(base for base in cls.__mro__ if base.__module__ == "datetime")


class Standard:
    """The classes `date` and `datetime`, even while a user's test has frozen the time.

    freezegun replaces these names with subclasses in every module, but it leaves the attributes of classes alone.
    """

    date = _standard_base(datetime.date)
    datetime = _standard_base(datetime.datetime)
