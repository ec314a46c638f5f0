"""Every setting, with its default, bounds and description. `validator` checks users' values against them.

Only a process that must validate imports this module, because pydantic is slow to import and large. All other code
reads the structs in `structs.py`, which have the same names, fields and properties. After a change here, run
`python .ci/generate_settings.py` to rewrite that module and the files in `conf/`.

A name gives the unit of its setting, as in `heartbeat_ms` or `buffer_bytes_max`. The plan of a job embeds the sections
that tasks read: attempt, input, output, shuffle and storage.
"""

import re
from typing import Literal
from urllib.parse import urlsplit

from pydantic import BaseModel, ConfigDict, Field, ValidationInfo, field_validator
from pydantic_core import PydanticCustomError

_TABLE_NAME = re.compile(r"[A-Za-z0-9_-]{1,64}")
_SHARED_LOCATION = re.compile(r"(/.*|\w+://[^@]+)?")
_ROUNDING_ERROR = 1e-9
TextCompression = Literal["none", "gzip", "zstd", "bz2", "deflate", "snappy"]


class Section(BaseModel):
    """A table of a settings file."""

    model_config = ConfigDict(extra="forbid", validate_default=True)

    @field_validator("*", mode="before")
    @classmethod
    def _refuse_boolean(cls, value: object, info: ValidationInfo) -> object:
        """Reject a boolean for a numeric setting. pydantic would accept true as 1."""
        field = cls.model_fields[str(info.field_name)]
        if isinstance(value, bool) and field.annotation is not bool:
            raise PydanticCustomError("boolean", "not a boolean")
        return value


class ClusterSection(Section):
    masters: int = Field(default=3, ge=1, le=7, description="number of masters; 3 tolerate one failure, 5 tolerate two")
    workers: int = Field(default=2, ge=0, description="worker agents that `cluster up` starts")
    consensus: Literal["raft", "paxos"] = Field(
        default="raft",
        description="the masters' consensus protocol, fixed when the cluster is created; [raft] applies to both",
    )
    commit_quorum: int = Field(
        default=0,
        ge=0,
        description="with paxos, the masters that must store a write, from 2 to a majority; the election quorum grows "
        "as it shrinks; fixed when the cluster is created; 0: a majority",
    )
    preferred_leaders: str = Field(
        default="",
        description='with paxos, the ids of the masters that lead whenever they can, such as "0,1"; empty: any master',
    )
    host: str = Field(
        default="127.0.0.1", description="address that daemons bind and advertise; non-loopback addresses require TLS"
    )
    bind: str = Field(
        default="",
        description="address or address:port on which a master listens, such as 0.0.0.0; empty: its advertised address",
    )
    tls_ca: str = Field(
        default="",
        description="certificate file of the cluster's CA; with tls_cert and tls_key, enables TLS everywhere",
    )
    tls_cert: str = Field(default="", description="certificate file signed by that CA, for mutual TLS")
    tls_key: str = Field(default="", description="private key file for tls_cert")
    join_timeout_ms: int = Field(
        default=600_000, ge=100, description="timeout for a new master to catch up with the log"
    )
    start_timeout_ms: int = Field(default=30_000, ge=100, description="startup timeout")
    idle_ms: int = Field(
        default=180_000,
        ge=0,
        le=86_400_000,
        description="how long a Python program keeps the cluster that it has started for its next run; 0: not at all",
    )


class RaftSection(Section):
    """Timeouts and sizes of the replicated log, with either protocol."""

    heartbeat_ms: int = Field(default=50, ge=5, description="interval of the leader's heartbeats")
    election_ms: int = Field(
        default=500,
        ge=50,
        description="election timeout, randomized between this and twice this; a daemon counts as down if it does not "
        "answer within 6 times this, or a quarter of limits.call_timeout_ms if that is longer",
    )
    replace_after_ms: int = Field(
        default=0,
        ge=0,
        description="how long a master must be unreachable before a new one with the same id may replace it; 0: only "
        "an operator replaces masters",
    )
    segment_bytes_max: int = Field(default=16_777_216, ge=4096, description="size at which a log segment is closed")
    sync_hang_ms: int = Field(
        default=5_000, ge=100, description="a disk sync longer than this makes a leader step down"
    )
    snapshot_bytes: int = Field(
        default=4_194_304,
        ge=4096,
        description="size of the log applied between snapshots, which bounds replay on restart; raised to half the "
        "last snapshot's size if that is larger",
    )
    snapshot_entries: int = Field(default=100_000, ge=10, description="entries applied between snapshots")
    trailing_entries: int = Field(
        default=10_000, ge=0, description="entries retained after compaction, so that slow followers need no snapshot"
    )
    check_ms: int = Field(
        default=1_000,
        ge=0,
        description="interval of the incremental corruption check; a master whose state differs from the majority's "
        "stops; 0: disabled",
    )


