"""Validated settings as frozen structs, for code that must not import pydantic.

Do not edit: `python .ci/generate_settings.py` writes this module from `models.py`.
"""

# fmt: off

from typing import Literal

import msgspec

NotificationEvent = Literal["running", "committed", "failed", "killed"]
TextCompression = Literal["none", "gzip", "zstd", "bz2", "deflate", "snappy"]


class ClusterSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    masters: int = 3
    workers: int = 2
    consensus: Literal["raft", "paxos"] = "raft"
    commit_quorum: int = 0
    preferred_leaders: str = ""
    host: str = "127.0.0.1"
    bind: str = ""
    tls_ca: str = ""
    tls_cert: str = ""
    tls_key: str = ""
    join_timeout_ms: int = 600_000
    start_timeout_ms: int = 30_000
    idle_ms: int = 180_000


class RaftSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    heartbeat_ms: int = 50
    election_ms: int = 500
    replace_after_ms: int = 0
    segment_bytes_max: int = 16_777_216
    sync_hang_ms: int = 5_000
    snapshot_bytes: int = 4_194_304
    snapshot_entries: int = 100_000
    trailing_entries: int = 10_000
    check_ms: int = 1_000


class SessionSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    ttl_ms: int = 5_000
    heartbeat_ms: int = 1_000
    beacon_ms: int = 200


class AttemptSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    failures_max: int = 4
    losses_max: int = 8
    access_timeout_ms: int = 300_000
    timeout_ms: int = 600_000
    log_bytes_max: int = 1_048_576
    show_record: bool = True
    memory_bytes: int = 0
    slot_attempts_max: int = 1_000
    speculation_percent: int = 10


class ShuffleSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    buffer_bytes_max: int = 67_108_864
    batch_rows_max: int = 16_384
    fetch_timeout_ms: int = 10_000
    compression: Literal["auto", "lz4", "zstd", "none"] = "auto"
    coalesce_bytes: int = 262_144


class InputSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    split_bytes: int = 33_554_432
    split_files_max: int = 10_000
    directory_checks: Literal["fail", "warn"] = "fail"
    errors: Literal["surrogateescape", "replace", "strict"] = "strict"
    encoding: str = ""
    line_bytes_max: int = 268_435_456
    bad_records: Literal["fail", "skip", "keep"] = "fail"
    bad_records_max: int = 1_000
    consecutive_failures_max: int = 1_000


class OutputSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    publish_attempts_max: int = 10
    retry_ms: int = 500
    commit_timeout_ms: int = 3_600_000
    commit: str = "auto"
    trusted_mounts: str = ""
    compression: Literal["none", "gzip", "zstd", "bz2", "deflate", "snappy"] = "none"
    regroup_bytes: int = 134_217_728
    temporary_url: str = ""
    temporary_ttl_ms: int = 3_600_000
    external_lock: str = ""


class ResumeSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    bytes_max: int = 53_687_091_200
    expiry_ms: int = 604_800_000
    key_file: str = ""


class StorageSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    config_dir: str = ""


class WorkerSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    host: str = ""
    port: int = 0
    bind: str = ""
    slots: int = 0
    memory_bytes: int = 0
    gpus: str = ""
    import_timeout_ms: int = 60_000
    queue_max: int = 512
    avoid_ms: int = 60_000
    retry_wait_ms: int = 600_000
    logs_url: str = ""
    logs_kept: Literal["failed", "all"] = "failed"
    grace_ms: int = 25_000
    stop_timeout_ms: int = 2_000
    disk_bytes: int = 0


class SharingSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    aging_ms: int = 300_000


class LocksSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    ttl_ms: int = 10_000
    delay_ms: int = 1_000
    kv_bytes_max: int = 67_108_864
    history_bytes_max: int = 8_388_608


class RaySection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    namespace: str = "jobrunner"
    directory: str = "/var/tmp/jobrunner-{uid}"
    runtime_env: str = ""
    worker_resources: str = ""
    worker_labels: str = ""
    bind: Literal["auto", "loopback", "node"] = "auto"
    slots_min: int = 0
    workers_max: int = 0
    idle_ms: int = 10_000
    lease_ms: int = 5_000
    retry_wait_ms: int = 30_000
    drain_margin_ms: int = 5_000
    reconnect_timeout_s: int = 3_600


class WebSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    listen: str = ""
    hosts: str = ""
    tls_cert: str = ""
    tls_key: str = ""
    stalled_ms: int = 600_000


class LimitsSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    job_bytes_max: int = 4_194_304
    job_data_bytes_max: int = 17_179_869_184
    jobs_running_max: int = 1_000
    jobs_kept_max: int = 1_000
    tasks_max: int = 1_000_000
    plan_entries_max: int = 30_000
    connect_timeout_ms: int = 60_000
    call_timeout_ms: int = 10_000


class QueueSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    share: float = 0.0
    share_max: float = 1.0


class SinkSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    kind: Literal["webhook", "openlineage"] = "webhook"
    url: str = ""
    secret_file: str = ""
    on: tuple[Literal["running", "committed", "failed", "killed"], ...] = ()
    namespace: str = "jobrunner"
    ui_url: str = ""

    @property
    def events(self) -> tuple[NotificationEvent, ...]:
        """The events that the sink subscribes to."""
        if self.on:
            return self.on
        if self.kind == "openlineage":
            return ("running", "committed", "failed", "killed")
        return ("committed", "failed", "killed")


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    cluster: ClusterSection = ClusterSection()
    raft: RaftSection = RaftSection()
    session: SessionSection = SessionSection()
    attempt: AttemptSection = AttemptSection()
    shuffle: ShuffleSection = ShuffleSection()
    input: InputSection = InputSection()
    output: OutputSection = OutputSection()
    storage: StorageSection = StorageSection()
    resume: ResumeSection = ResumeSection()
    worker: WorkerSection = WorkerSection()
    sharing: SharingSection = SharingSection()
    locks: LocksSection = LocksSection()
    ray: RaySection = RaySection()
    web: WebSection = WebSection()
    limits: LimitsSection = LimitsSection()
    queues: dict[str, QueueSection] = {}
    notify: dict[str, SinkSection] = {}

    @property
    def probe_timeout_s(self) -> float:
        """The time in which a daemon must accept a new connection and answer a small request, or count as down.

        TCP, TLS, the token check, the RPC handshake and the request take five round trips. Each is shorter than the
        election timeout, or else the masters could not elect a leader.
        """
        return max(6 * self.raft.election_ms, self.limits.call_timeout_ms / 4) / 1000
