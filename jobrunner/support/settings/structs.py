"""Validated settings as frozen structs, for code that must not import pydantic.

Do not edit: `python .ci/generate_settings.py` writes this module from `models.py`.
"""

# ruff: noqa: E501
# fmt: off

from typing import Literal

import msgspec

NotificationEvent = Literal["running", "committed", "failed", "killed"]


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
    heartbeats_per_s_max: int = 500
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
    record_bytes_max: int = 268_435_456
    fetch_bytes_max: int = 50_331_648
    fetch_retries_max: int = 4
    fetch_timeout_ms: int = 10_000
    compression: Literal["auto", "lz4", "zstd", "none"] = "auto"
    coalesce_bytes: int = 262_144


class InputSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    split_bytes: int = 33_554_432
    split_files_max: int = 10_000
    locality: bool = True
    directory_checks: Literal["fail", "warn"] = "fail"
    errors: Literal["surrogateescape", "replace", "strict"] = "surrogateescape"
    encoding: str = ""
    line_bytes_max: int = 268_435_456
    bad_records: Literal["fail", "skip", "keep"] = "fail"
    bad_records_max: int = 1_000


class OutputSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    publish_attempts_max: int = 10
    retry_ms: int = 500
    commit_timeout_ms: int = 3_600_000
    commit: str = "auto"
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
    logs_url: str = ""
    logs_kept: Literal["failed", "all"] = "failed"
    grace_ms: int = 25_000
    stop_timeout_ms: int = 2_000


class SharingSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    aging_ms: int = 300_000


class LocksSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    ttl_ms: int = 10_000
    delay_ms: int = 1_000
    ttl_ms_min: int = 500
    ttl_ms_max: int = 3_600_000
    delay_ms_max: int = 60_000
    sessions_max: int = 10_000
    locks_max: int = 100_000
    waiters_max: int = 1_000
    value_bytes_max: int = 65_536
    kv_bytes_max: int = 67_108_864
    history_bytes_max: int = 8_388_608


class RaySection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    namespace: str = "jobrunner"
    directory: str = "/var/tmp/jobrunner-{uid}"
    master_milli_cpus: int = 100
    master_memory_bytes: int = 0
    worker_memory_bytes: int = 0
    runtime_env: str = ""
    worker_resources: str = ""
    worker_labels: str = ""
    bind: Literal["auto", "loopback", "node"] = "auto"
    workers_min: int = 0
    workers_max: int = 0
    scale_ms: int = 2_000
    idle_ms: int = 60_000
    drain_margin_ms: int = 5_000
    reconnect_timeout_s: int = 3_600


