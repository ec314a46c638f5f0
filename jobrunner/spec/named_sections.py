"""Settings tables with user-chosen names: [queues.NAME] and [notify.NAME].

A queue has a share of the slots; the queue `default` always exists. A sink is an external service that receives job
notifications.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, get_args
from urllib.parse import urlsplit

import msgspec

from jobrunner.errors import SpecError
from jobrunner.spec.setting_keys import check_name, merge_tables, shown_value
from jobrunner.spec.settings import NotificationEvent, QueueSection, SinkSection

CONF_EXAMPLE = """\
# Queues, each with a share of the slots: see docs/sharing.md. The queue `default` always exists. Example:
#   [queues.etl]
#   share = 0.5       # guaranteed share of all slots: a number from 0 to 1
#   share_max = 0.8   # maximum share, even if other slots are free: a number above 0, at most 1
"""
_QUEUE_KEYS = {"share": "a number from 0 to 1", "share_max": "a number above 0, at most 1"}


def merge_queues(layers: Sequence[Mapping[str, Any]], origin: Callable[[str], str]) -> dict[str, QueueSection]:
    """Merge the queue tables of several settings layers. See `merge_tables`. Raises SpecError."""
    merged = merge_tables("queues", layers, origin, _read_queue_value)
    queues = {name: QueueSection(**values) for name, values in merged.items()}
    check_queues(queues)
    return queues


def _read_queue_value(path: str, key: str, value: object) -> float:
    if key not in _QUEUE_KEYS:
        raise SpecError(f"{path}: no such key, allowed: {', '.join(_QUEUE_KEYS)}")
    try:
        return msgspec.convert(value, float, strict=False)
    except msgspec.ValidationError:
        raise SpecError(f"{path}: found {shown_value(value)}, allowed: {_QUEUE_KEYS[key]}") from None


def check_queues(queues: Mapping[str, QueueSection], source: str = "") -> None:
    """Validate queue names and shares. `source` names the file in errors. Raises SpecError."""
    prefix = f"{source}: " if source else ""
    for name, queue in queues.items():
        check_name("queues", name, prefix)
        if not 0 <= queue.share <= 1:
            raise SpecError(f"{prefix}queues.{name}.share: found {queue.share:g}, allowed: {_QUEUE_KEYS['share']}")
        if not 0 < queue.share_max <= 1:
            found = f"found {queue.share_max:g}, allowed: {_QUEUE_KEYS['share_max']}"
            raise SpecError(f"{prefix}queues.{name}.share_max: {found}")
        if queue.share > queue.share_max:
            found = f"found {queue.share:g}, allowed: at most share_max, which is {queue.share_max:g}"
            raise SpecError(f"{prefix}queues.{name}.share: {found}")
    total = sum(queue.share for queue in queues.values())
    if total > 1 + 1e-9:
        raise SpecError(f"{prefix}queues: found shares that add up to {total:g}, allowed: at most 1")


def queues_toml(queues: Mapping[str, QueueSection]) -> str:
    """Format the queues as TOML tables."""
    return "".join(
        f"\n[queues.{name}]\nshare = {queue.share!r}\nshare_max = {queue.share_max!r}\n"
        for name, queue in queues.items()
    )


SINKS_EXAMPLE = """\
# Services that receive job notifications: see docs/monitoring.md. Example:
#   [notify.oncall]
#   kind = "webhook"                      # or openlineage, otlp
#   url = "https://example.com/jobs"
#   secret_file = "/etc/jobrunner/oncall" # on every master: signs webhooks; a bearer token for other kinds
#   on = ["failed", "killed"]             # any of running, committed, failed, killed; default: the last three
#   ui_url = "https://jobs.example.com"   # base URL of the web UI, for job links in webhooks
#   namespace = "jobrunner"               # job namespace for openlineage
"""
_ENDS: tuple[NotificationEvent, ...] = ("committed", "failed", "killed")
_SINK_KEYS = {
    "kind": "one of webhook, openlineage, otlp",
    "url": "an address that begins with http:// or https://",
    "secret_file": "the path of a file on every master",
    "on": f"a list of {', '.join(get_args(NotificationEvent))}",
    "namespace": "text",
    "ui_url": "the URL of the web UI",
}


def merge_sinks(layers: Sequence[Mapping[str, Any]], origin: Callable[[str], str]) -> dict[str, SinkSection]:
    """Merge the sink tables of several settings layers. See `merge_tables`. Raises SpecError."""
    merged = merge_tables("notify", layers, origin, _read_sink_value)
    sinks = {name: SinkSection(**values) for name, values in merged.items()}
    check_sinks(sinks)
    return sinks


def _read_sink_value(path: str, key: str, value: object) -> object:
    if key not in _SINK_KEYS:
        raise SpecError(f"{path}: no such key, allowed: {', '.join(_SINK_KEYS)}")
    if key == "on" and isinstance(value, str):  # From a flag or the environment.
        value = [word.strip() for word in value.split(",") if word.strip()]
    try:
        return getattr(msgspec.convert({key: value}, SinkSection), key)
    except msgspec.ValidationError:
        raise SpecError(f"{path}: found {shown_value(value)}, allowed: {_SINK_KEYS[key]}") from None


def check_sinks(sinks: Mapping[str, SinkSection], source: str = "") -> None:
    """Validate sink names and URLs. `source` names the file in errors. Raises SpecError.

    Errors never include the URL, because it may contain a secret.
    """
    prefix = f"{source}: " if source else ""
    for name, sink in sinks.items():
        check_name("notify", name, prefix)
        try:
            url = urlsplit(sink.url)
            is_right = url.scheme in ("http", "https") and bool(url.hostname) and url.port != 0
        except ValueError:
            is_right = False
        if not is_right:
            found = "found another"
            if not sink.url:
                found = "found none"
            raise SpecError(f"{prefix}notify.{name}.url: {found}, allowed: {_SINK_KEYS['url']}")


def events_of(sink: SinkSection) -> tuple[NotificationEvent, ...]:
    """Return the events that a sink subscribes to. By default, OpenLineage also receives job starts."""
    return sink.on or (("running", *_ENDS) if sink.kind == "openlineage" else _ENDS)


def sinks_toml(sinks: Mapping[str, SinkSection]) -> str:
    """Format the sinks as TOML tables."""
    tables = []
    for name, sink in sinks.items():
        rows = [f"{key} = {json.dumps(value)}".replace("\x7f", "\\u007f")
                for key, value in msgspec.to_builtins(sink).items()]  # fmt: skip
        tables.append("\n".join([f"\n[notify.{name}]", *rows, ""]))
    return "".join(tables)
