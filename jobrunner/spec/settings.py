"""Every timeout and limit, with its default, unit and reason. Files, flags and docs are made from this list.

Each field is `Annotated[type, about("reason", unit=..., ge=..., le=...)]`. A test compares `conf/*.toml` with the list.
"""

from typing import Annotated, Literal

import msgspec


class SettingInfo(msgspec.Struct, frozen=True):
    """Reason, unit and bounds of one setting."""

    reason: str
    unit: str = ""
    ge: int | None = None
    le: int | None = None


def about(reason: str, *, unit: str = "", ge: int | None = None, le: int | None = None) -> SettingInfo:
    return SettingInfo(reason, unit, ge, le)


class Section(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    pass


class ClusterSection(Section, frozen=True):
    masters: Annotated[int, about("masters of the group; 3 survive the loss of one, 5 of two", ge=1, le=7)] = 3
    workers: Annotated[int, about("worker agents that `cluster up` starts", ge=0, le=1000)] = 2
    host: Annotated[str, about("address that daemons bind and announce; other than loopback needs TLS")] = "127.0.0.1"
    bind: Annotated[
        str, about("address or address:port on which a master listens, such as 0.0.0.0; empty: its advertised address")
    ] = ""
    tls_ca: Annotated[str, about("file of the cluster's own authority; with the two below, TLS everywhere")] = ""
    tls_cert: Annotated[str, about("certificate file, signed by that authority; both ends show it")] = ""
    tls_key: Annotated[str, about("key file of that certificate")] = ""
    join_timeout_ms: Annotated[int, about("how long a new master may take to get the log", unit="ms", ge=100)] = 600_000
    start_timeout_ms: Annotated[int, about("how long a start may take before it is an error", unit="ms", ge=100)] = (
        30_000
    )


class RaftSection(Section, frozen=True):
    heartbeat_ms: Annotated[int, about("leader's beat to its followers", unit="ms", ge=5)] = 50
    election_ms: Annotated[
        int, about("silence before an election; drawn from this to twice this", unit="ms", ge=50)
    ] = 500
    append_bytes_max: Annotated[
        int, about("entries in one message on the control connection", unit="bytes", ge=1024)
    ] = 65_536
    bulk_bytes_max: Annotated[int, about("entries in one message on the bulk connection", unit="bytes", ge=65_536)] = (
        786_432
    )
    inflight_max: Annotated[int, about("unacknowledged append messages a follower may have", ge=1)] = 64
    inflight_bytes_max: Annotated[
        int, about("bytes of them, after which a follower gets no more", unit="bytes", ge=1024)
    ] = 4_194_304
    replace_after_ms: Annotated[
        int,
        about("silence of a master after which another of its slot, started by whoever supervises, takes its place; "
              "0: only when an operator says so", unit="ms", ge=0),
    ] = 0  # fmt: skip
    proposals_bytes_max: Annotated[
        int, about("uncommitted bytes before proposals are refused", unit="bytes", ge=65_536)
    ] = 67_108_864
    segment_bytes_max: Annotated[int, about("size at which a log segment is closed", unit="bytes", ge=4096)] = (
        16_777_216
    )
    cache_bytes_max: Annotated[
        int, about("recent entries kept in memory; older are read from disk", unit="bytes", ge=65_536)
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
            "log applied since the last snapshot before the next is taken, which a restarted master applies again; "
            "if the last one was larger than twice that, half its size",
            unit="bytes",
            ge=4096,
        ),
    ] = 4_194_304
    snapshot_entries: Annotated[int, about("the same, in entries", ge=10)] = 100_000
    snapshot_piece_bytes: Annotated[
        int, about("piece of a snapshot on its way to a follower", unit="bytes", ge=4096, le=786_432)
    ] = 262_144
    trailing_entries: Annotated[
        int, about("entries kept before a snapshot, so that a slow follower needs none", ge=0)
    ] = 10_000
    check_ms: Annotated[
        int,
        about(
            "how often a part of the masters' states is compared; who differs from a majority stops; 0: never",
            unit="ms",
            ge=0,
        ),
    ] = 1_000