class WebSection(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    listen: str = ""
    hosts: str = ""
    tls_cert: str = ""
    tls_key: str = ""
    metric_names_max: int = 200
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

        TCP, TLS, the token, the greeting and the request take five round trips, and a round trip is shorter
        than the election timeout of any group that works.
        """
        return max(6 * self.raft.election_ms, self.limits.call_timeout_ms / 4) / 1000


DESCRIPTIONS = {  # The comments in cluster.toml.
    "cluster.masters": "number of masters; 3 tolerate one failure, 5 tolerate two: an integer from 1 to 7",
    "cluster.workers": "worker agents that `cluster up` starts: an integer, at least 0",
    "cluster.consensus": "the masters' consensus protocol, fixed when the cluster is created; [raft] applies to both: one of raft, paxos",
    "cluster.commit_quorum": "with paxos, the masters that must store a write, from 2 to a majority; the election quorum grows as it shrinks; fixed when the cluster is created; 0: a majority: an integer, at least 0",
    "cluster.preferred_leaders": "with paxos, the ids of the masters that lead whenever they can, such as \"0,1\"; empty: any master: text",
    "cluster.host": "address that daemons bind and advertise; non-loopback addresses require TLS: text",
    "cluster.bind": "address or address:port on which a master listens, such as 0.0.0.0; empty: its advertised address: text",
    "cluster.tls_ca": "certificate file of the cluster's CA; with tls_cert and tls_key, enables TLS everywhere: text",
    "cluster.tls_cert": "certificate file signed by that CA, for mutual TLS: text",
    "cluster.tls_key": "private key file for tls_cert: text",
    "cluster.join_timeout_ms": "timeout for a new master to catch up with the log: an integer, at least 100 (ms)",
    "cluster.start_timeout_ms": "startup timeout: an integer, at least 100 (ms)",
    "cluster.idle_ms": "how long a Python program keeps the cluster that it has started for its next run; 0: not at all: an integer from 0 to 86400000 (ms)",
    "raft.heartbeat_ms": "interval of the leader's heartbeats: an integer, at least 5 (ms)",
    "raft.election_ms": "election timeout, randomized between this and twice this; a daemon counts as down if it does not answer within 6 times this, or a quarter of limits.call_timeout_ms if that is longer: an integer, at least 50 (ms)",
    "raft.replace_after_ms": "how long a master must be unreachable before a new one with the same id may replace it; 0: only an operator replaces masters: an integer, at least 0 (ms)",
    "raft.segment_bytes_max": "size at which a log segment is closed: an integer, at least 4096 (bytes)",
    "raft.sync_hang_ms": "a disk sync longer than this makes a leader step down: an integer, at least 100 (ms)",
    "raft.snapshot_bytes": "size of the log applied between snapshots, which bounds replay on restart; raised to half the last snapshot's size if that is larger: an integer, at least 4096 (bytes)",
    "raft.snapshot_entries": "entries applied between snapshots: an integer, at least 10",
    "raft.trailing_entries": "entries retained after compaction, so that slow followers need no snapshot: an integer, at least 0",
    "raft.check_ms": "interval of the incremental corruption check; a master whose state differs from the majority's stops; 0: disabled: an integer, at least 0 (ms)",
    "session.ttl_ms": "time without a heartbeat after which a worker is lost: an integer, at least 200 (ms)",
    "session.heartbeat_ms": "worker heartbeat interval in a small cluster: an integer, at least 20 (ms)",
    "session.heartbeats_per_s_max": "cluster-wide rate of heartbeats, and of beacons to workers; above it, their intervals and ttl_ms are scaled up: an integer, at least 1",
    "session.beacon_ms": "interval of the leader's announcements to clients and workers: an integer, at least 20 (ms)",
    "attempt.failures_max": "failed attempts caused by one task before the job fails: an integer, at least 1",
    "attempt.losses_max": "workers lost unexpectedly while running one task before the job fails: an integer, at least 1",
    "attempt.access_timeout_ms": "how long a job waits for a lost worker or mount if no other worker can access its paths: an integer, at least 0 (ms)",
    "attempt.timeout_ms": "an attempt is killed after this long without reading or writing a record or calling progress(): an integer, at least 100 (ms)",
    "attempt.log_bytes_max": "limit for each of stdout and stderr; the excess is counted and dropped: an integer, at least 4096 (bytes)",
    "attempt.show_record": "store the first 500 characters of a failing record on the masters: true or false",
    "attempt.memory_bytes": "private memory limit for an attempt's processes; 0: worker.memory_bytes / slots: an integer, at least 0 (bytes)",
    "attempt.slot_attempts_max": "attempts after which a slot process is replaced: an integer, at least 1",
    "attempt.speculation_percent": "share of a job's tasks (at least 10 tasks) that may get a speculative attempt on another worker; 0: disabled, for functions that must not run twice concurrently: an integer from 0 to 100 (%)",
    "shuffle.buffer_bytes_max": "map output or reduce input buffered per slot before spilling; reduced if attempt.memory_bytes is small: an integer, at least 65536 (bytes)",
    "shuffle.batch_rows_max": "rows in one record batch: an integer, at least 16",
    "shuffle.record_bytes_max": "largest encoded pair; a larger one fails the attempt with an error that names its key: an integer from 65536 to 1073741824 (bytes)",
    "shuffle.fetch_bytes_max": "bytes of map output in flight per reducer: an integer, at least 65536 (bytes)",
    "shuffle.fetch_retries_max": "fetch attempts before map output is reported as lost: an integer, at least 1",
    "shuffle.fetch_timeout_ms": "time without data from a block server before a fetch is retried: an integer, at least 100 (ms)",
    "shuffle.compression": "block file compression; auto: none if all workers share one machine and the files fit in its memory, else lz4: one of auto, lz4, zstd, none",
    "shuffle.coalesce_bytes": "without reducers=, a reduce stage that calls no function of yours gets at most one task for this many bytes in block files; 0: partitions are never coalesced: an integer, at least 0 (bytes)",
    "input.split_bytes": "input split size; small files are combined; if unset, splits shrink to fill the slots, and grow for input above 128 GiB, and up to 4 times for batch functions with a built-in reducer, provided that 4 remain per slot: an integer, at least 1 (bytes)",
    "input.split_files_max": "small files combined into one split: an integer, at least 1",
    "input.locality": "prefer to run maps on the hosts that store their input: true or false",
    "input.directory_checks": "policy for directories that are incomplete, belong to a Delta, Iceberg or Hudi table, or do not match their manifest: reject the job, or warn and read the files as they are: one of fail, warn",
    "input.errors": "policy for undecodable bytes: pass them through unchanged, replace them, or fail the job: one of surrogateescape, replace, strict",
    "input.encoding": "text encoding, such as latin-1 or utf-16-le; empty: UTF-8, unless there is a byte order mark: text",
    "input.line_bytes_max": "maximum line length; a longer line fails the attempt; a line needs up to 6 times its size in memory: an integer from 1024 to 1610612736 (bytes)",
    "input.bad_records": "policy for unreadable records: fail the job, count and skip them, or keep them with the output: one of fail, skip, keep",
    "input.bad_records_max": "records that may be skipped before the job fails, including those for which a function raised; the option max_error_rate replaces it: an integer, at least 1",
    "output.publish_attempts_max": "attempts to publish the output after transient errors: an integer, at least 1",
    "output.retry_ms": "delay between publish attempts: an integer, at least 1 (ms)",
    "output.commit_timeout_ms": "how long an interrupted publication waits for a worker that can access the output: an integer, at least 0 (ms)",
    "output.commit": "preferred committer: auto (the store's best) or manifest (leave files in place): text",
    "output.compression": "compression of line-based output, which adds a suffix; csv and jsonl allow only gzip and zstd: one of none, gzip, zstd, bz2, deflate, snappy",
    "output.regroup_bytes": "with partition_by after a shuffle, the uncompressed size of a partition's rows above which it gets another file; 0: do not regroup rows, so that each task writes a file to each partition: an integer, at least 0 (bytes)",
    "output.temporary_url": "absolute path or URL that clients share with the workers, for the results of show and collect: text",
    "output.temporary_ttl_ms": "time after its job at which workers delete a result that is left there: an integer, at least 1000 (ms)",
    "output.external_lock": "lock service in which a job locks its output against external tools: zookeeper://host:port/path, etcd://... or consul://...; empty: none: text",
    "storage.config_dir": "fsspec configuration directory on every host, with options and credentials; empty: fsspec's default: text",
    "resume.bytes_max": "finished work kept for --resume on each worker, or in the user's cache; the oldest is deleted first; 0: keep none, except in a checkpoint: an integer, at least 0 (bytes)",
    "resume.expiry_ms": "how long work is kept after its last task, also in a checkpoint: an integer, at least 1 (ms)",
    "resume.key_file": "the submitter's secret that signs a remote checkpoint, or one that others can write to; created if it is missing; empty: ~/.config/jobrunner/checkpoint.key: text",
    "worker.host": "host or host:port that `jobrunner worker` advertises; empty: its address on the route to a master: text",
    "worker.port": "port of `jobrunner worker`, for firewalls; 0: any free port: an integer from 0 to 65535",
    "worker.bind": "address or address:port on which a worker listens, such as 0.0.0.0; empty: its advertised address: text",
    "worker.slots": "concurrent attempts; 0: the CPU count, which `cluster up` divides among its workers: an integer, at least 0",
    "worker.memory_bytes": "total private memory of all attempts, divided among slots; 0: 3/4 of the machine's or container's: an integer, at least 0 (bytes)",
    "worker.gpus": "the host's GPUs, as in CUDA_VISIBLE_DEVICES; none: no GPUs; empty: detect them: text",
    "worker.import_timeout_ms": "timeout for importing a job's modules: an integer, at least 100 (ms)",
    "worker.queue_max": "attempts prefetched per slot, so that slots need not wait for the masters: an integer from 0 to 1024",
    "worker.avoid_ms": "how long a worker gets no new tasks after tasks failed or ran slowly there but not elsewhere; doubles on each consecutive occurrence; 0: disabled: an integer, at least 0 (ms)",
    "worker.logs_url": "URL to which workers archive the logs of finished attempts, such as s3://bucket/logs; empty: disabled: text",
    "worker.logs_kept": "the attempts whose logs are copied to worker.logs_url: one of failed, all",
    "worker.grace_ms": "how long a worker may drain after SIGTERM before it stops; 0: no draining: an integer, at least 0 (ms)",
    "worker.stop_timeout_ms": "how long a stopping agent waits for its slots: an integer, at least 10 (ms)",
    "sharing.aging_ms": "a job that waits this long without a slot goes first; at most one job per interval: an integer, at least 100 (ms)",
    "locks.ttl_ms": "default session TTL: time without a keepalive after which a client loses its locks: an integer, at least 100 (ms)",
    "locks.delay_ms": "default lock delay: how long a lock stays unavailable after its holder fails: an integer, at least 0 (ms)",
    "locks.ttl_ms_min": "minimum TTL that a client may request: an integer, at least 100 (ms)",
    "locks.ttl_ms_max": "maximum TTL that a client may request: an integer, at least 1000 (ms)",
    "locks.delay_ms_max": "maximum lock delay that a client may request: an integer, at least 0 (ms)",
    "locks.sessions_max": "open client sessions: an integer, at least 1",
    "locks.locks_max": "locks that are held, awaited or in their lock delay: an integer, at least 1",
    "locks.waiters_max": "length of one lock's wait queue: an integer, at least 1",
    "locks.value_bytes_max": "size of one value in the key-value store: an integer from 16 to 262144 (bytes)",
    "locks.kv_bytes_max": "total size of the key-value store: an integer, at least 4096 (bytes)",
    "locks.history_bytes_max": "size of the change history retained for watches: an integer, at least 4096 (bytes)",
    "ray.namespace": "Ray namespace of the daemons' actors: text",
    "ray.directory": "data directory of the daemons on each node, which other users must not be able to change; {node} is the Ray node id, and {uid} the user's id: text",
    "ray.master_milli_cpus": "CPU reserved for a master: an integer, at least 0 (1/1000)",
    "ray.master_memory_bytes": "memory reserved for a master; 0: none: an integer, at least 0 (bytes)",
    "ray.worker_memory_bytes": "memory reserved for a worker; 0: none: an integer, at least 0 (bytes)",
    "ray.runtime_env": "runtime environment of the actors, as JSON: working_dir, pip, env_vars: text",
    "ray.worker_resources": "other resources reserved for a worker, as JSON: {\"ssd\": 1}: text",
    "ray.worker_labels": "labels of nodes that workers may run on, as JSON: {\"zone\": \"a\"}: text",
    "ray.bind": "where daemons listen; auto: on loopback if Ray runs on one machine, else on the node's address with TLS; certificates are generated unless cluster.tls_* is set: one of auto, loopback, node",
    "ray.workers_min": "minimum number of workers when idle: an integer, at least 0",
    "ray.workers_max": "maximum number of workers under load; 0: fixed at cluster.workers: an integer, at least 0",
    "ray.scale_ms": "interval at which the autoscaler polls the masters' queue and Ray's draining nodes: an integer, at least 100 (ms)",
    "ray.idle_ms": "idle time after which a worker is removed: an integer, at least 0 (ms)",
    "ray.drain_margin_ms": "how long before a draining node's deadline its worker stops, even if busy: an integer, at least 0 (ms)",
    "ray.reconnect_timeout_s": "how long nodes of a Ray cluster started by jobrunner survive without their head: an integer, at least 60 (s)",
    "web.listen": "additional host:port on which each master serves the web UI and REST; empty: only its own port: text",
    "web.hosts": "comma-separated host names that browsers use, such as jobs.example.com; the master's own addresses always work: text",
    "web.tls_cert": "certificate file for web.listen, from a CA that browsers trust; required except on loopback: text",
    "web.tls_key": "private key file for tls_cert: text",
    "web.metric_names_max": "job names in metrics; all others count as `other`: an integer, at least 0",
    "web.stalled_ms": "a running job counts as stalled if no task finishes for this long: an integer, at least 1000 (ms)",
    "limits.job_bytes_max": "size of one job's code and other small data in the masters' log: an integer, at least 65536 (bytes)",
    "limits.job_data_bytes_max": "total size of one job's items, standard input, large files and file list, on each master's disk: an integer, at least 0 (bytes)",
    "limits.jobs_running_max": "unfinished jobs before submissions are rejected: an integer, at least 1",
    "limits.jobs_kept_max": "finished jobs retained; resubmitting an evicted job runs it again: an integer, at least 1",
    "limits.tasks_max": "tasks in one stage: an integer, at least 1",
    "limits.plan_entries_max": "input files plus splits that every worker receives; with more, each task fetches its own split: an integer, at least 0",
    "limits.connect_timeout_ms": "how long a client tries to reach the cluster: an integer, at least 100 (ms)",
    "limits.call_timeout_ms": "timeout of one RPC, and of authenticating a new connection: an integer, at least 100 (ms)",
}