class SessionSection(Section):
    ttl_ms: int = Field(default=5_000, ge=200, description="time without a heartbeat after which a worker is lost")
    heartbeat_ms: int = Field(default=1_000, ge=20, description="worker heartbeat interval in a small cluster")
    beacon_ms: int = Field(
        default=200, ge=20, description="interval of the leader's announcements to clients and workers"
    )


class AttemptSection(Section):
    failures_max: int = Field(default=4, ge=1, description="failed attempts caused by one task before the job fails")
    losses_max: int = Field(
        default=8, ge=1, description="workers lost unexpectedly while running one task before the job fails"
    )
    access_timeout_ms: int = Field(
        default=300_000,
        ge=0,
        description="how long a job waits for a lost worker or mount if no other worker can access its paths",
    )
    timeout_ms: int = Field(
        default=600_000,
        ge=100,
        description="an attempt is killed after this long without reading or writing a record or calling progress()",
    )
    log_bytes_max: int = Field(
        default=1_048_576, ge=4096, description="limit for each of stdout and stderr; the excess is counted and dropped"
    )
    show_record: bool = Field(
        default=True, description="store the first 500 characters of a failing record on the masters"
    )
    memory_bytes: int = Field(
        default=0, ge=0, description="memory limit for an attempt's processes; 0: worker.memory_bytes / slots"
    )
    slot_attempts_max: int = Field(default=1_000, ge=1, description="attempts after which a slot process is replaced")
    speculation_percent: int = Field(
        default=10,
        ge=0,
        le=100,
        description="share of a job's tasks (at least 10 tasks) that may get a speculative attempt on another worker; "
        "0: disabled, for functions that must not run twice concurrently",
    )


class ShuffleSection(Section):
    buffer_bytes_max: int = Field(
        default=67_108_864,
        ge=65_536,
        description="map output or reduce input buffered per slot before spilling; reduced if attempt.memory_bytes is "
        "small",
    )
    batch_rows_max: int = Field(default=16_384, ge=16, description="rows in one record batch")
    fetch_timeout_ms: int = Field(
        default=10_000, ge=100, description="time without data from a block server before a fetch is retried"
    )
    compression: Literal["auto", "lz4", "zstd", "none"] = Field(
        default="auto",
        description="block file compression; auto: zstd between hosts; on one machine, none if the files fit in its "
        "memory, else lz4",
    )
    coalesce_bytes: int = Field(
        default=262_144,
        ge=0,
        description="without reducers=, a reduce stage that calls no function of yours gets at most one task for this "
        "many bytes in block files; 0: partitions are never coalesced",
    )


class InputSection(Section):
    split_bytes: int = Field(
        default=33_554_432,
        ge=1,
        description="input split size; small files are combined; if unset, splits shrink to fill the slots, "
        "and grow for input above 128 GiB, and up "
        "to 4 times for batch functions with a built-in reducer, provided that 4 splits remain per slot",
    )
    split_files_max: int = Field(default=10_000, ge=1, description="small files combined into one split")
    directory_checks: Literal["fail", "warn"] = Field(
        default="fail",
        description="policy for directories that are incomplete, belong to a Delta, Iceberg or Hudi table, or do not "
        "match their manifest: reject the job, or warn and read the files as they are",
    )
    errors: Literal["surrogateescape", "replace", "strict"] = Field(
        default="strict",
        description="policy for undecodable bytes: pass them through unchanged, replace them, or make a bad record",
    )
    encoding: str = Field(
        default="",
        description="text encoding, such as latin-1 or utf-16-le; empty: UTF-8, unless there is a byte order mark",
    )
    line_bytes_max: int = Field(
        default=268_435_456,
        ge=1024,
        le=1_610_612_736,
        description="maximum line length; a longer line fails the attempt; a line needs up to 6 times its size in "
        "memory, and a quoted CSV field 12 times",
    )
    bad_records: Literal["fail", "skip", "keep"] = Field(
        default="fail",
        description="policy for unreadable records: fail the job, count and skip them, or keep them with the output",
    )
    bad_records_max: int = Field(
        default=1_000,
        ge=1,
        description="records that may be skipped before the job fails, including those for which a function raised; "
        "the option max_error_rate replaces it",
    )
    consecutive_failures_max: int = Field(
        default=1_000,
        ge=1,
        description="the job fails once a function has failed for this many records in a row in one slot",
    )