class SessionSection(Section, frozen=True):
    ttl_ms: Annotated[int, about("silence after which a worker is lost", unit="ms", ge=200)] = 5_000
    beat_ms: Annotated[int, about("a worker's heartbeat, while workers are few", unit="ms", ge=20)] = 1_000
    beats_per_s_max: Annotated[
        int,
        about(
            "heartbeats of all workers together; of more workers each beats less often, and ttl_ms grows alike", ge=1
        ),
    ] = 2_000
    beacon_ms: Annotated[int, about("the leader's sign of life to clients and workers", unit="ms", ge=20)] = 200


class AttemptSection(Section, frozen=True):
    faults_max: Annotated[int, about("attempts that may fail by the task's own fault before the job fails", ge=1)] = 4
    losses_max: Annotated[
        int, about("workers that may be lost without notice while they run one task, before the job fails", ge=1)
    ] = 8
    access_timeout_ms: Annotated[
        int, about("how long a job waits for a lost worker or mount when no other has its paths", unit="ms", ge=0)
    ] = 300_000
    timeout_ms: Annotated[
        int, about("no record read or written and no progress() for this long kills an attempt", unit="ms", ge=100)
    ] = 600_000
    log_bytes_max: Annotated[
        int, about("kept of each of stdout and stderr; the rest is counted and dropped", unit="bytes", ge=4096)
    ] = 1_048_576
    tail_bytes_max: Annotated[
        int, about("end of a failed attempt's log that is kept in the masters", unit="bytes", ge=256)
    ] = 16_384
    show_record: Annotated[
        bool, about("the masters keep the first 500 characters of a record that made an attempt fail")
    ] = True
    memory_bytes: Annotated[
        int,
        about("private memory of an attempt's processes, above which it fails; 0: worker.memory_bytes / slots",
              unit="bytes", ge=0),
    ] = 0  # fmt: skip
    slot_attempts_max: Annotated[int, about("attempts after which a slot process is replaced", ge=1)] = 1_000
    speculation_percent: Annotated[
        int,
        about(
            "tasks of a job, at least 10, that may get a second attempt at another worker because the first is slow; "
            "0: none, for functions that must not run twice at once",
            unit="%",
            ge=0,
            le=100,
        ),
    ] = 10


class ShuffleSection(Section, frozen=True):
    buffer_bytes_max: Annotated[
        int,
        about(
            "map output or reduce input in memory per slot before it spills; less where attempt.memory_bytes is small",
            unit="bytes",
            ge=65_536,
        ),
    ] = 67_108_864
    merge_runs_max: Annotated[int, about("sorted runs merged at once", ge=2)] = 64
    batch_rows_max: Annotated[int, about("rows in one record batch", ge=16)] = 16_384
    record_bytes_max: Annotated[
        int, about("largest pair, encoded; a larger one fails the attempt by its key", unit="bytes", ge=65_536,
                   le=1_073_741_824)
    ] = 268_435_456  # fmt: skip
    fetch_bytes_max: Annotated[int, about("bytes of map output in flight per reducer", unit="bytes", ge=65_536)] = (
        50_331_648
    )
    fetch_retries_max: Annotated[int, about("tries of one fetch before it is reported as lost output", ge=1)] = 4
    fetch_timeout_ms: Annotated[
        int, about("silence of a block server before a fetch is tried again", unit="ms", ge=100)
    ] = 10_000
    compression: Annotated[
        Literal["auto", "lz4", "zstd", "none"],
        about("of block files; auto: none where all workers share a machine whose memory holds them, else lz4"),
    ] = "auto"
    split_factor: Annotated[
        int,
        about(
            "a partition of a built-in reducer this many times as large as the median is reduced in parts; 0: never",
            ge=0,
        ),
    ] = 3
    split_bytes_min: Annotated[
        int, about("a partition with fewer bytes in block files is never split", unit="bytes", ge=1)
    ] = 33_554_432
    split_parts_max: Annotated[int, about("parts of one partition", ge=2)] = 8


