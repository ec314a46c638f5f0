"""The key-value store: revisions, transactions, ephemeral keys and watches."""

from collections.abc import Sequence

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from jobrunner.master.locks.kv import CHANGE_BYTES
from jobrunner.protocol.locks import (
    Compare,
    Delete,
    Get,
    KeyChange,
    KeyStep,
    KeyValue,
    OperationRefusal,
    Put,
    Transact,
    TransactionResult,
)
from jobrunner.support.errors import RevisionCompacted, SessionEnded
from jobrunner.support.ids import ClientId
from tests.support.masters.lock_fakes import LockHarness

BIG = 1 << 20


@pytest.fixture
def bench() -> LockHarness:
    return LockHarness(value_bytes_max=100, kv_bytes_max=400, name_bytes_max=20, steps_max=4)


def transact(
    bench: LockHarness,
    client: ClientId,
    *then: KeyStep,
    compares: Sequence[Compare] = (),
    otherwise: Sequence[KeyStep] = (),
) -> TransactionResult:
    outcome = bench.send(client, Transact([*compares], [*then], [*otherwise]))
    assert isinstance(outcome, TransactionResult), outcome
    return outcome


def refused(bench: LockHarness, client: ClientId, *then: KeyStep) -> str:
    before = dict(bench.service.keys.items)
    outcome = bench.send(client, Transact([], list(then), []))
    assert isinstance(outcome, OperationRefusal), outcome
    assert bench.service.keys.items == before
    return outcome.reason


def changes(bench: LockHarness, revision: int, prefix: str = "", bytes_max: int = BIG) -> tuple[list[KeyChange], int]:
    return bench.service.keys.changes(prefix, revision, bytes_max=bytes_max)


def test_key_keeps_creation_revision_until_deleted(bench: LockHarness) -> None:
    """Otherwise a comparison on `created` would mistake a recreated key for the old one."""
    a = bench.client()
    assert transact(bench, a, Put("k", b"1")).found == [KeyValue("k", b"1", 1, 1)]
    assert transact(bench, a, Put("k", b"2")).found == [KeyValue("k", b"2", 1, 2)]
    assert transact(bench, a, Delete("k")).found == [KeyValue("k", b"2", 1, 2)]
    assert transact(bench, a, Put("k", b"3")).found == [KeyValue("k", b"3", 4, 4)]


def test_compare_and_set_admits_one_of_two_writers(bench: LockHarness) -> None:
    a, b = bench.client("a"), bench.client("b")
    absent = [Compare("k", modified=0)]
    assert transact(bench, a, Put("k", b"a"), compares=absent).succeeded
    lost = transact(bench, b, Put("k", b"b"), compares=absent, otherwise=[Get("k")])
    assert not lost.succeeded
    assert lost.found == [KeyValue("k", b"a", 1, 1)]
    assert lost.revision == 1


@pytest.mark.parametrize(
    ("compare", "holds"),
    [
        (Compare("k"), True),
        (Compare("k", modified=2), True),
        (Compare("k", modified=1), False),
        (Compare("k", created=1), True),
        (Compare("k", created=0), False),
        (Compare("k", value=b"2"), True),
        (Compare("k", value=b""), False),
        (Compare("k", modified=2, value=b"1"), False),
        (Compare("absent", created=0, modified=0), True),
        (Compare("absent", value=b""), False),
    ],
)
def test_comparison_result(bench: LockHarness, compare: Compare, holds: bool) -> None:
    a = bench.client()
    transact(bench, a, Put("k", b"1"))
    transact(bench, a, Put("k", b"2"))
    assert transact(bench, a, compares=[compare]).succeeded is holds


def test_transaction_is_one_revision_and_reads_its_own_writes(bench: LockHarness) -> None:
    """A partial transaction must never be visible."""
    a = bench.client()
    done = transact(bench, a, Put("x", b"1"), Put("y", b"1"), Delete("x"), Get("y"))
    assert done.revision == 1
    assert done.found[3] == KeyValue("y", b"1", 1, 1)
    assert changes(bench, 1) == ([KeyChange(1, "y", b"1")], 2)
    assert transact(bench, a, Get("x"), Delete("x")).revision == 1


