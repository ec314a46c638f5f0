"""Tests for the I/O-free channel: request ids, deadlines, limits and frames."""

from typing import Any

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from jobrunner.protocol.rpc.channel import (
    BadFrame,
    Channel,
    Failure,
    Push,
    Reply,
    Request,
    RequestTimeouts,
    remote_error,
)
from jobrunner.support.errors import ClusterUnavailable, JobrunnerError, NotLeader, OutputBusy, SpecError

FRAME = 65_536


class Word(msgspec.Struct, frozen=True, tag=True):
    text: str
    data: bytes = b""


def channel(**changes: Any) -> Channel:
    return Channel(**({"frame_bytes_max": FRAME, "queue_bytes_max": 4 * FRAME, "calls_max": 16} | changes))


def carry(sender: Channel, receiver: Channel, now: float = 0.0) -> list[Any]:
    """Deliver all queued frames from one channel to the other."""
    envelopes: list[Any] = []
    while frame := sender.next_frame():
        envelopes += receiver.receive(frame, now=now)
    return envelopes


def test_call_and_reply_round_trip() -> None:
    here, there = channel(), channel()
    call = here.call(Word("ping"), now=0, timeout_s=1)
    (request,) = carry(here, there)
    assert isinstance(request, Request) and request.deadline_ms == 1000
    assert msgspec.msgpack.decode(request.body, type=Word) == Word("ping")
    assert there.reply_to(request.id, Word("pong"))
    (reply,) = carry(there, here)
    assert isinstance(reply, Reply) and reply.id == call
    assert here.close() == {} and there.close() == {}


def test_error_keeps_class_and_fields() -> None:
    """Callers catch `NotLeader` and read its `leader` field."""
    here, there = channel(), channel()
    here.call(Word("x"), now=0, timeout_s=1)
    (request,) = carry(here, there)
    there.fail(request.id, NotLeader("ask another", leader="127.0.0.1:7"))
    (failure,) = carry(there, here)
    error = remote_error(failure)
    assert type(error) is NotLeader and error.leader == "127.0.0.1:7" and str(error) == "ask another"


def test_unserializable_error_fields_are_dropped() -> None:
    """Otherwise no response is sent, and the caller waits until its deadline."""
    loop: list[Any] = []
    loop.append(loop)
    for error in (
        OutputBusy("busy", url=1 << 70),
        OutputBusy("busy", url=loop),
        OutputBusy("lone \udc80", url="x"),
        OutputBusy("b" * 3 * FRAME, url="x"),
    ):
        here, there = channel(), channel()
        here.call(Word("x"), now=0, timeout_s=1)
        (request,) = carry(here, there)
        assert there.fail(request.id, error)
        (failure,) = carry(there, here)
        assert failure.kind == "OutputBusy" and failure.fields == {}


def test_reserved_failure_fields_are_ignored() -> None:
    """A field named `message` or `__class__` would raise in the reader or change the error's type."""
    fields = {"message": 1, "self": 2, "__class__": 3, "exit_status": 4, "not a name": 5, "job": "j"}
    error = remote_error(Failure(1, "JobrunnerError", "text", fields))
    assert type(error) is JobrunnerError and error.fields == {"job": "j"} and str(error) == "text"


def test_unknown_error_class_becomes_unavailable() -> None:
    """A newer peer may raise errors that this version does not know, and retrying is the safe default."""
    assert type(remote_error(Failure(1, "FromTheFuture", "text", {}))) is ClusterUnavailable


def test_burst_is_coalesced_into_one_frame() -> None:
    """One frame per message would halve the throughput."""
    here, there = channel(), channel()
    for number in range(40):
        assert here.push(Word(str(number)))
    frame = here.next_frame()
    assert frame is not None and here.next_frame() is None and here.queue_bytes == 0
    bodies = [msgspec.msgpack.decode(each.body, type=Word) for each in there.receive(frame, now=0)]  # type: ignore[union-attr]
    assert bodies == [Word(str(number)) for number in range(40)]


def test_sender_rejects_oversized_message() -> None:
    """The receiver would drop the connection, failing all other calls on it."""
    here = channel()
    for send in (here.push, lambda message: here.call(message, now=0, timeout_s=1)):
        with pytest.raises(SpecError, match="does not fit a frame"):
            send(Word("x", bytes(FRAME)))
    assert here.next_frame() is None and here.close() == {}


