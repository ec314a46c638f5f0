"""The logical plan of a dataset: a graph of immutable nodes, which are compared by identity."""

import os
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING

import msgspec

from jobrunner.client.job import Input
from jobrunner.dataset.expressions.tree import Expression
from jobrunner.dataset.keys import Key
from jobrunner.dataset.operators import Operator
from jobrunner.dataset.records.columns import Compute, Drop, Rename, Where
from jobrunner.dataset.records.grouping import ByOrder, Keyed
from jobrunner.dataset.records.joins import JoinSpec
from jobrunner.engine.functions.reducers import Reducer
from jobrunner.engine.graph.stages import IncrementalOptions

if TYPE_CHECKING:
    import pyarrow as pa

HIDDEN = "__jobrunner_"  # The prefix of the columns that the planner adds.
TOP_RECORDS_MAX = 10_000  # Up to this limit after sort(), each task keeps only its own first records.
_NOT_USER_CODE = ("jobrunner.", "contextlib")  # Some of our functions are decorated with context managers.


class CallSite(msgspec.Struct, frozen=True):
    """The method call that created a node. It is only for display, and never ships with the job."""

    method: str
    arguments: str
    place: str  # Such as "report.py:12".
    function: str = ""  # The name of the user's function, unless it is a lambda.

    def __str__(self) -> str:
        return f"{self.method}({self.arguments}) at {self.place}"


def called(method: str, arguments: str = "", function: str = "") -> CallSite:
    """Describe the call that the user's code is making now."""
    frame = sys._getframe(1)
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).startswith(_NOT_USER_CODE):
        frame = frame.f_back
    place = f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
    if function == "lambda":
        function = ""
    return CallSite(method=method, arguments=arguments, place=place, function=function)


class _Declared(msgspec.Struct, frozen=True, eq=False, kw_only=True):
    schema: "pa.Schema | None" = None  # The one that the user has declared for the result of a function.


class Node(_Declared, frozen=True, eq=False):
    call: CallSite
    inputs: tuple["Node", ...]

    @property
    def functions(self) -> tuple[object, ...]:
        """The user's functions that the node calls."""
        return ()

    @property
    def expressions(self) -> tuple[Expression, ...]:
        return ()


class Read(Node, frozen=True, eq=False):
    source: Input
    # Set if the job writes a table, and reads only these new files. Other jobs read all files of an incremental source.
    incremental: IncrementalOptions | None = None
    hints: tuple[Expression, ...] = ()  # Conditions that later filters check, so rows that fail one need not be read.


class Narrow(Node, frozen=True, eq=False):
    """An operator that is fused into the stage that produces its input."""

    operator: Operator

    @property
    def functions(self) -> tuple[object, ...]:
        return self.operator.functions

    @property
    def expressions(self) -> tuple[Expression, ...]:
        return self.operator.expressions


class Concat(Node, frozen=True, eq=False):
    """The records of all inputs, one input after the other."""


class Shuffle(Node, frozen=True, eq=False):
    """`before` ends the stages of the input, and `after` starts a reduce stage."""

    before: Keyed
    after: Operator
    combine: object = None
    sort_values: bool = False
    is_sorted: bool = False  # The keys must be in order across all tasks.
    sees_order: bool = True  # Its result depends on the order of its input.

    @property
    def functions(self) -> tuple[object, ...]:
        return *self.before.functions, *self.after.functions

    @property
    def expressions(self) -> tuple[Expression, ...]:
        return self.before.key.expressions


class Aggregated(Shuffle, frozen=True, eq=False, kw_only=True):
    reducers: Mapping[str, Reducer]

    @property
    def key(self) -> Key:
        return self.before.key

    @property
    def is_total(self) -> bool:
        """True if all records are one group."""
        return not self.key.names

    @property
    def expressions(self) -> tuple[Expression, ...]:
        fields = [reducer.field for reducer in self.reducers.values()]
        return *self.key.expressions, *(field for field in fields if isinstance(field, Expression))


class Limit(Node, frozen=True, eq=False):
    """The first `count` records, in the order of `before` if it is given."""

    count: int
    before: ByOrder | None = None

    @property
    def functions(self) -> tuple[object, ...]:
        if self.before is None:
            return ()
        return self.before.functions


class Sampled(Node, frozen=True, eq=False):
    fraction: float
    seed: int


class Joined(Node, frozen=True, eq=False):
    """The inputs are the left side and the right side."""

    spec: JoinSpec
    broadcast: bool | None

    @property
    def functions(self) -> tuple[object, ...]:
        return *self.spec.left.functions, *self.spec.right.functions

    @property
    def expressions(self) -> tuple[Expression, ...]:
        return *self.spec.left.expressions, *self.spec.right.expressions


def is_plain(node: Node) -> bool:
    """Return whether a node only filters or projects columns, without a user's function."""
    is_on_columns = isinstance(node, Narrow) and isinstance(node.operator, Compute | Drop | Rename | Where)
    return is_on_columns and not node.functions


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


def summary(node: Node) -> str:
    """Return the calls that make up a dataset, on one line."""
    return ", ".join(f"{one.call.method}({one.call.arguments})" for one in topological(node))
