"""Deterministic single-threaded simulation of the control plane: masters, faulty disks, workers, clients and output.

    clients ── SubmitJob, KillJob ──► masters: Engine, Store, MasterState, Controller ◄── heartbeat, Report ── workers
                                                     └── Instruct ─────────────────────────────────────────►┘
    all over one network that drops, duplicates, delays, reorders and partitions

`ConsensusWorld` provides time, the masters' network, crashes and pauses. This module adds workers, clients and their
faults. Call `play_all`, then `finish`, which heals all faults: every job must then end and be cleaned up within a time
bound.
"""

import dataclasses
from collections import Counter
from collections.abc import Callable
from random import Random

from msgspec.structs import replace

from jobrunner.consensus.core.interfaces import ConsensusSettings
from jobrunner.protocol.locks import ForceRelease
from jobrunner.protocol.worker import MapOutputs
from jobrunner.support.ids import JobId, StageName, job_id_from_number
from jobrunner.support.settings.structs import Settings
from tests.simulation.cluster.balanced import BALANCED_GRAPHS
from tests.simulation.cluster.client import SimClient, SimJob
from tests.simulation.cluster.external_lock import SimExternalLock
from tests.simulation.cluster.faults import QUEUES, ControlFaults, Load, draw_consensus, draw_settings
from tests.simulation.cluster.history import ControlHistory, state_bytes
from tests.simulation.cluster.hosts import DiskOutputs, Hosts
from tests.simulation.cluster.lock_history import LockHistory
from tests.simulation.cluster.lock_user import LockUser
from tests.simulation.cluster.master import Master
from tests.simulation.cluster.network import Actor, Deliver
from tests.simulation.cluster.outputs import Outputs
from tests.simulation.cluster.sinks import SimSinks
from tests.simulation.cluster.worker import SimWorker
from tests.simulation.consensus.history import Broken
from tests.simulation.consensus.variants import RAFT, Variant
from tests.simulation.consensus.world import MS, ConsensusWorld, Node
from tests.support.masters.stage_graphs import GRAPHS

PLAY_US = 4_000 * MS
BOUND_US = 20_000 * MS

# Each deadly task kills several workers, which take up to a second to restart.
HOSTS_BOUND_US = 120_000 * MS


