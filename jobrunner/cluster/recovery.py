"""Creation of a new master group from a backup or from the logs that survived a disaster.

    restore_cluster          Backup ─► a new cluster directory
    Recovery.backup          the best log of a stopped cluster ─► Backup
    Recovery.make_new_group  the best log ─► new masters in the same directory

A new group has a new cluster id and new members, so it rejects any old master that comes back. All new masters start
from the same snapshot, so any election quorum of them can form the group.

This is also the way out if a bug makes a log entry raise on every master: the log is replayed only up to that entry,
and the jobs that would trigger the bug again can be failed.
"""

import asyncio
import uuid
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec

from jobrunner.cluster.directory import ClusterDir, create_cluster_dir
from jobrunner.consensus.core.membership import Membership
from jobrunner.consensus.core.messages import Configuration
from jobrunner.consensus.core.snapshot import Snapshot
from jobrunner.consensus.storage.store import LogSummary, replay
from jobrunner.master.apply.containment import EntryFailed, entry_failure, interrupted_job
from jobrunner.master.apply.state_machine import apply_entry
from jobrunner.master.config import consensus_settings
from jobrunner.master.group.backup import Backup, BackupInfo, reset_for_new_group, state_of
from jobrunner.master.group.bootstrap import fetch_peer_statuses
from jobrunner.master.state.commands import RunOperation, StopMaster, Submit, decode_entry
from jobrunner.master.state.model import MasterState
from jobrunner.master.state.snapshot import decode_state, encode_state
from jobrunner.protocol.rpc.dialer import ClusterSession
from jobrunner.protocol.rpc.tls import certificates_of
from jobrunner.support.error_text import counted, first_few
from jobrunner.support.errors import CorruptData, JobrunnerError, LogTooNew, RequestRefused, SpecError
from jobrunner.support.ids import JobId, MemberId
from jobrunner.support.settings.cluster_file import dump_toml
from jobrunner.support.settings.loader import load_settings, load_settings_text
from jobrunner.support.settings.structs import Settings
from jobrunner.support.system.clock import wall_ms
from jobrunner.worker.directory import adopt_directory

_JOBS_NAMED_MAX = 20


class SurvivingMaster(msgspec.Struct, frozen=True):
    """The directory of one master after a disaster."""

    master_id: int
    path: Path
    log: LogSummary | None  # None if unreadable.
    problem: str = ""  # Why this log cannot seed a new group; empty if it can.

    @property
    def order(self) -> tuple[int, int]:
        """A sort key by which the most recent log is the greatest."""
        if self.log is None:
            return 0, 0
        return self.log.order


class _ReplayedState:
    """The state after all entries of a log, or else after those that precede `failure`."""

    def __init__(self, failure: EntryFailed | None = None) -> None:
        self.state = MasterState()
        self.at_ms = 0  # Timestamp of the newest entry.
        self.failure = failure
        self.skipped = Counter[type]()  # The commands from the failing entry on, by their class.

    def restore(self, data: bytes) -> None:
        self.state = decode_state(data)

    def apply(self, index: int, data: bytes) -> None:
        entry = decode_entry(data)
        self.at_ms = max(self.at_ms, entry.at_ms)
        if self.failure is not None and index >= self.failure.index:
            self.skipped[type(entry.command)] += 1
            return
        try:
            apply_entry(self.state, entry)
        except Exception as error:
            raise entry_failure(self.state, index, data, error) from error