def test_retried_write_is_applied_once(bench: LockHarness) -> None:
    """Otherwise a counter would be incremented twice."""
    a = bench.client()
    request = Transact([], [Put("k", b"1")], [])
    assert bench.send(a, request, sequence=5) == bench.send(a, request, sequence=5)
    assert bench.service.keys.revision == 1


def test_session_end_deletes_ephemeral_keys_in_one_revision(bench: LockHarness) -> None:
    """Clients use ephemeral keys to track liveness."""
    a, b = bench.client("a"), bench.client("b")
    transact(bench, a, Put("a1", b"", ephemeral=True), Put("a2", b"", ephemeral=True), Put("stays", b""))
    transact(bench, b, Put("b1", b"", ephemeral=True), Put("a2", b"", ephemeral=True))
    bench.end(a)
    assert sorted(bench.service.keys.items) == ["a2", "b1", "stays"]
    assert changes(bench, 3) == ([KeyChange(3, "a1", None)], 4)
    transact(bench, b, Put("b1", b""))
    bench.end(b, failed=False)
    assert sorted(bench.service.keys.items) == ["b1", "stays"]
    with pytest.raises(SessionEnded):
        bench.send(b, Transact([], [Put("k", b"", True)], []))


def test_exceeding_limit_rejects_whole_transaction(bench: LockHarness) -> None:
    """Masters hold every value in memory."""
    a = bench.client()
    assert "the limit is 100" in refused(bench, a, Put("x", b""), Put("k", b"v" * 101))
    assert "key" in refused(bench, a, Put("", b""))
    assert "key" in refused(bench, a, Get("k" * 21))
    assert "at most 4 steps" in refused(bench, a, *[Get("k")] * 5)
    for number in range(3):
        transact(bench, a, Put(f"k{number}", b"v" * 100))
    assert "kv_bytes_max" in refused(bench, a, Put("k3", b"v" * 100))
    transact(bench, a, Delete("k0"), Put("k3", b"v" * 100))
    bench.service.limits = type(bench.service.limits)(kv_bytes_max=10)
    # Shrinking the store is always allowed.
    transact(bench, a, Put("k3", b""))


def test_prefix_read_is_paginated_in_key_order(bench: LockHarness) -> None:
    """Each response must fit in one message."""
    a = bench.client()
    for key in ("b2", "a1", "b1", "c1"):
        transact(bench, a, Put(key, b"v" * 50))
    read = bench.service.keys.read
    page = read("b", exact=False, after="", bytes_max=1)
    assert ([item.key for item in page.items], page.more) == (["b1"], True)
    page = read("b", exact=False, after="b1", bytes_max=BIG)
    assert ([item.key for item in page.items], page.more) == (["b2"], False)
    assert [item.key for item in read("b1", exact=True, after="", bytes_max=BIG).items] == ["b1"]
    assert read("b", exact=True, after="", bytes_max=BIG).items == []
    transact(bench, a, Delete("b1"))
    assert [item.key for item in read("", exact=False, after="", bytes_max=BIG).items] == ["a1", "b2", "c1"]


def test_watch_returns_each_change_once_and_reports_compaction(bench: LockHarness) -> None:
    """An unreported gap would leave a client's cache permanently stale."""
    bench.service.limits = type(bench.service.limits)(history_bytes_max=3 * (CHANGE_BYTES + 2))
    a = bench.client()
    for number in range(4):
        transact(bench, a, Put(f"k{number}", b""))
    with pytest.raises(RevisionCompacted) as caught:
        changes(bench, 1)
    assert caught.value.fields["compacted"] == 1
    assert changes(bench, 2) == ([KeyChange(n + 1, f"k{n}", b"") for n in (1, 2, 3)], 5)
    assert changes(bench, 2, "k2") == ([KeyChange(3, "k2", b"")], 5)
    assert changes(bench, 5) == ([], 5)
    assert changes(bench, 9) == ([], 9)
    assert changes(bench, 2, bytes_max=1) == ([KeyChange(2, "k1", b"")], 3)


