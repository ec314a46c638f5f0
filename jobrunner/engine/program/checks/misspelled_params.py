"""Refuses a parameter that is set under another name than the job's code reads, which would then get its default.

Any other unread parameter only causes a warning after the run, because several jobs may share their parameters.
"""

import re
from collections.abc import Collection, Iterable
from types import FunctionType

from jobrunner.support.bytecode import lookups
from jobrunner.support.error_text import similar_name
from jobrunner.support.errors import SpecError


def refuse_misspelled_params(given: Collection[str], functions: Iterable[FunctionType]) -> None:
    """Raise SpecError if no call of `param` names a given parameter, and one names a similar one that is not set."""
    calls = (lookups(function.__code__, {"param", "params"}, function.__globals__) for function in functions)
    keys = [key if name == "param" else None for each in calls for name, key in each] if given else []
    read = {key for key in keys if isinstance(key, str)}
    # The code may compute a whole name, and so read any parameter.
    if not all(isinstance(key, str) for key in keys):
        return

    # The constant start of a computed name, as in f"rate_{region}".
    starts = {re.split(r"[^\w-]", key)[0] for key in read if not re.fullmatch(r"[\w-]*[^\W_]", key)}
    unset = sorted(read.difference(given, starts))
    for name in sorted(set(given) - read):
        if name.startswith(tuple(starts)):
            continue
        # What the code would read if the name's end were right.
        completed = [
            start + name.rpartition(start[-1])[2]
            for start in sorted(starts)
            if similar_name(name.rpartition(start[-1])[0], [start[:-1]])
        ]
        if similar := similar_name(name, [*unset, *(other for other in completed if other not in given)]):
            raise SpecError(
                f"param {name!r} is set, but the job reads only {similar!r}; correct the name, or remove it",
                key=f"params.{name}",
            )