class Recovery:
    """The selection of the most recent usable log in a stopped cluster. `make_new_group` recovers from that log.

    A log is not used if its master was stopped because its state differed from the others': faulty memory may have
    changed entries before they were checksummed. That log still counts in `has_quorum`.

    Raises SpecError if any of the cluster's daemons is running, here or elsewhere, and CorruptData if no log is usable.
    """

    def __init__(self, directory: Path) -> None:
        cluster = ClusterDir.read(directory)
        self.cluster = cluster
        _check_stopped(cluster)
        _check_unreachable(cluster)

        # Finishes an interrupted recovery by moving its new master directories into place.
        cluster.install_staged()
        self.settings = cluster.settings()
        daemons = (*cluster.file.masters, *cluster.file.workers)
        # True if the daemons are started by hand or by a service manager, and not by `cluster up`.
        self.is_started_by_operator = cluster.file.ray is None and not any(daemon.pid for daemon in daemons)
        cluster.check_rules(self.settings)

        self.masters = [_examine_master(cluster, daemon.id) for daemon in cluster.file.masters]
        usable = [master for master in self.masters if not master.problem]
        if not usable:
            problems = "; ".join(f"master {master.master_id}: {master.problem}" for master in self.masters)
            raise CorruptData(
                f"no master of {directory} can be used: {problems}. Restore a backup instead: "
                "jobrunner masters restore BACKUP --dir NEW"
            )
        self.best = max(usable, key=lambda master: master.order)

        try:
            self._replayed = self._replay(_ReplayedState())
        except EntryFailed as failure:
            # The entry has changed a part of the state, so start again.
            self._replayed = self._replay(_ReplayedState(failure))

    @property
    def failure(self) -> EntryFailed | None:
        """The error of the first entry that cannot be applied. That entry and all later ones are left out."""
        return self._replayed.failure

    @property
    def best_log(self) -> LogSummary:
        assert self.best.log is not None
        return self.best.log

    @property
    def has_quorum(self) -> bool:
        """True if no acknowledged write can be missing: an election quorum survives, and none has a later log."""
        logs = self._surviving_voters()
        return len(logs) >= self.best_log.election_quorum and all(log.order <= self.best_log.order for log in logs)

    @property
    def is_complete(self) -> bool:
        """True if the recovered state has every committed entry."""
        return self.has_quorum and self.failure is None

    def _surviving_voters(self) -> list[LogSummary]:
        """Return the logs of the surviving voters.

        Unused directories do not count: each machine of a restored cluster has every master's directory but runs only
        one.
        """
        logs = [master.log for master in self.masters if master.log is not None and master.log.took_part]
        return [log for log in logs if log.identity.member in self.best_log.voters]

    def losses(self) -> str:
        """Describe what may be lost."""
        log = self.best_log
        count = len(self.best_log.voters)
        survivors = len(self._surviving_voters())
        if self.failure is not None:
            skipped = self._replayed.skipped
            return (
                f"{self.failure.problem}. The log is used only up to entry {self.failure.index - 1}, which loses "
                f"{counted(skipped.total(), 'command')}, among them {counted(skipped[Submit], 'submitted job')} and "
                f"{counted(skipped[RunOperation], 'change')} to keys and locks. If every master stopped at that entry, "
                "none of them was acknowledged"
            )
        if self.has_quorum:
            return f"{survivors} of {count} masters are left, which is a quorum: nothing that was acknowledged is lost"
        return (
            f"{survivors} of {count} masters are left. The log of master {self.best.master_id} ends at entry "
            f"{log.last_index} of epoch {log.last_term}. Any later entries that the others committed are lost, "
            "even if they were acknowledged to clients: submitted jobs, ended tasks and jobs, locks, and "
            "keys of the key-value store"
        )

    def backup(self) -> Backup:
        """Return the state after the last entry of the best log that can be applied."""
        file = self.cluster.file
        log = self.best_log
        info = BackupInfo(
            cluster_id=self.cluster.cluster_id,
            member=log.identity.member,
            index=log.last_index if self.failure is None else self.failure.index - 1,
            epoch=_highest_term(self.masters),
            made_ms=wall_ms(),
            complete=self.is_complete,
            masters=len(file.masters),
            slots=file.slots,
            settings=dump_toml(self.settings),
        )
        return Backup(info, encode_state(self._replayed.state))

    def jobs_to_fail(self, names: Iterable[str]) -> list[JobId]:
        """Return the jobs with these ids, except one whose own submission is left out. Raises SpecError."""
        state = self._replayed.state
        concerned = [] if self.failure is None else self.failure.jobs
        return _find_jobs(state, [name for name in names if name in state.jobs or name not in concerned])

    def make_new_group(self, now_ms: int, *, failed_jobs: Sequence[JobId] = ()) -> None:
        """Create a group of the same size from the best log, in the same directory and at the same addresses.

        The old directories are kept as master-N.old-M. Safe to rerun if interrupted. Raises SpecError.
        """
        replayed = self._replayed
        log = self.best_log
        cluster = self.cluster
        _check_clock(now_ms, replayed.at_ms)
        cluster.drop_staged()
        _reset(replayed.state, now_ms, failed_jobs)

        cluster.file.cluster_id = uuid.uuid4().hex
        for daemon in cluster.file.masters:
            daemon.member = uuid.uuid4().hex
            daemon.pid = 0
            # From now on, this master must not vote if its directory is lost.
            daemon.founded = True
            # It is an initial member, and does not join a running group.
            daemon.joins = False

        snapshot = _snapshot(cluster, replayed.state, index=log.last_index, epoch=_highest_term(self.masters))
        for daemon in cluster.file.masters:
            cluster.make_member(daemon.id, cluster.staged(daemon.id), snapshot)
        for worker in sorted(cluster.path.glob("worker-*/directory.json")):
            adopt_directory(str(worker.parent), cluster.cluster_id)

        cluster.write()
        cluster.install_staged()

    def _replay(self, replayed: _ReplayedState) -> _ReplayedState:
        replay(str(self.best.path), consensus_settings(self.settings), restore=replayed.restore, apply=replayed.apply)
        return replayed