class InputSection(Section, frozen=True):
    split_bytes: Annotated[
        int,
        about(
            "size of an input split; small files share one; if not set, batch functions with a built-in reducer "
            "get up to 4 times that, as long as each slot has 4",
            unit="bytes",
            ge=1,
        ),
    ] = 33_554_432
    split_files_max: Annotated[int, about("small files packed into one split", ge=1)] = 10_000
    locality: Annotated[bool, about("find the hosts on whose disks the input lies, and run maps there first")] = True
    directory_checks: Annotated[
        Literal["fail", "warn"],
        about(
            "directories that are unfinished, belong to a table with a log (Delta, Iceberg, Hudi) or disagree with "
            "their manifest: the job is refused; or their files are read as they are, with a warning"
        ),
    ] = "fail"
    errors: Annotated[
        Literal["surrogateescape", "replace", "strict"],
        about("bytes that are no text: kept, so that they come out as they came in; replaced; or the job fails"),
    ] = "surrogateescape"
    encoding: Annotated[
        str, about("of text, as latin-1 or utf-16-le; empty: UTF-8, unless a byte order mark says otherwise")
    ] = ""
    line_bytes_max: Annotated[
        int,
        about(
            "longest line; a longer one fails the attempt by name; takes up to 6 times its size in memory",
            unit="bytes",
            ge=1024,
            le=1_610_612_736,
        ),
    ] = 268_435_456
    bad_records: Annotated[
        Literal["fail", "skip", "keep"],
        about(
            "records that cannot be read: the job fails; they are counted and left out; or kept beside the output, in "
            "_bad_records/"
        ),
    ] = "fail"
    bad_records_max: Annotated[
        int,
        about("records that may be left out, also those whose map function raised; one more fails the job", ge=1),
    ] = 1_000


class OutputSection(Section, frozen=True):
    publish_tries_max: Annotated[int, about("tries of a publication that fails for reasons time may mend", ge=1)] = 10
    retry_ms: Annotated[int, about("pause between such tries", unit="ms", ge=1)] = 500
    commit_timeout_ms: Annotated[
        int,
        about("how long an interrupted publication waits for a worker that can access the output", unit="ms", ge=0),
    ] = 3_600_000
    commit: Annotated[
        Literal["auto", "manifest"],
        about("on stores: as each does best, or files stay in place and a manifest lists them"),
    ] = "auto"
    compression: Annotated[
        Literal["none", "gzip", "zstd"],
        about("of parts that are lines (text, csv, jsonl); they end in .gz, .zst"),
    ] = "none"
    guard: Annotated[
        str,
        about(
            "where a job holds a lock for its output, so that tools outside the cluster keep away: "
            "zookeeper://host:port/path, etcd://... or consul://...; empty: nowhere"
        ),
    ] = ""


class StorageSection(Section, frozen=True):
    config_dir: Annotated[
        str, about("fsspec's files of options and credentials per store, on every host; empty: the usual places")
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
        int, about("attempts at once; 0: the CPUs of the worker's own machine, which `cluster up` divides", ge=0)
    ] = 0
    memory_bytes: Annotated[
        int,
        about("private memory of all attempts at once, shared by slots; 0: 3/4 of the machine's (or container's)",
              unit="bytes", ge=0),
    ] = 0  # fmt: skip
    gpus: Annotated[
        str, about("names of the host's GPUs, as in CUDA_VISIBLE_DEVICES; none: no GPUs; empty: those that are found")
    ] = ""
    import_timeout_ms: Annotated[int, about("importing a job's modules may take this long", unit="ms", ge=100)] = 60_000
    queue_max: Annotated[
        int, about("attempts assigned ahead per slot at most, so that no slot waits for the masters", ge=0, le=1_024)
    ] = 512
    avoid_ms: Annotated[
        int,
        about(
            "how long a worker gets no new tasks after tasks failed or crawled there and did better elsewhere; twice "
            "as long each time in a row; 0: no worker is avoided",
            unit="ms",
            ge=0,
        ),
    ] = 60_000
    logs_url: Annotated[
        str,
        about(
            "where workers copy the logs of ended attempts, such as s3://bucket/logs, so that they outlive the worker; "
            "empty: nowhere"
        ),
    ] = ""
    logs_kept: Annotated[Literal["failed", "all"], about("the attempts whose logs are copied to worker.logs_url")] = (
        "failed"
    )
    stop_timeout_ms: Annotated[int, about("how long a stopping agent waits for its slots", unit="ms", ge=10)] = 2_000


