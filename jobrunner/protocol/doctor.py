"""Messages for `jobrunner doctor`.

    client --RelayCheck--> leader --Check--> agent, over the agent's existing connection

The leader only relays checks. Every check is idempotent.
"""

from typing import Annotated, Literal

import msgspec

from jobrunner.protocol.values import Message, Value
from jobrunner.support.spec.plan_values import InputFile

TIMEOUT_MS_MAX = 3_600_000
DIALS_MAX = 64  # Peers per DialPeers. The worker connects to all of them concurrently.
TimeoutMs = Annotated[int, msgspec.Meta(ge=1, le=2 * TIMEOUT_MS_MAX)]


class ReadClock(Message, frozen=True):
    """Request the wall clock. The worker responds immediately with ClockReading."""


class ClockReading(Message, frozen=True):
    wall_ms: int
    identity: str  # The uuid of the worker's directory.


class DescribeHost(Message, frozen=True):
    """Request the versions of Python and `packages`, and the free disk space. The response is HostFacts."""

    packages: list[str]
    timeout_ms: TimeoutMs


class HostFacts(Message, frozen=True):
    versions: dict[str, str]  # "" for a package that is not installed.
    directory: str
    disk_free_bytes: int
    disk_total_bytes: int


class DialTarget(Value, frozen=True):
    address: str
    identity: str  # Reaching a different process at this address is an error.


class DialPeers(Message, frozen=True):
    """Connect to masters or workers with the cluster's TLS settings and token. The response is DialErrors."""

    peers: Annotated[list[DialTarget], msgspec.Meta(max_length=DIALS_MAX)]
    timeout_ms: TimeoutMs


class DialErrors(Message, frozen=True):
    errors: list[str]  # One for each peer: "" if it was reached.


class UrlSample(Message, frozen=True):
    """The client's view of a URL. `kind` is "files" for a file or a glob."""

    url: str  # Canonical.
    kind: Literal["missing", "directory", "files"]
    files: list[InputFile]  # The first files of its listing.
    is_complete: bool  # True if `files` is the entire listing.
    digests: list[str]  # Digests of the leading bytes of the first files.
    marker_directory: str  # A directory in which a temporary file affects no job, or "".
    is_on_overlay: bool = False


class CompareUrl(Message, frozen=True):
    """Compare a URL with the client's sample of it. The response is UrlComparison.

    `marker` is a file that the client has just created, and `write_to` a file to create and delete. Either may be "".
    """

    sample: UrlSample
    marker: str
    write_to: str
    timeout_ms: TimeoutMs


class UrlComparison(Message, frozen=True):
    sees_marker: bool = True
    differences: dict[str, str] = msgspec.field(default_factory=dict)  # Mismatches in the sampled files, by URL.
    has_more_files: bool = False
    write_error: str = ""


class CheckFailed(Message, frozen=True):
    """A check produced no result: the worker did not respond, storage hung, the URL is invalid, or another error."""

    cause: Literal["silent", "timeout", "invalid", "error"]
    reason: str


Check = ReadClock | DescribeHost | DialPeers | CompareUrl
CheckOutcome = ClockReading | HostFacts | DialErrors | UrlComparison | CheckFailed


class RelayCheck(Message, frozen=True):
    """Run a check, via the leader, on the live worker with this id and address. The response is RelayedCheck."""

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
