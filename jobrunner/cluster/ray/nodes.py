"""Describes Ray's nodes and its pending resource requests as plain values, with Ray's resource names and units."""

from collections.abc import Mapping, Sequence

import msgspec

NODE_ID_LABEL = "ray.io/node-id"
# Ray does not say who has made a pending request. So each reservation excludes nodes with a label that no node has,
# and the excluded value names its cluster and the slots that the cluster already holds.
OWNER_LABEL = "jobrunner-owner"
_GROUP_INFIX = "_group_"
_GROUP_ID_CHARS = 36

Resources = Mapping[str, float]


def combined(first: Resources, second: Resources, *, sign: int = 1) -> Resources:
    """Return the first set of resources plus `sign` times the second."""
    return {name: first.get(name, 0) + sign * second.get(name, 0) for name in (*first, *second)}


class LabelConstraint(msgspec.Struct, frozen=True):
    """One entry of a label selector."""

    key: str
    values: frozenset[str]
    is_negated: bool = False

    @classmethod
    def parse(cls, key: str, text: str) -> "LabelConstraint":
        """Read Ray's syntax: "a", "!a", "in(a, b)" or "!in(a, b)"."""
        listed = text.removeprefix("!").removeprefix("in(").removesuffix(")")
        values = frozenset(value.strip() for value in listed.split(","))
        return cls(key, values, is_negated=text.startswith("!"))

    def matches(self, labels: Mapping[str, str]) -> bool:
        return (labels.get(self.key) in self.values) != self.is_negated


class RayBundle(msgspec.Struct, frozen=True):
    """The resources and labels that a node must have to run one Ray task or actor."""

    resources: Resources
    selector: frozenset[LabelConstraint] = frozenset()

    def count_in(self, available: Resources) -> int:
        """Return how many such bundles fit in these resources."""
        # Rounding keeps an error in the last digit of a float from costing a whole bundle.
        ratios = (round(available.get(name, 0) / amount, 6) for name, amount in self.resources.items())
        return int(min(ratios, default=1))


class RayNode(msgspec.Struct, frozen=True):
    """A live node."""

    total: Resources
    free: Resources = {}
    removal_in_s: float | None = None  # If Ray is draining it, the time until its removal, which may be infinite.
    labels: Mapping[str, str] = {}

    def capacity_for(self, bundle: RayBundle) -> int:
        """Return how many new bundles Ray would place on the node if it were empty."""
        if self.removal_in_s is not None or not all(entry.matches(self.labels) for entry in bundle.selector):
            return 0
        return bundle.count_in(self.total)

    def has_room_for(self, bundle: RayBundle) -> bool:
        return bool(self.capacity_for(bundle) and bundle.count_in(self.free))

    def outside_groups(self) -> Resources:
        """Return the resources that no placement group has reserved."""
        remaining = dict(self.total)
        for name, amount in self.total.items():
            # Ray lists a group's resources twice. The names for single bundles have an index before the group's id.
            resource, _, group = name.rpartition(_GROUP_INFIX)
            if resource in remaining and len(group) == _GROUP_ID_CHARS:
                remaining[resource] -= amount
        return remaining


def in_group(resources: Resources, group: str) -> Resources:
    """Return the resources under the names that they have in the placement group with this id."""
    return {f"{name}{_GROUP_INFIX}{group}": amount for name, amount in resources.items()}


class PendingRequest(msgspec.Struct, frozen=True):
    """Identical tasks or actors that wait for resources, or a placement group, which needs all its bundles at once."""

    bundles: Sequence[RayBundle]
    count: int = 1
    needs_separate_nodes: bool = False
    owner: str = ""  # The id of the jobrunner cluster that waits, if any.
    held_slots: int = 0  # The slots of this size that its owner has. Other tenants count as having none.


class RayView(msgspec.Struct, frozen=True):
    """The state of a Ray cluster at one moment."""

    nodes: Mapping[str, RayNode]
    pending: Sequence[PendingRequest] = ()
    has_autoscaler: bool = False
    is_adding_node: bool = False
