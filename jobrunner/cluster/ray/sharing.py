"""Decides when this cluster gives slots back to Ray, so that others who wait for resources get a fair share.

A *claim* is a pending request for resources. It comes from another program on the same Ray cluster, or from one of our
own jobs that needs slots of another size. For example, if we hold all eight CPUs and another program queues many tasks,
we give back four. A claimant that has nothing gets at least enough for one request.

The slots are returned as their tasks end, during a period called the claimant's *turn*. Meanwhile our own pending
reservations are withdrawn, because Ray does not serve requests in the order of their arrival. The turn ends when the
claim is served or its time is up, and we then ask for slots again. This module does no I/O.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence

import msgspec

from jobrunner.cluster.ray.nodes import PendingRequest, RayBundle, RayNode, Resources, combined
from jobrunner.protocol.values import ResourceRequest
from jobrunner.support.backoff import Backoff

# Ray updates its list of pending requests this often.
_CHECK_INTERVAL_S = 1.0

# After the last claim is served, wait this long before asking for slots again. The claimant often has more requests.
_LINGER_S = 2.0

# How long a turn lasts once the slots have gone back. It grows while a claimant never stops asking, because every slot
# that changes hands has to load its code and models again.
_TURN = Backoff(first_s=10.0, max_s=60.0)
_REQUESTS_MAX = 256  # Requests of one claim that are served in one turn.


class Holding(msgspec.Struct, frozen=True, kw_only=True):
    """The slots of one worker."""

    worker: int
    node: str
    request: ResourceRequest
    resources: Resources  # Of each slot.
    slots: int
    idle_slots: int


class Claim(msgspec.Struct, frozen=True):
    """A pending request that may get some of our slots."""

    pending: PendingRequest
    request: ResourceRequest | None = None  # Set if it is our own, for another job.
    # Its weight, divided by that of each of our requests. It is 1 for other tenants.
    weight_ratios: Mapping[ResourceRequest, float] = {}
    is_overdue: bool = False  # It has had no slot for so long that it gets one despite a low weight.

    def is_like(self, other: "Claim") -> bool:
        return (self.pending.owner, self.pending.bundles) == (other.pending.owner, other.pending.bundles)

    def share_of(self, request: ResourceRequest, slots: int, *, is_first: bool) -> float:
        """Return how many of our `slots` for `request` the claim may take. `is_first` is for its first request."""
        if request == self.request:
            return 0
        ratio = self.weight_ratios.get(request, 1.0)
        if is_first and not self.pending.held_slots and (ratio >= 1 or self.is_overdue):
            return math.inf

        # Compare CPUs, as the masters do on workers of a fixed size.
        own_cpus = request.milli_cpus / 1000 or 1
        claimed_cpus = self.pending.bundles[0].resources.get("CPU", own_cpus)
        held = self.pending.held_slots * claimed_cpus / own_cpus
        return math.floor((slots + held) * ratio / (1 + ratio) - held)


class _ReturnPlan:
    """Chooses the slots to give back, so that the claims' requests fit on Ray's nodes."""

    def __init__(self, claims: Sequence[Claim], holdings: Sequence[Holding], nodes: Mapping[str, RayNode]) -> None:
        self.returned: list[Holding] = []  # One entry for each slot.
        self.served: list[Claim] = []
        self._nodes = nodes
        self._held = _slots_by_request(holdings)
        self._free = {id: node.free for id, node in nodes.items()}
        self._slots: dict[str, list[Holding]] = {id: [] for id in nodes}

        # Idle slots, and the nodes that have them, come first because they are returned at once.
        for holding in sorted(holdings, key=lambda holding: -holding.idle_slots):
            self._slots.get(holding.node, []).extend([holding] * holding.slots)
        with_idle_slots = {holding.node for holding in holdings if holding.idle_slots}
        self._order = sorted(nodes, key=lambda id: (-nodes[id].free.get("CPU", 0), id not in with_idle_slots))

        # Every claim gets one request before any gets a second, so that a backlog cannot crowd out the others.
        feasible = [claim for claim in claims if self._serve(claim, is_first=True)]
        for claim in feasible:
            for _ in range(1, min(claim.pending.count, _REQUESTS_MAX)):
                if not self._serve(claim, is_first=False):
                    break

    def kept_slots(self) -> dict[int, int]:
        """Return the slots that remain for each worker that returns some."""
        returned = Counter(holding.worker for holding in self.returned)
        return {holding.worker: holding.slots - returned[holding.worker] for holding in self.returned}

    def _serve(self, claim: Claim, *, is_first: bool) -> bool:
        """Make room for one more request of a claim. Return False, and change nothing, if its share is too small."""
        free, slots, returned = dict(self._free), dict(self._slots), list(self.returned)
        shares = {request: claim.share_of(request, held, is_first=is_first) for request, held in self._held.items()}
        candidates = list(self._order)
        for bundle in claim.pending.bundles:
            node = next((id for id in candidates if self._make_room(bundle, id, shares)), None)
            if node is None:
                self._free, self._slots, self.returned = free, slots, returned
                return False
            if claim.pending.needs_separate_nodes:
                candidates.remove(node)

        if len(self.returned) > len(returned) and claim not in self.served:
            self.served.append(claim)
        return True

    def _make_room(self, bundle: RayBundle, node: str, shares: Mapping[ResourceRequest, float]) -> bool:
        if not self._nodes[node].capacity_for(bundle):
            return False

        free = self._free[node]
        taken: list[Holding] = []
        kept: list[Holding] = []
        # A slot with a GPU also frees a CPU, so start with the slots that are most like the bundle.
        for slot in sorted(self._slots[node], key=lambda slot: len(slot.resources.keys() ^ bundle.resources.keys())):
            lacking = {name for name, amount in bundle.resources.items() if round(free.get(name, 0) - amount, 6) < 0}
            is_useful = not lacking.isdisjoint(slot.resources)
            if is_useful and self._returned_count(slot.request, taken) < shares[slot.request]:
                taken.append(slot)
                free = combined(free, slot.resources)
            else:
                kept.append(slot)
        if not bundle.count_in(free):
            return False

        self._free[node] = combined(free, bundle.resources, sign=-1)
        self._slots[node] = kept
        self.returned += taken
        return True

    def _returned_count(self, request: ResourceRequest, taken: Sequence[Holding]) -> int:
        return sum(slot.request == request for slot in (*self.returned, *taken))


def _slots_by_request(holdings: Sequence[Holding]) -> Counter[ResourceRequest]:
    slots = Counter[ResourceRequest]()
    for holding in holdings:
        slots[holding.request] += holding.slots
    return slots


class _Turn(msgspec.Struct):
    claims: list[Claim]
    plans: list[dict[int, int]]  # Alternatives that would each serve the claims. See `_ReturnPlan.kept_slots`.
    planned_at: float
    claimed_at: float  # When one of the claims last waited.
    returned_at: float = math.inf


class SlotSharing:
    """Starts and ends the periods in which slots are given back, and tracks how many each worker may keep."""

    def __init__(self) -> None:
        self._turn: _Turn | None = None
        self._earlier_claims: Sequence[Claim] = ()
        self._next_check_at = 0.0
        self._expired_turns = 0  # Consecutive turns that ended while a claim still waited.

    @property
    def is_yielding(self) -> bool:
        return self._turn is not None

    def may_request(self, request: ResourceRequest) -> bool:
        """Return whether reservations for this request may be pending."""
        return self._turn is None or any(claim.request == request for claim in self._turn.claims)

    def slots_max(self, worker: int) -> float:
        """Return how many slots a worker may keep."""
        plans = self._turn.plans if self._turn else []
        return min((plan[worker] for plan in plans if worker in plan), default=math.inf)

    def update(
        self, claims: Sequence[Claim], holdings: Sequence[Holding], nodes: Mapping[str, RayNode], now: float
    ) -> None:
        if now < self._next_check_at:
            return
        self._next_check_at = now + _CHECK_INTERVAL_S

        # A request that is seen only once may just be on its way to free resources.
        lasting = [claim for claim in claims if any(map(claim.is_like, self._earlier_claims))]
        self._earlier_claims = claims
        if self._turn is not None:
            self._continue(self._turn, claims, holdings, nodes, now)
        elif lasting and (plan := _ReturnPlan(claims, holdings, nodes)).returned:
            self._turn = _Turn(plan.served, [plan.kept_slots()], planned_at=now, claimed_at=now)
        elif not claims:
            self._expired_turns = 0

    def _continue(
        self,
        turn: _Turn,
        claims: Sequence[Claim],
        holdings: Sequence[Holding],
        nodes: Mapping[str, RayNode],
        now: float,
    ) -> None:
        held = _slots_by_request(holdings)
        waiting = [claim for claim in claims if any(map(claim.is_like, turn.claims)) and _is_owed(claim, held)]
        if waiting:
            turn.claimed_at = now

        slots = {holding.worker: holding.slots for holding in holdings}
        if any(all(slots.get(worker, 0) <= kept for worker, kept in plan.items()) for plan in turn.plans):
            turn.returned_at = min(turn.returned_at, now)
        elif now - turn.planned_at >= _TURN.first_s:
            # The chosen workers have long tasks. Others may finish theirs sooner.
            others = [holding for holding in holdings if self.slots_max(holding.worker) == math.inf]
            if kept_slots := _ReturnPlan(waiting, others, nodes).kept_slots():
                turn.plans.append(kept_slots)
            turn.planned_at = now

        turn_s = _TURN.pause_s(self._expired_turns)
        if now - turn.claimed_at >= _LINGER_S:
            self._turn = None
            self._expired_turns = 0
        elif now - turn.returned_at >= turn_s:
            self._turn = None
            self._expired_turns += 1
            # Give Ray time to serve our own requests.
            self._next_check_at = now + turn_s / 2


def _is_owed(claim: Claim, held: Counter[ResourceRequest]) -> bool:
    """Return whether a claimant has nothing, or still less than its share."""
    shares = (claim.share_of(request, slots, is_first=False) for request, slots in held.items())
    return not claim.pending.held_slots or any(share > 0 for share in shares)