def test_largest_accepted_message_fits_in_frame() -> None:
    """An off-by-one between the sender's and the receiver's limit would drop connections only for rare sizes."""
    here, there = channel(), channel()
    for size in range(FRAME - 80, FRAME):
        try:
            here.push(Word("", bytes(size)))
            here.call(Word("", bytes(size)), now=0, timeout_s=86_400)
        except SpecError:
            break
        (request,) = [each for each in carry(here, there) if isinstance(each, Request)]
        there.reply_to(request.id, Word("", bytes(size)))
        assert len(carry(there, here)) == 1
    else:
        pytest.fail("no message size was rejected")


def test_oversized_frame_is_rejected_before_decoding() -> None:
    """Decoding first would let the peer control memory usage."""
    with pytest.raises(BadFrame, match=f"limit is {FRAME}"):
        channel().receive(b"\x91" * (FRAME + 1), now=0)


def test_full_queue_rejects_new_messages_and_keeps_queued_ones() -> None:
    """A peer that does not read must use bounded memory."""
    here = channel(queue_bytes_max=10_000)
    sent = 0
    while here.push(Word("", bytes(1000))):
        sent += 1
    assert 5 < sent < 10 and here.queue_bytes <= 10_000
    with pytest.raises(ClusterUnavailable, match="bytes are queued"):
        here.call(Word("", bytes(1000)), now=0, timeout_s=1)
    assert len(carry(here, channel())) == sent
    assert here.push(Word("again")) and here.close() == {}


def test_empty_queue_accepts_message_over_its_limit() -> None:
    """Otherwise a queue limit below the frame limit would block that message forever."""
    here = channel(queue_bytes_max=1000)
    assert here.push(Word("", bytes(5000))) and not here.push(Word("no"))


def test_calls_over_limit_are_rejected_locally() -> None:
    """calls_max bounds the memory used by outstanding calls."""
    here = channel(calls_max=3)
    for _ in range(3):
        here.call(Word("x"), now=0, timeout_s=1)
    with pytest.raises(ClusterUnavailable, match="3 calls"):
        here.call(Word("x"), now=0, timeout_s=1)


def test_requests_over_limit_fail_as_unavailable_without_dispatch() -> None:
    """calls_max bounds the number of tasks that one peer can start."""
    here, there = channel(), channel(calls_max=3)
    calls = [here.call(Word("x"), now=0, timeout_s=1) for _ in range(5)]
    requests = carry(here, there)
    assert [each.id for each in requests] == calls[:3]
    refused = carry(there, here)
    assert [(each.id, each.kind) for each in refused] == [(call, "ClusterUnavailable") for call in calls[3:]]
    there.reply_to(calls[0], Word("done"))
    here.call(Word("x"), now=0, timeout_s=1)
    assert len(carry(here, there)) == 1


def test_request_flood_without_reading_raises_bad_frame() -> None:
    """The queued rejections would otherwise exhaust memory."""
    here = channel(calls_max=1, queue_bytes_max=1000)
    body = msgspec.Raw(msgspec.msgpack.encode(Word("x")))
    flood = msgspec.msgpack.encode([Request(number, 10, body) for number in range(1, 100)])
    with pytest.raises(BadFrame, match="without reading"):
        here.receive(flood, now=0)


def test_duplicate_request_id_raises_bad_frame() -> None:
    """The two responses would be indistinguishable."""
    body = msgspec.Raw(b"\x01")
    frame = msgspec.msgpack.encode([Request(1, 10, body), Request(1, 10, body)])
    with pytest.raises(BadFrame, match="already in progress"):
        channel().receive(frame, now=0)


def test_expired_unsent_call_is_never_sent() -> None:
    """The caller was already notified that it was not executed."""
    here, there = channel(), channel()
    early = here.call(Word("early"), now=0, timeout_s=1)
    late = here.call(Word("late"), now=0, timeout_s=5)
    assert here.expire(0.999) == ({}, []) and here.earliest == 1
    assert here.expire(1.0) == ({early: False}, [])
    assert [each.id for each in carry(here, there)] == [late]
    assert here.expire(9.0) == ({late: True}, [])
    assert there.reply_to(late, Word("too late"))
    assert carry(there, here) == []


def test_requests_expire_on_server_side() -> None:
    """Otherwise abandoned requests would count toward calls_max forever."""
    here, there = channel(), channel()
    call = here.call(Word("x"), now=0, timeout_s=1)
    carry(here, there, now=100.0)
    assert there.earliest == 101 and there.expire(101) == ({}, [call])
    assert there.reply_to(call, Word("late")) and there.next_frame() is None