def restore_cluster(
    backup: Backup,
    file: str,
    directory: Path,
    settings: Settings,
    *,
    workers: int,
    now_ms: int,
    addresses: Sequence[str] = (),
    failed_jobs: Iterable[str] = (),
) -> ClusterDir:
    """Create a cluster in `directory` from a backup, without starting it.

    `file` is the backup's name for error messages. `directory` must be empty or absent. For `addresses`, see
    `create_cluster_dir`. The jobs whose ids are in `failed_jobs` do not resume. Raises SpecError, CorruptData or
    LogTooNew.
    """
    info = backup.about
    state = state_of(backup, file)
    _check_clock(now_ms, info.made_ms)
    _reset(state, now_ms, _find_jobs(state, failed_jobs))

    def initialize(cluster: ClusterDir) -> None:
        snapshot = _snapshot(cluster, state, index=info.index, epoch=info.epoch)
        for daemon in cluster.file.masters:
            cluster.make_member(daemon.id, cluster.path / f"master-{daemon.id}", snapshot)
            daemon.founded = True

    return create_cluster_dir(
        directory, settings, workers=workers, slots=info.slots, addresses=addresses, initialize=initialize
    )


def _find_jobs(state: MasterState, names: Iterable[str]) -> list[JobId]:
    ids = [JobId(name) for name in names]
    for id in ids:
        if id not in state.jobs:
            unfinished = first_few(list(state.active), _JOBS_NAMED_MAX) or "none"
            raise SpecError(f"--fail-job: there is no job {id}; unfinished jobs: {unfinished}")
    return ids


def _reset(state: MasterState, now_ms: int, failed_jobs: Iterable[JobId]) -> None:
    """Prepare the state for a new group. That loses all workers, which may trigger the bug that stopped the masters."""
    try:
        reset_for_new_group(state, now_ms, failed_jobs=failed_jobs)
    except RequestRefused:
        raise
    except Exception as error:
        suspects = interrupted_job(error) or first_few(list(state.active), _JOBS_NAMED_MAX) or "none"
        raise SpecError(
            f"nothing was changed, because resuming the jobs raised {type(error).__name__}; jobs concerned: "
            f"{suspects}; repeat the command with --fail-job ID"
        ) from error