class SharingSection(Section, frozen=True):
    aging_ms: Annotated[
        int,
        about("who waits so long without a slot comes before all others, one at a time and once in this time",
              unit="ms", ge=100),
    ] = 300_000  # fmt: skip
    preempt_ms: Annotated[
        int,
        about("who is below their share for so long gets slots of running attempts, which start again; 0: never",
              unit="ms", ge=0),
    ] = 0  # fmt: skip


class QueueSection(Section, frozen=True):
    """Guaranteed and highest share of all slots, from 0 to 1. `named_sections.py` checks them."""

    share: float = 0.0
    share_max: float = 1.0


NotificationEvent = Literal["running", "committed", "failed", "killed"]  # Changes of a job that notices tell.


class SinkSection(Section, frozen=True):
    """Where notices go. `named_sections.py` checks it."""

    kind: Literal["webhook", "openlineage", "otlp"] = "webhook"
    url: str = ""
    secret_file: str = ""
    on: tuple[NotificationEvent, ...] = ()  # Empty: as the kind needs.
    namespace: str = "jobrunner"
    page: str = ""


class LocksSection(Section, frozen=True):
    ttl_ms: Annotated[int, about("silence after which a client's locks are lost, if it asks for no other", unit="ms",
                                 ge=100)] = 10_000  # fmt: skip
    delay_ms: Annotated[
        int, about("how long a lock stays closed after its holder failed, if it asks for no other", unit="ms", ge=0)
    ] = 1_000
    ttl_ms_min: Annotated[int, about("shortest ttl a client may ask for", unit="ms", ge=100)] = 500
    ttl_ms_max: Annotated[int, about("longest ttl a client may ask for", unit="ms", ge=1_000)] = 3_600_000
    delay_ms_max: Annotated[int, about("longest delay a client may ask for", unit="ms", ge=0)] = 60_000
    sessions_max: Annotated[int, about("clients' sessions open at once", ge=1)] = 10_000
    unanswered_max: Annotated[int, about("requests of one session whose answers it has not acknowledged", ge=1)] = 1_024
    locks_max: Annotated[int, about("locks held, waited for or closed at once", ge=1)] = 100_000
    waiters_max: Annotated[int, about("clients in line for one lock", ge=1)] = 1_000
    name_bytes_max: Annotated[
        int, about("length of a lock's name, a key or an owner", unit="bytes", ge=16, le=4096)
    ] = 1_024
    value_bytes_max: Annotated[int, about("length of one small value", unit="bytes", ge=16, le=262_144)] = 65_536
    kv_bytes_max: Annotated[int, about("keys and small values together", unit="bytes", ge=4096)] = 67_108_864
    history_bytes_max: Annotated[int, about("changes kept for those who watch", unit="bytes", ge=4096)] = 8_388_608
    steps_max: Annotated[int, about("steps in one transaction", ge=1, le=1024)] = 64