def test_close_reports_whether_each_call_was_sent() -> None:
    """An unsent call is always safe to retry, whereas a sent call has an unknown outcome."""
    here, there = channel(), channel()
    sent = here.call(Word("a"), now=0, timeout_s=1)
    carry(here, there)
    unsent = here.call(Word("b"), now=0, timeout_s=1)
    assert here.close() == {sent: True, unsent: False}
    assert here.next_frame() is None and here.close() == {}


def test_abandoned_call_is_not_sent_and_its_reply_is_dropped() -> None:
    here, there = channel(), channel()
    assert here.forget(here.call(Word("x"), now=0, timeout_s=1)) is False
    assert here.next_frame() is None
    call = here.call(Word("y"), now=0, timeout_s=1)
    carry(here, there)
    assert here.forget(call) is True
    there.reply_to(call, Word("z"))
    assert carry(there, here) == []


def test_deadline_heap_stays_small_after_removals() -> None:
    """At 60,000 calls per second with 10 s deadlines, the heap would otherwise hold 600,000 stale entries."""
    deadlines = RequestTimeouts()
    for number in range(10_000):
        deadlines.add(number, number + 10.0)
        if number >= 5:
            assert deadlines.remove(number)
    assert len(deadlines._heap) < 200
    assert deadlines.first() == 10.0 and deadlines.pop_expired(12.0) == [0, 1, 2] and not deadlines.remove(0)


NOT_FRAMES = (
    b"",
    b"\xc1",
    b"\x90\x90",
    b"\x01",
    b"\x91" * 5000,
    b"\xdd\xff\xff\xff\xff",
    b"\x91\x94\x00\x00\x0a\x01",  # Request id 0.
    b"\x91\x94\x00\x01\xff\x01",  # Negative deadline.
    b"\x91\x92\x09\x01",  # Unknown tag.
    b"\x91\x93\x03\x01\x01",  # A push with an extra field.
    b"\x91\x93\x01\xa1\xff\x01",  # Not UTF-8.
    b"\x80\x04\x95\x1d\x00\x00\x00\x00\x00\x00\x00\x8c\x05posix\x94\x8c\x06system\x94\x93\x94\x8c\x02id\x94\x85\x94R\x94.",
)


@pytest.mark.parametrize("frame", NOT_FRAMES, ids=range(len(NOT_FRAMES)))
def test_malformed_frame_raises_bad_frame(frame: bytes) -> None:
    """Any other exception would crash the reader."""
    with pytest.raises(BadFrame):
        channel().receive(frame, now=0)


@given(st.binary(max_size=300))
def test_random_bytes_decode_or_raise_bad_frame(frame: bytes) -> None:
    try:
        envelopes = channel().receive(frame, now=0)
    except BadFrame:
        return
    assert all(isinstance(each, Request | Push) for each in envelopes)


STEPS = st.lists(
    st.tuples(
        st.sampled_from(("call", "push", "carry", "back", "answer", "fail", "forget", "tick")), st.integers(0, 9)
    ),
    max_size=60,
)


@given(STEPS)
def test_every_call_completes_exactly_once(steps: list[tuple[str, int]]) -> None:
    """Interleave calls, cancellations, expiry and replies in arbitrary order."""
    here, there = channel(calls_max=4, queue_bytes_max=600), channel(calls_max=3, queue_bytes_max=600)
    now = 0.0
    open_, ended, served, seen = set[int](), list[int](), list[int](), list[int]()

    for what, number in steps:
        if what == "call":
            try:
                open_.add(here.call(Word("x", bytes(number * 20)), now=now, timeout_s=1 + number))
            except ClusterUnavailable:
                pass
        elif what == "push":
            here.push(Word("p", bytes(number * 20)))
        elif what == "carry":
            arrived = [each.id for each in carry(here, there, now) if isinstance(each, Request)]
            served += arrived
            seen += arrived
        elif what == "back":
            ended += [each.id for each in carry(there, here, now)]
        elif what in ("answer", "fail") and served:
            request = served.pop(number % len(served))
            there.reply_to(request, Word("r")) if what == "answer" else there.fail(request, ClusterUnavailable("no"))
        elif what == "forget" and open_ - set(ended):
            ended.append(call := min(open_ - set(ended)))
            here.forget(call)
        elif what == "tick":
            now += number / 3
            expired = here.expire(now)
            ended += expired.calls
            assert all(sent for call, sent in expired.calls.items() if call in seen)
            there.expire(now)

        assert here.queue_bytes <= 600 and there.queue_bytes <= 600

    ended += here.close()
    assert sorted(ended) == sorted(open_)
    assert len(seen) == len(set(seen))