class OutputSection(Section):
    publish_attempts_max: int = Field(
        default=10, ge=1, description="attempts to publish the output after transient errors"
    )
    retry_ms: int = Field(default=500, ge=1, description="delay between publish attempts")
    commit_timeout_ms: int = Field(
        default=3_600_000,
        ge=0,
        description="how long an interrupted publication waits for a worker that can access the output",
    )
    commit: str = Field(
        default="auto", description="preferred committer: auto (the store's best) or manifest (leave files in place)"
    )
    trusted_mounts: str = Field(
        default="",
        description="comma-separated mount points that may hold outputs and checkpoints although their type is "
        "refused; you vouch that they rename directories atomically",
    )
    compression: TextCompression = Field(
        default="none",
        description="compression of line-based output, which adds a suffix; csv and jsonl allow only gzip and zstd",
    )
    regroup_bytes: int = Field(
        default=134_217_728,
        ge=0,
        description="with partition_by after a shuffle, the uncompressed size of a partition's rows above which it "
        "gets another file; 0: do not regroup rows, so that each task writes a file to each partition",
    )
    temporary_url: str = Field(
        default="",
        description="absolute path or URL that clients share with the workers, for the results of show and collect",
    )
    temporary_ttl_ms: int = Field(
        default=3_600_000,
        ge=1_000,
        description="time after its job at which workers delete a result that is left there",
    )
    external_lock: str = Field(
        default="",
        description="lock service in which a job locks its output against external tools: zookeeper://host:port/path, "
        "etcd://... or consul://...; empty: none",
    )

    @field_validator("temporary_url")
    @classmethod
    def _check_temporary_url(cls, url: str) -> str:
        if not _SHARED_LOCATION.fullmatch(url):
            raise ValueError("must be an absolute path, or a URL without a user or password")
        return url


class ResumeSection(Section):
    bytes_max: int = Field(
        default=53_687_091_200,
        ge=0,
        description="finished work kept for --resume on each worker, or in the user's cache; the oldest is deleted "
        "first; 0: keep none, except in a checkpoint",
    )
    expiry_ms: int = Field(
        default=604_800_000, ge=1, description="how long work is kept after its last task, also in a checkpoint"
    )
    key_file: str = Field(
        default="",
        description="the submitter's secret that signs a remote checkpoint, or one that others can write to; created "
        "if it is missing; empty: ~/.config/jobrunner/checkpoint.key",
    )


class StorageSection(Section):
    config_dir: str = Field(
        default="",
        description="fsspec configuration directory on every host, with options and credentials; empty: fsspec's "
        "default",
    )


class WorkerSection(Section):
    host: str = Field(
        default="",
        description="host or host:port that `jobrunner worker` advertises; empty: its address on the route to a master",
    )
    port: int = Field(
        default=0, ge=0, le=65_535, description="port of `jobrunner worker`, for firewalls; 0: any free port"
    )
    bind: str = Field(
        default="",
        description="address or address:port on which a worker listens, such as 0.0.0.0; empty: its advertised address",
    )
    slots: int = Field(
        default=0,
        ge=0,
        description="concurrent attempts; 0: the CPU count, which `cluster up` divides among its workers",
    )
    memory_bytes: int = Field(
        default=0,
        ge=0,
        description="total memory of all attempts, divided among slots; 0: 3/4 of the machine's or container's",
    )
    gpus: str = Field(
        default="", description="the host's GPUs, as in CUDA_VISIBLE_DEVICES; none: no GPUs; empty: detect them"
    )
    import_timeout_ms: int = Field(default=60_000, ge=100, description="timeout for importing a job's modules")
    queue_max: int = Field(
        default=512,
        ge=0,
        le=1_024,
        description="attempts prefetched per slot, so that slots need not wait for the masters",
    )
    avoid_ms: int = Field(
        default=60_000,
        ge=0,
        description="how long a worker gets no new tasks after tasks failed or ran slowly there but not elsewhere; "
        "doubles on each consecutive occurrence; 0: disabled",
    )
    retry_wait_ms: int = Field(
        default=600_000,
        ge=0,
        description="how long a failed task waits for a busy worker on which it has not failed; doubles with each of "
        "its failures",
    )
    logs_url: str = Field(
        default="",
        description="URL to which workers archive the logs of finished attempts, such as s3://bucket/logs; empty: "
        "disabled",
    )
    logs_kept: Literal["failed", "all"] = Field(
        default="failed", description="the attempts whose logs are copied to worker.logs_url"
    )
    grace_ms: int = Field(
        default=25_000, ge=0, description="how long a worker may drain after SIGTERM before it stops; 0: no draining"
    )
    stop_timeout_ms: int = Field(default=2_000, ge=10, description="how long a stopping agent waits for its slots")
    disk_bytes: int = Field(
        default=0,
        ge=0,
        description="limit on a worker's map output, spills, kept work and logs, which it treats as the size of its "
        "disk; 0: the whole disk",
    )


