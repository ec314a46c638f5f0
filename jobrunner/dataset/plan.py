"""The logical plan of a dataset: a graph of immutable nodes, which are compared by identity."""

import os
import sys

import msgspec

from jobrunner.api.job import Input
from jobrunner.dataset.operators import Operator
from jobrunner.dataset.records.joins import JoinSpec


class Call(msgspec.Struct, frozen=True):
    """The method call that created a node. It is only for display, and never ships with the job."""

    method: str
    arguments: str
    place: str  # Such as "report.py:12".
    function: str = ""  # The name of the user's function, unless it is a lambda.

    def __str__(self) -> str:
        return f"{self.method}({self.arguments}) at {self.place}"


def called(method: str, arguments: str = "", function: str = "") -> Call:
    """Describe the call that the user's code is making now."""
    frame = sys._getframe(1)
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).startswith("jobrunner."):
        frame = frame.f_back
    place = f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
    if function == "lambda":
        function = ""
    return Call(method=method, arguments=arguments, place=place, function=function)


class Node(msgspec.Struct, frozen=True, eq=False):
    call: Call
    inputs: tuple["Node", ...]


class Read(Node, frozen=True, eq=False):
    source: Input


class Narrow(Node, frozen=True, eq=False):
    """An operator that is fused into the stage that produces its input."""

    operator: Operator


class Concat(Node, frozen=True, eq=False):
    """The records of all inputs, one input after the other."""


class Shuffle(Node, frozen=True, eq=False):
    """`before` ends the stages of the input, and `after` starts a reduce stage."""

    before: Operator
    after: Operator
    combine: object = None
    sort_values: bool = False
    is_sorted: bool = False  # The keys must be in order across all tasks.
    sees_order: bool = True  # Its result depends on the order of its input.


class Limit(Node, frozen=True, eq=False):
    """The first `count` records. `before` selects each task's candidates, if they are not simply its first records."""

    count: int
    before: Operator | None = None


class Joined(Node, frozen=True, eq=False):
    """The inputs are the left side, the right side, and for a broadcast join with a suffix the left side's summary."""

    spec: JoinSpec
    broadcast: bool | None


def topological(root: Node) -> list[Node]:
    """Return each node that `root` depends on once, after its inputs."""
    order: dict[Node, None] = {}
    waiting = [root]
    while waiting:
        missing = [node for node in waiting[-1].inputs if node not in order]
        if missing:
            waiting.append(missing[0])
        else:
            order[waiting.pop()] = None
    return list(order)
