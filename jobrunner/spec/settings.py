"""Every timeout and limit, with its default, unit and description. Config files, flags and docs derive from it.

Each field is `Annotated[type, about("reason", unit=..., ge=..., le=...)]`. A test checks that `conf/*.toml` is current.

The plan of a job embeds the sections that tasks read: attempt, input, output, shuffle and storage.
"""

from typing import Annotated, Literal

import msgspec


class SettingInfo(msgspec.Struct, frozen=True):
    """Description, unit and bounds of one setting."""

    reason: str
    unit: str = ""
    ge: int | None = None
    le: int | None = None


def about(reason: str, *, unit: str = "", ge: int | None = None, le: int | None = None) -> SettingInfo:
    return SettingInfo(reason, unit, ge, le)


class Section(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    pass


class ClusterSection(Section, frozen=True):
    masters: Annotated[int, about("number of masters; 3 tolerate one failure, 5 tolerate two", ge=1, le=7)] = 3
    workers: Annotated[int, about("worker agents that `cluster up` starts", ge=0, le=1000)] = 2
    consensus: Annotated[
        Literal["raft", "paxos"],
        about("the masters' consensus protocol, fixed when the cluster is created; [raft] applies to both"),
    ] = "raft"
    commit_quorum: Annotated[
        int,
        about(
            "with paxos, the masters that must store a write, from 2 to a majority; the election quorum grows as it "
            "shrinks; fixed when the cluster is created; 0: a majority",
            ge=0,
        ),
    ] = 0
    preferred_leaders: Annotated[
        str, about('with paxos, the ids of the masters that lead whenever they can, such as "0,1"; empty: any master')
    ] = ""
    host: Annotated[str, about("address that daemons bind and advertise; non-loopback addresses require TLS")] = (
        "127.0.0.1"
    )
    bind: Annotated[
        str, about("address or address:port on which a master listens, such as 0.0.0.0; empty: its advertised address")
    ] = ""
    tls_ca: Annotated[
        str, about("certificate file of the cluster's CA; with tls_cert and tls_key, enables TLS everywhere")
    ] = ""
    tls_cert: Annotated[str, about("certificate file signed by that CA, for mutual TLS")] = ""
    tls_key: Annotated[str, about("private key file for tls_cert")] = ""
    join_timeout_ms: Annotated[int, about("timeout for a new master to catch up with the log", unit="ms", ge=100)] = (
        600_000
    )
    start_timeout_ms: Annotated[int, about("startup timeout", unit="ms", ge=100)] = 30_000


class RaftSection(Section, frozen=True):
    """Timeouts and sizes of the replicated log, with either protocol."""

    heartbeat_ms: Annotated[int, about("interval of the leader's heartbeats", unit="ms", ge=5)] = 50
    election_ms: Annotated[
        int,
        about(
            "election timeout, randomized between this and twice this; a daemon counts as down if it does not answer "
            "within 6 times this, or a quarter of limits.call_timeout_ms if that is longer",
            unit="ms",
            ge=50,
        ),
    ] = 500
    append_bytes_max: Annotated[
        int, about("size of the entries per message on the control connection", unit="bytes", ge=1024)
    ] = 65_536
    bulk_bytes_max: Annotated[
        int, about("size of the entries per message on the bulk connection", unit="bytes", ge=65_536)
    ] = 786_432
    inflight_max: Annotated[int, about("unacknowledged append messages per follower", ge=1)] = 64
    inflight_bytes_max: Annotated[
        int, about("size of the unacknowledged append messages per follower", unit="bytes", ge=1024)
    ] = 4_194_304
    replace_after_ms: Annotated[
        int,
        about(
            "how long a master must be unreachable before a new one with the same id may replace it; 0: only an "
            "operator replaces masters",
            unit="ms",
            ge=0,
        ),
    ] = 0
    proposals_bytes_max: Annotated[
        int, about("uncommitted bytes before proposals are refused", unit="bytes", ge=65_536)
    ] = 67_108_864
    segment_bytes_max: Annotated[int, about("size at which a log segment is closed", unit="bytes", ge=4096)] = (
        16_777_216
    )
    cache_bytes_max: Annotated[
        int, about("recent entries cached in memory; older ones are read from disk", unit="bytes", ge=65_536)
    ] = 33_554_432
    queue_bytes_max: Annotated[
        int, about("unsent bytes per peer connection before messages are dropped", unit="bytes", ge=1_048_576)
    ] = 8_388_608
    sync_hang_ms: Annotated[int, about("a disk sync longer than this makes a leader step down", unit="ms", ge=100)] = (
        5_000
    )
    snapshot_bytes: Annotated[
        int,
        about(
            "size of the log applied between snapshots, which bounds replay on restart; raised to half the last "
            "snapshot's size if that is larger",
            unit="bytes",
            ge=4096,
        ),
    ] = 4_194_304
    snapshot_entries: Annotated[int, about("entries applied between snapshots", ge=10)] = 100_000
    snapshot_chunk_bytes: Annotated[
        int, about("chunk size for sending a snapshot to a follower", unit="bytes", ge=4096, le=786_432)
    ] = 262_144
    trailing_entries: Annotated[
        int, about("entries retained after compaction, so that slow followers need no snapshot", ge=0)
    ] = 10_000
    check_ms: Annotated[
        int,
        about(
            "interval of the incremental corruption check; a master whose state differs from the majority's stops; 0: "
            "disabled",
            unit="ms",
            ge=0,
        ),
    ] = 1_000


class SessionSection(Section, frozen=True):
    ttl_ms: Annotated[int, about("time without a heartbeat after which a worker is lost", unit="ms", ge=200)] = 5_000
    heartbeat_ms: Annotated[int, about("worker heartbeat interval in a small cluster", unit="ms", ge=20)] = 1_000
    heartbeats_per_s_max: Annotated[
        int, about("cluster-wide heartbeat rate; above it, heartbeat_ms and ttl_ms are scaled up", ge=1)
    ] = 2_000
    beacon_ms: Annotated[
        int, about("interval of the leader's announcements to clients and workers", unit="ms", ge=20)
    ] = 200


class AttemptSection(Section, frozen=True, kw_only=True):
    failures_max: Annotated[int, about("failed attempts caused by one task before the job fails", ge=1)] = 4
    losses_max: Annotated[int, about("workers lost unexpectedly while running one task before the job fails", ge=1)] = 8
    access_timeout_ms: Annotated[
        int,
        about(
            "how long a job waits for a lost worker or mount if no other worker can access its paths", unit="ms", ge=0
        ),
    ] = 300_000
    timeout_ms: Annotated[
        int,
        about(
            "an attempt is killed after this long without reading or writing a record or calling progress()",
            unit="ms",
            ge=100,
        ),
    ] = 600_000
    log_bytes_max: Annotated[
        int, about("limit for each of stdout and stderr; the excess is counted and dropped", unit="bytes", ge=4096)
    ] = 1_048_576
    tail_bytes_max: Annotated[
        int, about("tail of a failed attempt's log that the masters store", unit="bytes", ge=256)
    ] = 16_384
    show_record: Annotated[bool, about("store the first 500 characters of a failing record on the masters")] = True
    memory_bytes: Annotated[
        int,
        about("private memory limit for an attempt's processes; 0: worker.memory_bytes / slots", unit="bytes", ge=0),
    ] = 0
    slot_attempts_max: Annotated[int, about("attempts after which a slot process is replaced", ge=1)] = 1_000
    speculation_percent: Annotated[
        int,
        about(
            "share of a job's tasks (at least 10 tasks) that may get a speculative attempt on another worker; 0: "
            "disabled, for functions that must not run twice concurrently",
            unit="%",
            ge=0,
            le=100,
        ),
    ] = 10


class ShuffleSection(Section, frozen=True, kw_only=True):
    buffer_bytes_max: Annotated[
        int,
        about(
            "map output or reduce input buffered per slot before spilling; reduced if attempt.memory_bytes is small",
            unit="bytes",
            ge=65_536,
        ),
    ] = 67_108_864
    merge_runs_max: Annotated[int, about("sorted runs merged at once", ge=2)] = 64
    batch_rows_max: Annotated[int, about("rows in one record batch", ge=16)] = 16_384
    record_bytes_max: Annotated[
        int,
        about(
            "largest encoded pair; a larger one fails the attempt with an error that names its key",
            unit="bytes",
            ge=65_536,
            le=1_073_741_824,
        ),
    ] = 268_435_456
    fetch_bytes_max: Annotated[int, about("bytes of map output in flight per reducer", unit="bytes", ge=65_536)] = (
        50_331_648
    )
    fetch_retries_max: Annotated[int, about("fetch attempts before map output is reported as lost", ge=1)] = 4
    fetch_timeout_ms: Annotated[
        int, about("time without data from a block server before a fetch is retried", unit="ms", ge=100)
    ] = 10_000
    compression: Annotated[
        Literal["auto", "lz4", "zstd", "none"],
        about(
            "block file compression; auto: none if all workers share one machine and the files fit in its memory, else"
            " lz4"
        ),
    ] = "auto"
    split_factor: Annotated[
        int,
        about("with a built-in reducer, split partitions that are this many times the median size; 0: disabled", ge=0),
    ] = 3
    split_bytes_min: Annotated[
        int, about("a partition with fewer bytes in block files is never split", unit="bytes", ge=1)
    ] = 33_554_432
    split_parts_max: Annotated[int, about("maximum number of parts per split partition", ge=2)] = 8


class InputSection(Section, frozen=True, kw_only=True):
    split_bytes: Annotated[
        int,
        about(
            "input split size; small files are combined; if unset, batch functions with a built-in reducer get splits "
            "up to 4 times larger, provided that 4 remain per slot",
            unit="bytes",
            ge=1,
        ),
    ] = 33_554_432
    split_files_max: Annotated[int, about("small files combined into one split", ge=1)] = 10_000
    locality: Annotated[bool, about("prefer to run maps on the hosts that store their input")] = True
    directory_checks: Annotated[
        Literal["fail", "warn"],
        about(
            "policy for directories that are incomplete, belong to a Delta, Iceberg or Hudi table, or do not match "
            "their manifest: reject the job, or warn and read the files as they are"
        ),
    ] = "fail"
    errors: Annotated[
        Literal["surrogateescape", "replace", "strict"],
        about("policy for undecodable bytes: pass them through unchanged, replace them, or fail the job"),
    ] = "surrogateescape"
    encoding: Annotated[
        str, about("text encoding, such as latin-1 or utf-16-le; empty: UTF-8, unless there is a byte order mark")
    ] = ""
    line_bytes_max: Annotated[
        int,
        about(
            "maximum line length; a longer line fails the attempt; a line needs up to 6 times its size in memory",
            unit="bytes",
            ge=1024,
            le=1_610_612_736,
        ),
    ] = 268_435_456
    bad_records: Annotated[
        Literal["fail", "skip", "keep"],
        about(
            "policy for unreadable records: fail the job, count and skip them, or keep them in the output's "
            "_bad_records/"
        ),
    ] = "fail"
    bad_records_max: Annotated[
        int,
        about(
            "records that may be skipped before the job fails, including those on which the map function raised", ge=1
        ),
    ] = 1_000


class OutputSection(Section, frozen=True):
    publish_attempts_max: Annotated[int, about("attempts to publish the output after transient errors", ge=1)] = 10
    retry_ms: Annotated[int, about("delay between publish attempts", unit="ms", ge=1)] = 500
    commit_timeout_ms: Annotated[
        int,
        about("how long an interrupted publication waits for a worker that can access the output", unit="ms", ge=0),
    ] = 3_600_000
    commit: Annotated[
        str,
        about("preferred committer: auto (the store's best), manifest (leave files in place), or a plugin's name"),
    ] = "auto"
    compression: Annotated[
        Literal["none", "gzip", "zstd", "bz2", "deflate", "snappy"],
        about("compression of line-based output, which adds a suffix; csv and jsonl allow only gzip and zstd"),
    ] = "none"
    regroup_bytes: Annotated[
        int,
        about(
            "with partition_by after a shuffle, the uncompressed size of a partition's rows above which it gets "
            "another file; 0: do not regroup rows, so that each task writes a file to each partition",
            unit="bytes",
            ge=0,
        ),
    ] = 134_217_728
    external_lock: Annotated[
        str,
        about(
            "lock service in which a job locks its output against external tools: zookeeper://host:port/path, "
            "etcd://... or consul://...; empty: none"
        ),
    ] = ""


class ResumeSection(Section, frozen=True):
    bytes_max: Annotated[
        int,
        about(
            "finished work kept for --resume on each worker, or in the user's cache; the oldest is deleted first; 0: "
            "keep none, except in a checkpoint",
            unit="bytes",
            ge=0,
        ),
    ] = 53_687_091_200
    expiry_ms: Annotated[
        int, about("how long work is kept after its last task, also in a checkpoint", unit="ms", ge=1)
    ] = 604_800_000
    key_file: Annotated[
        str,
        about(
            "the submitter's secret that signs a remote checkpoint, or one that others can write to; created if it is "
            "missing; empty: ~/.config/jobrunner/checkpoint.key"
        ),
    ] = ""


class StorageSection(Section, frozen=True):
    config_dir: Annotated[
        str,
        about("fsspec configuration directory on every host, with options and credentials; empty: fsspec's default"),
    ] = ""


class WorkerSection(Section, frozen=True):
    host: Annotated[
        str, about("host or host:port that `jobrunner worker` advertises; empty: its address on the route to a master")
    ] = ""
    port: Annotated[int, about("port of `jobrunner worker`, for firewalls; 0: any free port", ge=0, le=65_535)] = 0
    bind: Annotated[
        str, about("address or address:port on which a worker listens, such as 0.0.0.0; empty: its advertised address")
    ] = ""
    slots: Annotated[
        int, about("concurrent attempts; 0: the CPU count, which `cluster up` divides among its workers", ge=0)
    ] = 0
    memory_bytes: Annotated[
        int,
        about(
            "total private memory of all attempts, divided among slots; 0: 3/4 of the machine's or container's",
            unit="bytes",
            ge=0,
        ),
    ] = 0
    gpus: Annotated[str, about("the host's GPUs, as in CUDA_VISIBLE_DEVICES; none: no GPUs; empty: detect them")] = ""
    import_timeout_ms: Annotated[int, about("timeout for importing a job's modules", unit="ms", ge=100)] = 60_000
    queue_max: Annotated[
        int, about("attempts prefetched per slot, so that slots need not wait for the masters", ge=0, le=1_024)
    ] = 512
    avoid_ms: Annotated[
        int,
        about(
            "how long a worker gets no new tasks after tasks failed or ran slowly there but not elsewhere; doubles on "
            "each consecutive occurrence; 0: disabled",
            unit="ms",
            ge=0,
        ),
    ] = 60_000
    logs_url: Annotated[
        str,
        about("URL to which workers archive the logs of finished attempts, such as s3://bucket/logs; empty: disabled"),
    ] = ""
    logs_kept: Annotated[Literal["failed", "all"], about("the attempts whose logs are copied to worker.logs_url")] = (
        "failed"
    )
    stop_timeout_ms: Annotated[int, about("how long a stopping agent waits for its slots", unit="ms", ge=10)] = 2_000


class SharingSection(Section, frozen=True):
    aging_ms: Annotated[
        int,
        about("a job that waits this long without a slot goes first; at most one job per interval", unit="ms", ge=100),
    ] = 300_000
    preempt_ms: Annotated[
        int,
        about(
            "time below the fair share before running attempts of others are preempted and rerun; 0: disabled",
            unit="ms",
            ge=0,
        ),
    ] = 0


class QueueSection(Section, frozen=True):
    """A queue's guaranteed and maximum share of all slots, from 0 to 1. Validated in `named_sections.py`."""

    share: float = 0.0
    share_max: float = 1.0


NotificationEvent = Literal["running", "committed", "failed", "killed"]  # Job states that trigger a notification.


class SinkSection(Section, frozen=True):
    """A destination for notifications. Validated in `named_sections.py`."""

    kind: Literal["webhook", "openlineage", "otlp"] = "webhook"
    url: str = ""
    secret_file: str = ""
    on: tuple[NotificationEvent, ...] = ()  # Empty: the default for `kind`.
    namespace: str = "jobrunner"
    ui_url: str = ""


class LocksSection(Section, frozen=True):
    ttl_ms: Annotated[
        int,
        about("default session TTL: time without a keepalive after which a client loses its locks", unit="ms", ge=100),
    ] = 10_000
    delay_ms: Annotated[
        int, about("default lock delay: how long a lock stays unavailable after its holder fails", unit="ms", ge=0)
    ] = 1_000
    ttl_ms_min: Annotated[int, about("minimum TTL that a client may request", unit="ms", ge=100)] = 500
    ttl_ms_max: Annotated[int, about("maximum TTL that a client may request", unit="ms", ge=1_000)] = 3_600_000
    delay_ms_max: Annotated[int, about("maximum lock delay that a client may request", unit="ms", ge=0)] = 60_000
    sessions_max: Annotated[int, about("open client sessions", ge=1)] = 10_000
    unacknowledged_max: Annotated[int, about("unacknowledged responses per session", ge=1)] = 1_024
    locks_max: Annotated[int, about("locks that are held, awaited or in their lock delay", ge=1)] = 100_000
    waiters_max: Annotated[int, about("length of one lock's wait queue", ge=1)] = 1_000
    name_bytes_max: Annotated[
        int, about("length of a lock's name, a key or an owner", unit="bytes", ge=16, le=4096)
    ] = 1_024
    value_bytes_max: Annotated[
        int, about("size of one value in the key-value store", unit="bytes", ge=16, le=262_144)
    ] = 65_536
    kv_bytes_max: Annotated[int, about("total size of the key-value store", unit="bytes", ge=4096)] = 67_108_864
    history_bytes_max: Annotated[
        int, about("size of the change history retained for watches", unit="bytes", ge=4096)
    ] = 8_388_608
    steps_max: Annotated[int, about("steps in one transaction", ge=1, le=1024)] = 64


class RaySection(Section, frozen=True):
    namespace: Annotated[str, about("Ray namespace of the daemons' actors")] = "jobrunner"
    directory: Annotated[
        str,
        about(
            "data directory of the daemons on each node, which other users must not be able to change; {node} is the "
            "Ray node id, and {uid} the user's id"
        ),
    ] = "/var/tmp/jobrunner-{uid}"
    master_milli_cpus: Annotated[int, about("CPU reserved for a master", unit="1/1000", ge=0)] = 100
    master_memory_bytes: Annotated[int, about("memory reserved for a master; 0: none", unit="bytes", ge=0)] = 0
    worker_memory_bytes: Annotated[int, about("memory reserved for a worker; 0: none", unit="bytes", ge=0)] = 0
    runtime_env: Annotated[str, about("runtime environment of the actors, as JSON: working_dir, pip, env_vars")] = ""
    worker_resources: Annotated[str, about('other resources reserved for a worker, as JSON: {"ssd": 1}')] = ""
    worker_labels: Annotated[str, about('labels of nodes that workers may run on, as JSON: {"zone": "a"}')] = ""
    bind: Annotated[
        Literal["auto", "loopback", "node"],
        about(
            "where daemons listen; auto: on loopback if Ray runs on one machine, else on the node's address with TLS; "
            "certificates are generated unless cluster.tls_* is set"
        ),
    ] = "auto"
    workers_min: Annotated[int, about("minimum number of workers when idle", ge=0, le=1000)] = 0
    workers_max: Annotated[
        int, about("maximum number of workers under load; 0: fixed at cluster.workers", ge=0, le=1000)
    ] = 0
    scale_ms: Annotated[
        int,
        about("interval at which the autoscaler polls the masters' queue and Ray's draining nodes", unit="ms", ge=100),
    ] = 2_000
    idle_ms: Annotated[int, about("idle time after which a worker is removed", unit="ms", ge=0)] = 60_000
    drain_margin_ms: Annotated[
        int, about("how long before a draining node's deadline its worker stops, even if busy", unit="ms", ge=0)
    ] = 5_000
    reconnect_timeout_s: Annotated[
        int, about("how long nodes of a Ray cluster started by jobrunner survive without their head", unit="s", ge=60)
    ] = 3_600


class WebSection(Section, frozen=True):
    listen: Annotated[
        str, about("additional host:port on which each master serves the web UI and REST; empty: only its own port")
    ] = ""
    hosts: Annotated[
        str,
        about(
            "comma-separated host names that browsers use, such as jobs.example.com; the master's own addresses always"
            " work"
        ),
    ] = ""
    tls_cert: Annotated[
        str, about("certificate file for web.listen, from a CA that browsers trust; required except on loopback")
    ] = ""
    tls_key: Annotated[str, about("private key file for tls_cert")] = ""
    metric_names_max: Annotated[int, about("job names in metrics; all others count as `other`", ge=0)] = 200
    stalled_ms: Annotated[
        int, about("a running job counts as stalled if no task finishes for this long", unit="ms", ge=1_000)
    ] = 600_000


class LimitsSection(Section, frozen=True):
    frame_bytes_max: Annotated[int, about("largest message between processes", unit="bytes", ge=65_536)] = 1_048_576
    chunk_bytes: Annotated[int, about("size of a blob chunk in one log entry", unit="bytes", ge=4096)] = 262_144
    job_bytes_max: Annotated[
        int, about("size of one job's code and other small data in the masters' log", unit="bytes", ge=65_536)
    ] = 4_194_304
    job_data_bytes_max: Annotated[
        int,
        about(
            "total size of one job's items, standard input, large files and file list, on each master's disk",
            unit="bytes",
            ge=0,
        ),
    ] = 17_179_869_184
    jobs_running_max: Annotated[int, about("unfinished jobs before submissions are rejected", ge=1)] = 1_000
    jobs_kept_max: Annotated[int, about("finished jobs retained; resubmitting an evicted job runs it again", ge=1)] = (
        1_000
    )
    tasks_max: Annotated[int, about("tasks in one stage", ge=1)] = 1_000_000
    attempts_kept_max: Annotated[int, about("finished attempts retained per job, for `logs` and `status`", ge=10)] = (
        1_000
    )
    calls_max: Annotated[int, about("outstanding calls per connection", ge=16)] = 4_096
    connect_timeout_ms: Annotated[int, about("how long a client tries to reach the cluster", unit="ms", ge=100)] = (
        60_000
    )
    call_timeout_ms: Annotated[
        int, about("timeout of one RPC, and of authenticating a new connection", unit="ms", ge=100)
    ] = 10_000


class Settings(Section, frozen=True):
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

    @property
    def probe_timeout_s(self) -> float:
        """The time in which a daemon must accept a new connection and answer a small request, or count as down.

        TCP, TLS, the WebSocket upgrade, the greeting and the request take five round trips, and a round trip is shorter
        than the election timeout of any group that works.
        """
        return max(6 * self.raft.election_ms, self.limits.call_timeout_ms / 4) / 1000