class SharingSection(Section):
    aging_ms: int = Field(
        default=300_000,
        ge=100,
        description="a job that waits this long without a slot goes first; at most one job per interval",
    )


class LocksSection(Section):
    ttl_ms: int = Field(
        default=10_000,
        ge=100,
        description="default session TTL: time without a keepalive after which a client loses its locks",
    )
    delay_ms: int = Field(
        default=1_000, ge=0, description="default lock delay: how long a lock stays unavailable after its holder fails"
    )
    kv_bytes_max: int = Field(default=67_108_864, ge=4096, description="total size of the key-value store")
    history_bytes_max: int = Field(
        default=8_388_608, ge=4096, description="size of the change history retained for watches"
    )


class RaySection(Section):
    namespace: str = Field(default="jobrunner", description="Ray namespace of the daemons' actors")
    directory: str = Field(
        default="/var/tmp/jobrunner-{uid}",
        description="data directory of the daemons on each node, which other users must not be able to change; {node} "
        "is the Ray node id, and {uid} the user's id",
    )
    runtime_env: str = Field(
        default="", description="runtime environment of the actors, as JSON: working_dir, pip, env_vars"
    )
    worker_resources: str = Field(
        default="",
        description='other resources of a worker, as JSON: {"ssd": 1}; each slot reserves its share of them, or all '
        "of them unless worker.slots is set",
    )
    worker_labels: str = Field(
        default="", description='labels of nodes that workers may run on, as JSON: {"zone": "a"}'
    )
    bind: Literal["auto", "loopback", "node"] = Field(
        default="auto",
        description="where daemons listen; auto: on loopback if jobrunner has started Ray, else on the node's address "
        "with TLS; certificates are generated unless cluster.tls_* is set",
    )
    slots_min: int = Field(default=0, ge=0, description="slots that an idle cluster keeps, so that jobs start at once")
    workers_max: int = Field(
        default=0, ge=0, description="most workers with slots; 0: the option workers, or else no limit"
    )
    idle_ms: int = Field(default=10_000, ge=0, description="idle time after which a CPU goes back to Ray")
    lease_ms: int = Field(
        default=5_000, ge=0, description="how long a new slot gets tasks before it may go to a tenant or job that waits"
    )
    retry_wait_ms: int = Field(
        default=30_000,
        ge=0,
        description="how long a failed task waits for Ray to reserve another node or GPU, not counting the time in "
        "which Ray is starting a node",
    )
    drain_margin_ms: int = Field(
        default=5_000, ge=0, description="how long before a draining node's deadline its worker stops, even if busy"
    )
    reconnect_timeout_s: int = Field(
        default=3_600,
        ge=60,
        description="how long nodes of a Ray cluster started by jobrunner survive without their head",
    )


class WebSection(Section):
    listen: str = Field(
        default="",
        description="additional host:port on which each master serves the web UI and REST; empty: only its own port",
    )
    hosts: str = Field(
        default="",
        description="comma-separated host names that browsers use, such as jobs.example.com; the master's own "
        "addresses always work",
    )
    tls_cert: str = Field(
        default="",
        description="certificate file for web.listen, from a CA that browsers trust; required except on loopback",
    )
    tls_key: str = Field(default="", description="private key file for tls_cert")
    stalled_ms: int = Field(
        default=600_000, ge=1_000, description="a running job counts as stalled if no task finishes for this long"
    )


