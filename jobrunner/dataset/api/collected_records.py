"""Decodes the records of `collect`, which `operators.output.ToPickles` has written as lines of Base64.

The pickles refer to the user's classes by numbers, which a header in each part of the output defines.
"""

import base64
import json
import sys
from collections.abc import Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple

from jobrunner.client.submission.planning_lock import planning_lock
from jobrunner.engine.functions.pickling import (
    class_names,
    load_rows,
    missing_classes_message,
    order_classes,
    register_classes,
)
from jobrunner.engine.functions.reducers import BadValue
from jobrunner.engine.program.sources import MAIN_ALIAS
from jobrunner.support.errors import SpecError

if TYPE_CHECKING:
    from jobrunner.client.remote.handle import JobResult


class _Header(NamedTuple):
    job: str
    names: list[str]  # The `class_names` of that job. Release 0.1.0 did not write them.
    order: list[int]  # With `memo_size`, the arguments of `order_classes` in that job.
    memo_size: int


@planning_lock()
def load_records(lines: list[str], classes: Sequence[type], result: "JobResult") -> list[Any]:
    """Return the records in the `lines` of a result. `classes` are this run's. Raises SpecError if one is missing."""
    if not lines:
        return []
    headers = [_header_of(line) for line in lines if line.startswith("[")]
    # The header of the committing job also applies to the parts that it has reused from earlier runs.
    header = max(headers, key=lambda header: (header.job == result.report.committed_by, header.job))

    register_classes(classes)
    order = header.order
    missing_names = []
    # An earlier run has numbered the classes in the order in which it reached them, which depends on its globals.
    if header.job != result.id and header.names:
        indexes = {name: index for index, name in enumerate(class_names())}
        short_names = class_names(attrgetter("__qualname__"))  # As releases before 0.3.0 have stored them.
        indexes |= {name: index for index, name in enumerate(short_names)}
        order = [indexes.get(header.names[index], -1) if index >= 0 else -1 for index in order]
        missing_names = [name for name in header.names if name not in indexes]
    order_classes(tuple(order), header.memo_size)

    # Workers import `__main__` under this alias.
    sys.modules.setdefault(MAIN_ALIAS, sys.modules["__main__"])
    try:
        return load_rows(b"".join(base64.b64decode(line.rpartition(" ")[2]) for line in lines))
    except BadValue:
        if missing_names:
            raise SpecError(missing_classes_message(missing_names)) from None
        raise


def _header_of(line: str) -> _Header:
    writer, order, memo_size = json.loads(line.rpartition(" ")[0])
    job, *names = writer.split("\t")
    return _Header(job, names, order, memo_size)
