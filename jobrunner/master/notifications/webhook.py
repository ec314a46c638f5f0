"""Webhook payloads and signatures, following Standard Webhooks 1.0.0 (standardwebhooks.com)."""

import base64
import binascii
import hashlib
import hmac

import msgspec

from jobrunner.master.notifications.outbox import Notification
from jobrunner.protocol.client import JobError
from jobrunner.protocol.status import JobStatus, public_fields
from jobrunner.protocol.tally import JobNotes
from jobrunner.support.errors import SpecError
from jobrunner.support.system.clock import parse_rfc3339, rfc3339

BYTES_MAX = 20_000  # The payload limit that the standard recommends.
_SECRET_PREFIX = "whsec_"
_TEXT_MAX = 1_000  # Characters.
_TRACEBACK_MAX = 4_000


class Webhook(msgspec.Struct, frozen=True):
    """The payload. `text` is a one-line summary for chat tools. `url` links to the job in the web UI, if known."""

    type: str
    timestamp: str
    text: str
    url: str | None
    data: dict[str, object]  # A JobStatus.


def webhook_id(notification: Notification) -> str:
    """Return the notification's id. It is stable across retries so that receivers can deduplicate."""
    return f"{notification.job}-{notification.event}"


def webhook_body(notification: Notification, status: JobStatus, ui_url: str) -> bytes:
    """Return the JSON payload. `ui_url` is the base URL of the web UI, or ""."""
    url = None
    if ui_url:
        url = f"{ui_url.rstrip('/')}/?job={notification.job}"
    brief = msgspec.structs.replace(
        status, counters={}, phases={}, notes=JobNotes(), skew=None, advice=(), error=_shortened(status.error)
    )
    webhook = Webhook(
        type=f"job.{notification.event}",
        timestamp=rfc3339(notification.at_ms),
        text=summary_line(notification, status),
        url=url,
        data=public_fields(brief),
    )
    body = msgspec.json.encode(webhook)
    if len(body) <= BYTES_MAX:
        return body
    stages = [msgspec.structs.replace(stage, reruns={}) for stage in brief.stages[:10]]
    brief = msgspec.structs.replace(brief, params={}, command=brief.command[:_TEXT_MAX], stages=stages)
    return msgspec.json.encode(msgspec.structs.replace(webhook, data=public_fields(brief)))


def _shortened(error: JobError | None) -> JobError | None:
    if error is None:
        return None
    traceback = None
    if error.traceback:
        # Keep the end, which shows the cause.
        traceback = error.traceback[-_TRACEBACK_MAX:]
    return msgspec.structs.replace(error, message=error.message[:_TEXT_MAX], traceback=traceback)


def summary_line(notification: Notification, status: JobStatus) -> str:
    seconds = max(0, notification.at_ms - parse_rfc3339(status.submitted_at)) / 1000
    verb = "runs" if notification.event == "running" else notification.event
    text = f"{status.name} {verb} after {seconds:.1f} s"
    if status.error is not None:
        # A message may quote a record, and chat tools obey markup such as <!channel> in it.
        return f"{text} ({status.error.kind})"
    return text


def signature(secret: str, id: str, timestamp: int, body: bytes) -> str:
    """Return the value of the webhook-signature header. `secret` is "whsec_" followed by the base64-encoded key.

    Raises SpecError without revealing the secret.
    """
    try:
        key = base64.b64decode(secret.strip().removeprefix(_SECRET_PREFIX), validate=True)
    except binascii.Error, ValueError:
        raise SpecError("secret_file must contain whsec_ followed by the key in base64") from None
    signed = f"{id}.{timestamp}.".encode() + body
    return f"v1,{base64.b64encode(hmac.digest(key, signed, hashlib.sha256)).decode()}"