class LimitsSection(Section):
    job_bytes_max: int = Field(
        default=4_194_304, ge=65_536, description="size of one job's code and other small data in the masters' log"
    )
    job_data_bytes_max: int = Field(
        default=17_179_869_184,
        ge=0,
        description="total size of one job's items, standard input, large files and file list, on each master's disk",
    )
    jobs_running_max: int = Field(default=1_000, ge=1, description="unfinished jobs before submissions are rejected")
    jobs_kept_max: int = Field(
        default=1_000, ge=1, description="finished jobs retained; resubmitting an evicted job runs it again"
    )
    tasks_max: int = Field(default=1_000_000, ge=1, description="tasks in one stage")
    plan_entries_max: int = Field(
        default=30_000,
        ge=0,
        description="input files plus splits that every worker receives; with more, each task fetches its own split",
    )
    connect_timeout_ms: int = Field(default=60_000, ge=100, description="how long a client tries to reach the cluster")
    call_timeout_ms: int = Field(
        default=10_000, ge=100, description="timeout of one RPC, and of authenticating a new connection"
    )


class QueueSection(Section):
    """A table [queues.NAME]: a queue's part of all slots. The queue `default` always exists."""

    share: float = Field(default=0.0, ge=0, le=1, description="guaranteed share of all slots")
    share_max: float = Field(default=1.0, gt=0, le=1, description="maximum share, even if other slots are free")

    @field_validator("share_max")
    @classmethod
    def _check_share_max(cls, share_max: float, info: ValidationInfo) -> float:
        share = info.data.get("share", 0.0)  # Missing if it is invalid.
        if share_max < share:
            raise ValueError(f"must be at least the queue's share of {share:g}, not {share_max:g}")
        return share_max


NotificationEvent = Literal["running", "committed", "failed", "killed"]  # Job states that trigger a notification.


class SinkSection(Section):
    """A table [notify.NAME]: an external service that receives notifications about jobs."""

    kind: Literal["webhook", "openlineage"] = Field(default="webhook", description="the service's protocol")
    url: str = Field(default="", description="the service's address, which begins with http:// or https://")
    secret_file: str = Field(
        default="", description="file on every master that signs webhooks; a bearer token for openlineage"
    )
    on: tuple[NotificationEvent, ...] = Field(
        default=(), description="empty: every end of a job; for openlineage, starts too"
    )
    namespace: str = Field(default="jobrunner", description="job namespace for openlineage")
    ui_url: str = Field(default="", description="base URL of the web UI, for job links in webhooks")

    @field_validator("on", mode="before")
    @classmethod
    def _split_events(cls, value: object) -> object:
        """Split a comma-separated string, as given by a flag or an environment variable."""
        if isinstance(value, str):
            return [word.strip() for word in value.split(",") if word.strip()]
        return value

    @field_validator("url")
    @classmethod
    def _check_url(cls, url: str) -> str:
        """Require an HTTP or HTTPS address. The error omits the URL, which may contain a secret."""
        if _is_web_address(url):
            return url
        raise ValueError("must be an address that begins with http:// or https://")

    @property
    def events(self) -> tuple[NotificationEvent, ...]:
        """The events that the sink subscribes to."""
        if self.on:
            return self.on
        if self.kind == "openlineage":
            return ("running", "committed", "failed", "killed")
        return ("committed", "failed", "killed")


def _is_web_address(url: str) -> bool:
    try:
        parts = urlsplit(url)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False


class Settings(Section):
    """All settings. `queues` holds the [queues.NAME] tables, and `notify` the [notify.NAME] tables."""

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

    @field_validator("queues", "notify")
    @classmethod
    def _check_names(cls, tables: dict[str, Section]) -> dict[str, Section]:
        for name in tables:
            if not _TABLE_NAME.fullmatch(name):
                raise ValueError(f"must have names of up to 64 letters, digits, _ and -, not {name!r}")
        return tables

    @field_validator("queues")
    @classmethod
    def _check_total_share(cls, queues: dict[str, QueueSection]) -> dict[str, QueueSection]:
        total = sum(queue.share for queue in queues.values())
        if total > 1 + _ROUNDING_ERROR:
            raise ValueError(f"must have shares that add up to at most 1, not {total:g}")
        return queues

    @property
    def probe_timeout_s(self) -> float:
        """The time in which a daemon must accept a new connection and answer a small request, or count as down.

        TCP, TLS, the token check, the RPC handshake and the request take five round trips. Each is shorter than the
        election timeout, or else the masters could not elect a leader.
        """
        return max(6 * self.raft.election_ms, self.limits.call_timeout_ms / 4) / 1000