class ControlWorld(ConsensusWorld):
    node_class = Master
    nodes: dict[str, Master]  # type: ignore[assignment]
    attempt_timeout_s = 2.0

    def __init__(
        self, seed: int, variant: Variant = RAFT, *, faults: ControlFaults | None = None, load: Load | None = None,
        cluster: Settings | None = None, members: int | None = None, snapshots: bool = True, notices: bool = False,
        hosts: bool = False, large_workers: int = 1, consensus: ConsensusSettings | None = None,
    ) -> None:  # fmt: skip
        """With `hosts`, workers run on separate hosts, with multi-host faults unless `faults` is given."""
        draw = Random(f"control {seed}")
        self.large_workers = large_workers  # So many workers fit every job.
        self.control = ControlHistory(self, seed)
        self.outputs = DiskOutputs(self, 0.25) if hosts else Outputs(self.control.newest.get, self.mark)
        self.lock_history = LockHistory(self)
        self.cluster_settings = replace(cluster, queues=QUEUES) if cluster else draw_settings(draw)
        self.load = load or Load.draw(draw)
        self.external_lock = SimExternalLock(seed, self.load.guarded if load or seed % 3 else 0.5)
        self.sinks = SimSinks(seed, are_used=notices)
        self.check_s = draw.choice((0.05, 0.3))
        self.users: list[LockUser] = []
        self.users_end_us = 0
        # When all masters support the latest feature level. In some runs, jobs begin under the first.
        self.upgraded_us = 1_500 * MS if load is None and seed % 4 == 3 else 0
        self.model_loads = Counter[StageName]()
        self.expensive_attempts = Counter[StageName]()  # Those that began to call their functions.
        self.stopped: dict[str, str] = {}  # Masters stopped by the corruption check.

        self._draw = draw
        self._rates: dict[str, float] = {}
        self._wall_us: dict[str, int] = {}  # Offset of each wall clock.
        self.workers: dict[str, SimWorker] = {}
        self.clients: list[SimClient] = []
        self._jobs: dict[JobId, SimJob] = {}
        self.checkpoint: dict[int, int] = {}  # The digest of each map output in a checkpoint, by token.
        self._arrived: dict[tuple[str, str], int] = {}
        self._sent = 0

        settings = consensus or draw_consensus(draw)
        if not snapshots:
            settings = replace(settings, snapshot_bytes=1 << 40)
        faults = faults or (ControlFaults.draw(draw).with_hosts(draw) if hosts else ControlFaults.draw(draw))
        self.hosts = Hosts(self, seed, faults)
        super().__init__(seed, variant, members=members, faults=faults, settings=settings)

        for number in range(self.rng.randint(2, 4)):
            self.workers[f"w{number}"] = SimWorker(self, f"w{number}", number)
        self.clients = [SimClient(self, f"c{number}") for number in range(2)]
        self.users = [LockUser(self, f"u{number}") for number in range(self.rng.randint(*self.load.users))]
        for actor in [*self.workers.values(), *self.users]:
            actor.start()

    @property
    def masters(self) -> list[Master]:
        return list(self.nodes.values())

    def actors(self) -> list[Actor]:
        return [*self.workers.values(), *self.clients, *self.users]

    def job(self, id: JobId) -> SimJob:
        return self._jobs[id]

    # --- clocks ------------------------------------------------------------------------------------------------------

    def local_us(self, name: str) -> int:
        """Return a process's monotonic clock."""
        if name not in self._rates:
            drift = self._control_faults.drift
            self._rates[name] = 1 + self._draw.uniform(-drift, drift)
        return int(self.now_us * self._rates[name])

    def wall_ms(self, name: str) -> int:
        return (self.now_us + self._wall_us.get(name, 0)) // MS

    @property
    def has_steady_clocks(self) -> bool:
        return not self._wall_us

    def _jump_clock(self) -> None:
        name = self.rng.choice([*self.nodes, *(actor.name for actor in self.actors())])
        self._wall_us[name] = self.rng.randint(-3_600, 3_600) * 1_000 * MS
        self.mark("wall clock jumped")

    # --- the network -------------------------------------------------------------------------------------------------

    def carry(self, sender: str, target: Actor | Master, deliver: Deliver) -> None:
        """Send one message, subject to network faults."""
        name, rng, faults = target.name, self.rng, self.faults
        if (sender, name) in self._cut or rng.random() < faults.loss:
            self.mark("message lost")
            return
        copies = 1
        if rng.random() < faults.duplicates:
            self.mark("message duplicated")
            copies = 2
        self._sent += 1
        number = self._sent
        for _ in range(copies):
            delay_us = rng.randint(*faults.delay_us)
            if rng.random() < faults.late:
                delay_us = rng.randint(0, faults.late_us)
            self.at(delay_us, lambda: self._arrive(sender, target, number, deliver))

    def _arrive(self, sender: str, target: Actor | Master, number: int, deliver: Deliver) -> None:
        if not target.running:
            return
        if number < self._arrived.get((sender, target.name), 0):
            self.mark("message reordered")
        else:
            self._arrived[sender, target.name] = number
        if target.paused_since is not None:
            target.mail.append(deliver)
        else:
            deliver()

    def reaches(self, reader: SimWorker, source: SimWorker) -> bool:
        """Return whether `reader` can currently fetch a block from `source`."""
        cut = {(reader.name, source.name), (source.name, reader.name)} & self._cut
        is_up = source.running and source.paused_since is None
        return reader is source or (is_up and not cut and self.hosts.reaches(reader.name, source.name))

    # --- durations ---------------------------------------------------------------------------------------------------

    def task_us(self, *, is_map: bool = False) -> int:
        if self.rng.random() < self._control_faults.slow / (4 if is_map else 1):
            return self.rng.randint(500 * MS, 1_200 * MS)
        return self.rng.randint(2 * MS, 60 * MS)

    def has_low_disk(self, worker: SimWorker) -> bool:
        share = self._control_faults.low_disks
        return share > 0 and Random(f"disk {self.seed} {worker.directory}").random() < share

    def step_us(self) -> int:
        if self.rng.random() < self._control_faults.slow:
            return self.rng.randint(200 * MS, 1_200 * MS)
        return self.rng.randint(MS, 30 * MS)

    @property
    def _control_faults(self) -> ControlFaults:
        assert isinstance(self.faults, ControlFaults)
        return self.faults

    # --- faults and load ---------------------------------------------------------------------------------------------

    def play_all(self, duration_us: int = PLAY_US) -> None:
        """Run jobs and inject faults for `duration_us`."""
        end, faults = self.now_us + duration_us, self._control_faults
        self.users_end_us = end
        for number in range(self.rng.randint(*self.load.jobs)):
            job = self._draw_job(number)
            client = self.rng.choice(self.clients)
            self.at(self.rng.randint(0, duration_us // 2), lambda client=client, job=job: client.submit(job))
        actions: list[tuple[float, Callable[[], None]]] = [
            (faults.worker_crashes, self._crash_worker),
            (faults.mass_crashes, self._crash_all_workers),
            (faults.worker_stops, self._stop_worker),
            (faults.worker_pauses, self._pause_worker),
            (faults.worker_cuts, self._cut_worker),
            (faults.worker_joins, self._join_worker),
            (faults.kills, self._kill_job),
            (faults.damage, self._damage_one),
            (faults.user_crashes, self._crash_user),
            (faults.user_pauses, self._pause_user),
            (faults.forces, self._force_lock),
            (faults.clock_jumps, self._jump_clock),
            (faults.unmounts, self._unmount),
        ]

        def repeat(rate: float, action: Callable[[], None], *, first: bool = False) -> None:
            if self.now_us < end:
                if not first:
                    action()
                self.at(1 + int(self.rng.expovariate(rate) * 1_000_000), lambda: repeat(rate, action))

        for rate, action in actions:
            if rate > 0:
                repeat(rate, action, first=True)
        self.play(duration_us, proposals=0)

    def submit(self, job: SimJob) -> None:
        self._jobs[job.id] = job
        self.clients[0].submit(job)

    def play_until_late(self, shape: str, stage_count: int) -> None:
        """Submit a job with many stages, and crash all workers once nine tenths of them are complete."""
        id = job_id_from_number(self.seed << 8 | 255)
        job = SimJob(
            id, "/large", maps=1, reduces=2, fickle=False, failures_max=4, graph=shape, stage_count=stage_count
        )
        faults, self.faults = self.faults, ControlFaults()
        self.submit(job)

        def is_late() -> bool:
            record = self.masters[0].state.jobs.get(id)
            return record is not None and sum(stage.complete for stage in record.stages.values()) >= 0.9 * stage_count

        assert self.run_until(stage_count * 1_000 * MS, is_late)
        self.faults = faults
        self._crash_all_workers()

    def _draw_job(self, number: int) -> SimJob:
        rng, load = self.rng, self.load
        job = SimJob(
            job_id_from_number(self.seed << 8 | number), f"/out{rng.randint(0, load.outputs - 1)}",
            maps=rng.choice(load.maps), reduces=rng.choice(load.reduces),
            fickle=rng.random() < self._control_faults.fickle, failures_max=rng.choice((2, 4)),
            replace=rng.random() < 0.6, empty=load.empty,
        )  # fmt: skip
        # Separate, so that linear jobs are the same with and without graphs.
        draw = Random(f"graph {job.id}")
        if draw.random() < load.graphs:
            job = dataclasses.replace(
                job, graph=draw.choice(list(GRAPHS)), maps=max(2, job.maps), reduces=job.reduces or 2
            )
        if load.balanced:
            job = dataclasses.replace(job, graph=draw.choice(list(BALANCED_GRAPHS)))
        if load.shapes:
            job = dataclasses.replace(job, graph=draw.choice(load.shapes), stage_count=draw.randint(3, 8))
        self._jobs[job.id] = job
        return job

    def worker_of(self, directory: str) -> SimWorker:
        """Return the worker that has this directory, or had it before losing its disk."""
        return self.workers[directory.partition(".")[0]]

    def _crash_worker(self) -> None:
        running = [worker for worker in self.workers.values() if worker.running]
        if not running:
            return
        self.crash_worker(self.rng.choice(running))

    def _crash_all_workers(self) -> None:
        for worker in [worker for worker in self.workers.values() if worker.running]:
            self.crash_worker(worker)

    def crash_source(self, reader: SimWorker, outputs: MapOutputs) -> None:
        """Possibly crash another worker that has some of the output which `reader` starts to fetch."""
        share = self._control_faults.fetch_crashes
        if share and self.rng.random() < share:
            sources = [self.worker_of(owner.directory) for owner in outputs.owners if owner.address]
            others = [worker for worker in sources if worker.running and worker is not reader]
            if others:
                victim = self.rng.choice(others)
                self.at(self.rng.randint(0, 3 * MS), lambda: self.crash_worker(victim) if victim.running else None)

    def crash_worker(self, worker: SimWorker) -> None:
        """Kill a worker. A supervisor restarts it."""
        directory = worker.directory
        worker.crash(power=self.rng.random() < 0.3)
        self.mark("worker crash")
        if self.rng.random() < self._control_faults.wipes:
            worker.lose_disk()
            self.mark("worker disk wiped")
        if self.rng.random() < 0.5:
            for master in self.awake():
                master.probe(directory)  # type: ignore[attr-defined]
        self._restart_later(worker)

    def _restart_later(self, worker: SimWorker) -> None:
        life = worker.life
        self.at(self.rng.randint(1, 1_000 * MS), lambda: worker.start() if worker.life == life else None)

    def _stop_worker(self) -> None:
        """Send a worker SIGTERM. Its machine is then replaced."""
        awake = [worker for worker in self.workers.values() if worker.running and worker.paused_since is None]
        if not awake:
            return
        worker = self.rng.choice(awake)

        def replace_machine() -> None:
            worker.lose_disk()
            self._restart_later(worker)

        worker.terminate(grace_us=self.rng.choice((50, 2_000)) * MS, exited=replace_machine)

    def _unmount(self) -> None:
        self.hosts.unmount(self.rng.choice(list(self.workers)), self.rng.randint(MS, 1_500 * MS))

    def _pause_worker(self) -> None:
        awake = [worker for worker in self.workers.values() if worker.running and worker.paused_since is None]
        if awake:
            worker = self.rng.choice(awake)
            worker.pause()
            self.mark("worker pause")
            life = worker.life
            self.at(self.rng.randint(1, 1_500 * MS), lambda: self._wake_worker(worker, life))

    def _wake_worker(self, worker: SimWorker, life: int) -> None:
        if worker.life == life and worker.paused_since is not None:
            worker.wake()

    def _cut_worker(self) -> None:
        """Partition a worker, sometimes only in the inbound direction at first."""
        name = self.rng.choice(list(self.workers))
        responses, questions = ({(master, name) for master in self.nodes}, {(name, master) for master in self.nodes})
        first_us = self.rng.choice((0, self.rng.randint(0, 300 * MS)))
        self._cut |= responses  # type: ignore[arg-type]
        self.at(first_us, lambda: self._cut.update(questions))  # type: ignore[arg-type]
        ttl_us = self.cluster_settings.session.ttl_ms * MS
        end_us = first_us + ttl_us + self.rng.randint(0, ttl_us)
        self.at(end_us, lambda: self._cut.difference_update(responses | questions))  # type: ignore[arg-type]

    def _join_worker(self) -> None:
        if len(self.workers) < 6:
            name = f"w{len(self.workers)}"
            self.workers[name] = SimWorker(self, name, len(self.workers))
            self.workers[name].start()
            self.mark("worker joined")

    def _some_user(self) -> LockUser | None:
        return self.rng.choice(self.users) if self.users else None

    def _crash_user(self) -> None:
        user = self._some_user()
        if user is not None and user.running:
            user.crash()
            self.mark("lock user crash")
            self.at(self.rng.randint(1, 500 * MS), lambda: None if user.running else user.start())

    def _pause_user(self) -> None:
        user = self._some_user()
        if user is not None and user.running and user.paused_since is None:
            user.pause()
            self.mark("lock user pause")
            life = user.life
            wake_us = self.rng.randint(1, 1_500 * MS)
            self.at(wake_us, lambda: user.wake() if user.life == life and user.paused_since is not None else None)

    def _force_lock(self) -> None:
        """Force-release a lock that some master lists as held."""
        places = [
            (name, place.token)
            for node in self.masters[:1]
            for name, lock in node.state.service.names.locks.items()
            for place in lock.holders.values()
        ]
        if places:
            name, token = self.rng.choice(places)
            client = self.rng.choice(self.clients)
            client.caller.ask(ForceRelease(name, token, "enough"), lambda answer: None, lambda error: None)

    def _damage_one(self) -> None:
        """Flip a bit in a stopped master's log. The group must survive this like the loss of its disk."""
        down = [node for node in self.masters if not node.running and not node.wiped]
        if not down:
            return
        node = self.rng.choice(down)
        if self.operator.may_lose(node) and node.damage():
            node.wiped = True
            self.mark("log damaged")
            # The corruption is discovered only at startup.
            node.start()

    def fails_sync(self) -> bool:
        share = self._control_faults.failed_syncs
        return share > 0 and self.rng.random() < share

    def stopped_permanently(self, node: Master, why: str) -> None:
        """Record that a master stopped because its state diverged."""
        if node.member not in self.stopped:
            self.mark("master with another state stopped")
        self.stopped[node.member] = why
        self.later(node, 0, lambda one: one.crash(power=False))

    def _kill_job(self) -> None:
        choices = [(client, job) for client in self.clients for job in client.jobs if job.id in client.acknowledged]
        if choices:
            client, job = self.rng.choice(choices)
            client.kill(job)

    def crashes_at_write(self, sectors: int) -> bool:
        """Decide whether to crash during a write. Larger writes are more likely to be interrupted."""
        chance = self._control_faults.write_crashes * sectors
        return chance > 0 and self.rng.random() < chance

    def crash(self, node: Node) -> None:
        if node.running:
            node.crash(power=True)
            self.restart_later(node)

    def _cut_some(self) -> None:
        """Partition some masters, workers and clients from the rest, in one or both directions."""
        names = [*self.nodes, *(actor.name for actor in self.actors() if actor not in self.users)]
        if self.rng.random() < 0.5:
            names += [user.name for user in self.users]
        side = set(self.rng.sample(names, self.rng.randint(1, len(names) - 1)))
        leaders = [node.name for node in self.masters if node.leader is not None]
        if self.rng.random() < self._control_faults.half_open and leaders:  # The leader and some of its clients.
            side = {*(name for name in side if name not in self.nodes), self.rng.choice(leaders)}
            self._half_open(side)
        one_way = self.rng.random() < 0.3
        links = {(a, b) for a in names for b in names if a in side and b not in side}
        links |= set() if one_way else {(b, a) for a, b in links}
        self._cut |= links  # type: ignore[arg-type]
        self.mark("one way isolated" if one_way else "isolated")
        end_us = self.rng.randint(*self._control_faults.cut_us)
        self.at(end_us, lambda: self._cut.difference_update(links))  # type: ignore[arg-type]

    def _half_open(self, side: set[str]) -> None:
        """Close the outside masters' ends of their connections to `side`."""
        inside = [node for node in self.masters if node.name in side]
        for node in self.awake():
            for other in inside if node not in inside else ():
                self.later(node, self.rng.randint(1, 5 * MS), lambda one, lost=other.member: one.lost(lost))
        self.mark("half open")

    # --- final checks ------------------------------------------------------------------------------------------------

    def finish(self, bound_us: int = BOUND_US) -> None:
        """Heal all faults. Every job must then end and be cleaned up, and every slot and queue must empty."""
        self.faults = ControlFaults()
        self._cut.clear()
        self.external_lock.is_fault_free = self.sinks.is_fault_free = True
        for process in [*self.masters, *self.workers.values(), *self.users]:
            if isinstance(process, Master) and process.wiped:
                continue
            if not process.running:
                process.start()
            elif process.paused_since is not None:
                process.wake()
        self.note("faults end")
        start_us = self.now_us
        if not self.run_until(bound_us, lambda: not self._unfinished()):
            raise Broken(f"{bound_us // MS} ms without faults, still unfinished: {'; '.join(self._unfinished())}")
        self.note(f"everything is cleaned up after {(self.now_us - start_us) // MS} ms")
        self.history.check_logs([node.engine for node in self.healthy()])

    def healthy(self) -> list[Master]:
        """Return the members, except those with a lost or unusable disk."""
        leaders = [node for node in self.masters if node.leading_epoch]
        group = max(leaders, key=lambda node: node.leading_epoch).engine.members if leaders else self.nodes
        return [node for node in self.masters if self._is_healthy(node) and node.member in group]

    def _is_healthy(self, node: Master) -> bool:
        return not node.wiped and node.member not in self.stopped

    def run_until(self, bound_us: int, done: Callable[[], bool]) -> bool:
        end = self.now_us + bound_us
        while self.now_us < end:
            self.run(50 * MS)
            if done():
                return True
        return False

    def _unfinished(self) -> list[str]:
        waits = [
            f"{job.id} of {client.name} ({self.control.newest.get(job.id)})"
            for client in self.clients for job in client.jobs if job.id not in client.cleaned_up
        ]  # fmt: skip
        for worker in self.workers.values():
            held = worker.core.held()
            if worker.is_stopping:
                waits.append(f"{worker.name} is stopping")
            elif held or worker.core.reports(1) or not worker.core.session:
                waits.append(f"{worker.name} holds {held} in session {worker.core.session}")
            elif any(slot.run for slot in worker.slots.values()):
                waits.append(f"{worker.name} runs orphaned attempts")
            elif worker.blocks and not waits:
                waits.append(f"{worker.name} keeps blocks {sorted(worker.blocks)}")
        waits += [f"{user.name} has not released {user.held}" for user in self.users if not user.closed]

        healthy = self.healthy()
        if not waits and len({node.engine.applied_index for node in healthy}) > 1:
            waits.append("the masters are at different indexes")
        if not waits and len({state_bytes(node.state) for node in healthy}) > 1:
            raise Broken("the masters are at the same index, but their states differ")

        service = healthy[0].state.service
        if not waits and (service.names.locks or service.clients.live):
            waits.append(f"locks {service.names.locks}, sessions {service.clients.live}")
        if not waits and healthy[0].state.external_locks.locks:
            waits.append(f"external locks {healthy[0].state.external_locks.locks}")
        if not waits and healthy[0].state.outbox.pending:
            waits.append(f"notifications {healthy[0].state.outbox.pending}")

        if not waits:
            self.outputs.check_end()
            self.sinks.check_end(healthy[0])
        return waits
