"""Starting an embedded cluster early, or taking the one that an earlier run has kept (`cluster/idle_cluster.py`).

A cluster is forked before this process has an event loop, threads or the user's code. So this module and `run.py`
import nearly everything lazily, and a `Launch` has the job and the settings as functions, to be called late.
"""

import atexit
import os
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import TYPE_CHECKING

from jobrunner.client.launch.request import Launch, ray_address
from jobrunner.client.submission.planning_lock import planning_lock
from jobrunner.engine.functions.context import IN_TASK
from jobrunner.protocol.host import default_slots
from jobrunner.protocol.run_options import (
    EXCLUDED_OPTIONS,
    LaunchOptions,
)
from jobrunner.support.system.gc_pause import freeze_objects
from jobrunner.support.system.hash_seed import has_hash_seed
from jobrunner.support.system.imports import fast_imports
from jobrunner.support.system.portability.process_control import can_fork
from jobrunner.support.system.portability.process_info import has_open_output
from jobrunner.support.system.streams import reopen_closed_streams

if TYPE_CHECKING:
    from jobrunner.cluster.embedded import EmbeddedCluster
    from jobrunner.cluster.idle_cluster import EmbeddedSpec
    from jobrunner.engine.graph.stages import JobGraph

_S3_MODULES = ("jobrunner.data.storage.s3", "jobrunner.commit.object_store.committer")


@contextmanager
def embedded_cluster(launch: Launch, options: LaunchOptions) -> "Iterator[tuple[EmbeddedCluster, EmbeddedSpec]]":
    """Yield the cluster kept from an earlier run if its configuration matches, or a new one. Then keep or stop it."""
    with fast_imports():
        from jobrunner.cluster.embedded import prefork_embedded
    from jobrunner.cluster.idle_cluster import EmbeddedSpec, cluster_cache
    from jobrunner.cluster.prefork import next_inherited_state

    ray = ray_address(options)

    # Lazy, so that the first cluster is forked before the slow import of the settings validator.
    @cache
    def load_spec() -> EmbeddedSpec:
        settings = launch.load_settings()
        workers = options["workers"] if ray is None else 0
        slots = default_slots(settings, workers=workers, slots=options["slots"])
        return EmbeddedSpec(
            inherited_state=inherited_state,
            settings=settings,
            masters=options["masters"],
            workers=workers,
            slots=slots,
            ray=ray,
        )

    # The workers inherit the working directory.
    with planning_lock():
        shares_hash_seed = launch.shares_hash_seed()
        # The environment, working directory and so on. If None, the cluster is not kept.
        inherited_state = None
        if launch.keeps_cluster and not shares_hash_seed and IN_TASK not in os.environ:
            inherited_state = next_inherited_state()

        cluster = cluster_cache.take(load_spec()) if cluster_cache.has_cluster else None
        if cluster is None:
            launcher = prefork_embedded(shares_hash_seed=shares_hash_seed, has_workers=ray is None)

    try:
        spec = load_spec()
    except BaseException:
        launcher.discard()
        raise
    if cluster is None:
        cluster = launcher.start(spec.settings, masters=spec.masters, workers=spec.workers, slots=spec.slots, ray=ray)

    with ExitStack() as stopping:
        stopping.enter_context(cluster)
        try:
            yield cluster, spec
        finally:
            if spec.may_be_kept and cluster.is_reusable:
                cluster.end_job()
                cluster_cache.keep(cluster, spec)
                stopping.pop_all()


@contextmanager
def expecting_run(
    options: Mapping[str, object], preload: Sequence[str] = (), *, urls: Sequence[object] = ()
) -> Iterator[None]:
    """Start the fork server for a `Job.run` with these options in the background, while the block prepares the job.

    `urls` are the job's other inputs and outputs, as the user gave them. They are only a hint for what to import early.
    """
    reopen_closed_streams()
    if any("s3://" in str(url) for url in (options.get("input"), options.get("output"), *urls)):
        preload = [*preload, *_S3_MODULES]
    with ExitStack() as stack:
        if not any(options.get(name) for name in EXCLUDED_OPTIONS):
            with fast_imports():
                from jobrunner.cluster.idle_cluster import cluster_cache
                from jobrunner.cluster.prefork import InheritedState, early_fork_server

            # The workers inherit the working directory.
            with planning_lock():
                cluster_cache.stop_if_stale()
                if not cluster_cache.has_cluster:
                    stack.enter_context(
                        early_fork_server(
                            shares_hash_seed=False, preload=preload, inherited_state=InheritedState.read()
                        )
                    )
        yield


def tasks_need_this_hash_seed(job: "JobGraph") -> bool:
    """Return whether tasks should be forks of this program, so that `hash()` returns the same values in both.

    Otherwise they start from a fresh interpreter, as on any cluster, so that their work can be resumed.
    """
    from jobrunner.cluster.idle_cluster import cluster_cache
    from jobrunner.engine.shipping.packing.hash_calls import calls_hash, warn_of_other_hash_seed

    if has_hash_seed() or not calls_hash(job):
        return False

    # An idle cluster has threads here, which the kernel may still list just after they have been joined.
    python_threads = [thread.native_id for thread in threading.enumerate()]
    cluster_cache.stop()
    if can_fork(known_threads=python_threads):
        return True

    warn_of_other_hash_seed(job)
    return False


@atexit.register
def _skip_last_collection() -> None:
    """Skip garbage collection at exit (20% of a short script's time), unless an unclosed file may need flushing."""
    if not has_open_output():
        freeze_objects()
