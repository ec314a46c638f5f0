"""The paths of the nested fields that a dataset uses, which the planner passes to its sources.

A path consists of field names and `PathStep`s, and the value at its end is used whole. For example, the path
`("commits", PathStep.ITEMS, "author")` stands for the author of each commit, and `()` for the whole record.
"""

from collections.abc import Set
from enum import IntEnum


class PathStep(IntEnum):
    ITEMS = 0  # Leads to each item of a list.
    NAMES = 1  # Ends a path. The names of all fields of the struct are used, but not their values.
    PRESENCE = 2  # Ends a path. The value must exist, but nothing inside it is used.


UsedPath = tuple[str | PathStep, ...]

WHOLE: Set[UsedPath] = frozenset({()})


def paths_inside(paths: Set[UsedPath], step: str | PathStep) -> Set[UsedPath]:
    """Return the used paths of the value to which `step` leads."""
    return {path[1:] for path in paths if not path or path[0] == step}


def first_names(paths: Set[UsedPath]) -> set[str]:
    """Return the field names with which the paths start."""
    return {step for path in paths for step in path[:1] if isinstance(step, str)}
