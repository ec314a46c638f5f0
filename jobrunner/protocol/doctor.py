"""Messages of `jobrunner doctor`.

    client --RelayCheck--> leader --Check--> agent, on the connection that the agent has opened

The leader only relays a check. Every check can be repeated.
"""

from typing import Annotated, Literal

import msgspec

from jobrunner.protocol.values import Message, Value
from jobrunner.spec.plan_values import InputFile

TIMEOUT_MS_MAX = 3_600_000
DIALS_MAX = 64  # Peers in one DialPeers. The worker connects to all of them at once.
TimeoutMs = Annotated[int, msgspec.Meta(ge=1, le=2 * TIMEOUT_MS_MAX)]


class ReadClock(Message, frozen=True):
    """The answer is ClockReading, at once."""


class ClockReading(Message, frozen=True):
    wall_ms: int
    identity: str  # The uuid of the worker's directory.


class DescribeHost(Message, frozen=True):
    """Ask for the versions of Python and of `packages`, and for the free disk space. The answer is HostFacts."""

    packages: list[str]
    timeout_ms: TimeoutMs


class HostFacts(Message, frozen=True):
    versions: dict[str, str]  # "" for a package that is not installed.
    directory: str
    disk_free_bytes: int
    disk_total_bytes: int


class DialTarget(Value, frozen=True):
    address: str
    identity: str  # Another process at this address is an error.


class DialPeers(Message, frozen=True):
    """Connect to masters or workers with the cluster's TLS and token. The answer is DialErrors."""

    peers: Annotated[list[DialTarget], msgspec.Meta(max_length=DIALS_MAX)]
    timeout_ms: TimeoutMs


class DialErrors(Message, frozen=True):
    errors: list[str]  # One for each peer: "" if it was reached.


class UrlSample(Message, frozen=True):
    """A URL as the client sees it. `kind` is files for a file or a glob."""

    url: str  # Canonical.
    kind: Literal["missing", "directory", "files"]
    files: list[InputFile]  # The first files of its listing.
    is_complete: bool  # The listing has no other files.
    digests: list[str]  # Of the first bytes of the first files.
    marker_directory: str  # Where a temporary file disturbs no job. "": nowhere.
    is_on_overlay: bool = False


class CompareUrl(Message, frozen=True):
    """Compare a URL with the client's sample of it. The answer is UrlComparison.

    `marker` is a file that the client has just created, and `write_to` a file to create and delete. Both may be "".
    """

    sample: UrlSample
    marker: str
    write_to: str
    timeout_ms: TimeoutMs


class UrlComparison(Message, frozen=True):
    sees_marker: bool = True
    differences: dict[str, str] = msgspec.field(default_factory=dict)  # How some of the sample's files differ, by URL.
    has_more_files: bool = False
    write_error: str = ""


class CheckFailed(Message, frozen=True):
    """A check has no result. `cause`: the worker is silent, the storage hangs, the URL is invalid, or another error."""

    cause: Literal["silent", "timeout", "invalid", "error"]
    reason: str


Check = ReadClock | DescribeHost | DialPeers | CompareUrl
CheckOutcome = ClockReading | HostFacts | DialErrors | UrlComparison | CheckFailed


class RelayCheck(Message, frozen=True):
    """Ask the leader to run a check on the live worker with this number and address. The answer is RelayedCheck."""

    worker: int
    address: str
    check: Check
    timeout_ms: TimeoutMs


class RelayedCheck(Message, frozen=True):
    """The outcome, and the leader's wall clock before and after the check."""

    outcome: CheckOutcome
    sent_ms: int
    received_ms: int


DoctorMessage = Check | CheckOutcome | RelayCheck | RelayedCheck
