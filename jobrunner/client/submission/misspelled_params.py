"""Refuses a parameter that is set under another name than the job's code reads, which would then get its default.

Any other unread parameter only causes a warning after the run, because several jobs may share their parameters.
"""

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
    unset = sorted(read.difference(given))
    # The code may compute a name, or its end as in f"rate_{region}", and so read any parameter.
    if not all(isinstance(key, str) and key[-1:].isalnum() for key in keys):
        return

    for name in sorted(set(given) - read):
        if similar := similar_name(name, unset):
            raise SpecError(
                f"param {name!r} is set, but the job reads only {similar!r}; correct the name, or remove it",
                key=f"params.{name}",
            )