def restored_settings(backup: Backup, *, masters: int | None, config: Path | None, sets: Sequence[str]) -> Settings:
    """Return the settings from `config` or else the backup, overridden by the environment and then by `sets`."""
    if masters is None:
        masters = backup.about.masters
    sets = [f"cluster.masters={masters}", *sets]
    if config is not None:
        return load_settings(config, sets)
    try:
        return load_settings_text(backup.about.settings, "the backup's settings", sets)
    except SpecError as error:
        raise SpecError(f"{error}; give other settings with --config FILE") from error


def _snapshot(cluster: ClusterDir, state: MasterState, *, index: int, epoch: int) -> Snapshot:
    members = Membership.of(0, Configuration(cluster.initial_members()))
    return Snapshot(index, epoch, members, encode_state(state))


def _highest_term(masters: list[SurvivingMaster]) -> int:
    return max(master.log.term for master in masters if master.log is not None)


def _examine_master(cluster: ClusterDir, master_id: int) -> SurvivingMaster:
    path = cluster.path / f"master-{master_id}"
    stops: list[StopMaster] = []

    def check(index: int, data: bytes) -> None:
        try:
            command = decode_entry(data).command
        except LogTooNew:
            # `_replay` raises this error if the entry is used.
            return
        except msgspec.MsgspecError as error:
            raise CorruptData(f"{path} has an entry that cannot be read: {error}") from None
        if isinstance(command, StopMaster):
            stops.append(command)

    try:
        log = replay(str(path), consensus_settings(cluster.settings()), restore=lambda _: None, apply=check)
        member = MemberId(cluster.master(master_id).member)
        if log.identity.member != member:
            raise CorruptData(f"{path} belongs to member {log.identity.member}, not {member}")
        if not log.voters:
            raise CorruptData(f"{path} is empty: this master was joining the group and had not received the log yet")
    except SpecError:
        # The directory is in use by another process.
        raise
    except JobrunnerError as error:
        return SurvivingMaster(master_id, path, None, str(error))
    for stop in stops:
        if stop.member == member:
            since = f"its state differed from the other masters' since entry {stop.index} or before"
            return SurvivingMaster(master_id, path, log, f"{since}, and it was ordered to stop: {stop.reason}")
    return SurvivingMaster(master_id, path, log)


def _check_stopped(cluster: ClusterDir) -> None:
    for role, daemons in (("master", cluster.file.masters), ("worker", cluster.file.workers)):
        for daemon in daemons:
            if daemon.alive:
                raise SpecError(
                    f"{role} {daemon.id} runs (pid {daemon.pid}): stop the cluster first: "
                    f"jobrunner cluster down --dir {cluster.path}"
                )


def _check_unreachable(cluster: ClusterDir) -> None:
    """Raise SpecError if any master responds: two groups with the same state would run the same jobs."""

    async def check() -> list[MemberId]:
        http = ClusterSession(cluster.token, certificates_of(cluster.settings().cluster))
        try:
            masters = {MemberId(daemon.member): daemon.address for daemon in cluster.file.masters}
            timeout_s = cluster.settings().probe_timeout_s
            return list(await fetch_peer_statuses(http, MemberId("nobody"), masters, timeout_s=timeout_s))
        finally:
            await http.close()

    running = asyncio.run(check())
    for daemon in cluster.file.masters:
        if daemon.member in running:
            raise SpecError(
                f"master {daemon.id} runs at {daemon.address}. If the masters have a leader, replace the others "
                "(jobrunner masters add --replace N). If not, stop this master first"
            )


def _check_clock(now_ms: int, saved_ms: int) -> None:
    """Raise SpecError if the local clock is behind: new fencing tokens derive from the time and must increase."""
    if now_ms < saved_ms:
        raise SpecError(
            f"the clock of this machine is {(saved_ms - now_ms) / 1000:.0f} s behind the time of the saved state: "
            "correct it, because new fencing tokens are derived from the time. If it is right, and a master's clock "
            "was once ahead, run `jobrunner masters backup FILE --offline`, and then `jobrunner masters restore FILE`"
        )