def test_change_page_ends_at_revision_boundary_if_possible(bench: LockHarness) -> None:
    """Otherwise a client that applies each page would expose a partial transaction."""
    a = bench.client()
    transact(bench, a, Put("w", b""))
    transact(bench, a, Put("x", b""), Put("y", b""))
    transact(bench, a, Put("z", b""))
    two = 2 * (CHANGE_BYTES + 1)
    assert changes(bench, 1, bytes_max=two) == ([KeyChange(1, "w", b"")], 2)
    assert changes(bench, 2, bytes_max=two) == ([KeyChange(2, "x", b""), KeyChange(2, "y", b"")], 3)


@given(st.lists(st.sampled_from([1, 2, 3, 30]), max_size=6), st.integers(1, 1000), st.sampled_from(["", "k", "k1"]))
def test_change_pages_are_bounded_and_hold_each_change_once(sizes: list[int], bytes_max: int, prefix: str) -> None:
    """The end of a session deletes all its keys in one revision, which may be larger than any message."""
    bench = LockHarness(steps_max=30)
    a, b = bench.client("a"), bench.client("b")
    for revision, size in enumerate(sizes, 1):
        transact(bench, a, *(Put(f"k{number}", bytes(revision), ephemeral=True) for number in range(size)))
        transact(bench, b, Put("other", b""))
    bench.end(a)
    there, end = changes(bench, 1, prefix)
    found: list[KeyChange] = []
    start = 1
    while start != end:
        page, start = changes(bench, start, prefix, bytes_max=bytes_max)
        size = sum(len(change.key) + len(change.value or b"") + CHANGE_BYTES for change in page)
        assert size <= bytes_max or len(page) == 1
        found += page
    assert found == there


def test_cursor_within_revision_reports_compaction(bench: LockHarness) -> None:
    a = bench.client()
    transact(bench, a, Put("x", b""), Put("y", b""))
    page, start = changes(bench, 1, bytes_max=1)
    assert len(page) == 1 and start < 0
    bench.service.limits = type(bench.service.limits)(history_bytes_max=CHANGE_BYTES + 2)
    transact(bench, a, Put("z", b""))
    with pytest.raises(RevisionCompacted):
        changes(bench, start)


STEPS = st.one_of(
    st.builds(Put, st.sampled_from("abc"), st.binary(max_size=3), st.booleans()),
    st.builds(Delete, st.sampled_from("abc")),
    st.builds(Get, st.sampled_from("abc")),
)
REQUESTS = st.tuples(
    st.integers(0, 1),
    st.lists(st.builds(Compare, st.sampled_from("abc"), modified=st.none() | st.integers(0, 4)), max_size=2),
    st.lists(STEPS, max_size=3),
    st.lists(STEPS, max_size=1),
)


@settings(max_examples=150)
@given(st.lists(st.one_of(REQUESTS, st.just(None)), max_size=12))
def test_store_matches_dict_model_and_changes_replay_to_it(requests: list[object]) -> None:
    """Compare values and revisions with a dict model. Replaying all changes must yield the same keys."""
    bench = LockHarness()
    clients = [bench.client("a"), bench.client("b")]
    model: dict[str, tuple[bytes, int, ClientId]] = {}
    revision = 0

    for request in requests:
        before = dict(model)
        if request is None:
            bench.end(clients[0])
            model = {key: entry for key, entry in model.items() if entry[2] != clients[0]}
            revision += model != before
            clients[0] = bench.client(f"a{clients[0]}")
            continue

        who, compares, then, otherwise = request  # type: ignore[misc]
        succeeded = all(c.modified in (None, model.get(c.key, (b"", 0, 0))[1]) for c in compares)
        for step in then if succeeded else otherwise:
            if isinstance(step, Put):
                model[step.key] = (step.value, revision + 1, clients[who] if step.ephemeral else ClientId(0))
            elif isinstance(step, Delete):
                model.pop(step.key, None)
        changed = model != before
        revision += changed

        done = bench.send(clients[who], Transact(compares, then, otherwise))
        assert isinstance(done, TransactionResult)
        assert (done.succeeded, done.revision) == (succeeded, revision)
        items = bench.service.keys.items
        assert {key: (item.value, item.modified, item.client) for key, item in items.items()} == model

    replayed: dict[str, bytes] = {}
    for change in changes(bench, 1)[0]:
        if change.value is None:
            del replayed[change.key]
        else:
            replayed[change.key] = change.value
    assert replayed == {key: entry[0] for key, entry in model.items()}