class RaySection(Section, frozen=True):
    namespace: Annotated[str, about("Ray namespace of the daemons' actors")] = "jobrunner"
    directory: Annotated[
        str, about("on each node, where daemons keep what they write; {node} is Ray's id of the node")
    ] = "/var/tmp/jobrunner"
    master_milli_cpus: Annotated[int, about("processor reserved for a master", unit="1/1000", ge=0)] = 100
    master_memory_bytes: Annotated[int, about("memory reserved for a master; 0: none", unit="bytes", ge=0)] = 0
    worker_memory_bytes: Annotated[int, about("memory reserved for a worker; 0: none", unit="bytes", ge=0)] = 0
    runtime_env: Annotated[str, about("runtime environment of the actors, as JSON: working_dir, pip, env_vars")] = ""
    worker_resources: Annotated[str, about('other resources reserved for a worker, as JSON: {"ssd": 1}')] = ""
    worker_labels: Annotated[str, about('labels of nodes that workers may run on, as JSON: {"zone": "a"}')] = ""
    bind: Annotated[
        Literal["auto", "loopback", "node"],
        about("where daemons listen: auto: at loopback while all of Ray is on one machine, else at their node's "
              "address, with TLS; certificates are made if cluster.tls_* names none"),
    ] = "auto"  # fmt: skip
    workers_min: Annotated[int, about("workers that stay when there is no work", ge=0, le=1000)] = 0
    workers_max: Annotated[
        int, about("workers when there is work for them; 0: always as many as cluster.workers", ge=0, le=1000)
    ] = 0
    scale_ms: Annotated[
        int, about("between two looks at the masters' queue, and at which nodes Ray drains", unit="ms", ge=100)
    ] = 2_000
    idle_ms: Annotated[int, about("how long a worker is idle before it is given back", unit="ms", ge=0)] = 60_000
    leave_ms: Annotated[
        int,
        about("before the end of a node that Ray drains, when its worker stops in the middle of work", unit="ms", ge=0),
    ] = 5_000
    reconnect_timeout_s: Annotated[
        int, about("how long nodes of a Ray that we start live on without their head", unit="s", ge=60)
    ] = 3_600


class WebSection(Section, frozen=True):
    listen: Annotated[
        str, about("host:port at which each master also serves pages and REST, for a team; empty: only at its own port")
    ] = ""
    hosts: Annotated[
        str, about("names by which browsers reach it, with commas, as jobs.example.com; its own addresses always work")
    ] = ""
    tls_cert: Annotated[
        str, about("certificate file for web.listen, of an authority that browsers know; needed unless at loopback")
    ] = ""
    tls_key: Annotated[str, about("key file of that certificate")] = ""
    metric_names_max: Annotated[int, about("job names in metrics; all others count as `other`", ge=0)] = 200
    stalled_ms: Annotated[
        int, about("a running job of which no task ends for this long counts as stalled", unit="ms", ge=1_000)
    ] = 600_000


class LimitsSection(Section, frozen=True):
    frame_bytes_max: Annotated[int, about("largest message between processes", unit="bytes", ge=65_536)] = 1_048_576
    piece_bytes: Annotated[int, about("piece of a blob in one log entry", unit="bytes", ge=4096)] = 262_144
    job_bytes_max: Annotated[int, about("code, files and plan of one job in the masters", unit="bytes", ge=65_536)] = (
        4_194_304
    )
    jobs_running_max: Annotated[int, about("jobs not ended before a submission is refused", ge=1)] = 1_000
    jobs_kept_max: Annotated[int, about("ended jobs remembered; submitted again later they run again", ge=1)] = 1_000
    tasks_max: Annotated[int, about("tasks in one stage", ge=1)] = 1_000_000
    attempts_kept_max: Annotated[int, about("ended attempts remembered per job, for `logs` and `status`", ge=10)] = (
        1_000
    )
    calls_max: Annotated[int, about("unanswered calls per connection", ge=16)] = 4_096
    reach_timeout_ms: Annotated[int, about("how long a client looks for the cluster", unit="ms", ge=100)] = 60_000
    call_timeout_ms: Annotated[
        int,
        about("one call between processes; whoever connects shows the cluster's token within this", unit="ms", ge=100),
    ] = 10_000


class Settings(Section, frozen=True):
    """All sections. `queues` has the tables [queues.NAME], `notify` the tables [notify.NAME]."""

    cluster: ClusterSection = ClusterSection()
    raft: RaftSection = RaftSection()
    session: SessionSection = SessionSection()
    attempt: AttemptSection = AttemptSection()
    shuffle: ShuffleSection = ShuffleSection()
    input: InputSection = InputSection()
    output: OutputSection = OutputSection()
    storage: StorageSection = StorageSection()
    worker: WorkerSection = WorkerSection()
    sharing: SharingSection = SharingSection()
    locks: LocksSection = LocksSection()
    ray: RaySection = RaySection()
    web: WebSection = WebSection()
    limits: LimitsSection = LimitsSection()
    queues: dict[str, QueueSection] = {}
    notify: dict[str, SinkSection] = {}
