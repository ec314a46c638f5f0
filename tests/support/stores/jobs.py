"""Helpers for committing to object stores and reading the result. `commit_fixtures.py` runs whole jobs."""

from jobrunner.commit.manifest import decode_manifest
from jobrunner.commit.object_store.committer import ObjectStoreCommitter
from jobrunner.data.storage.object_store import ObjectStore
from jobrunner.support.ids import JobId
from jobrunner.support.spec.plan_values import FileMode
from tests.support.commits.commit_fixtures import make_plan, no_sleep, text_of

OUTPUT = "test/results/out"


def make_commit(
    store: ObjectStore,
    number: int = 1,
    *,
    mode: FileMode = "overwrite",
    path: str = OUTPUT,
    commit: str | None = None,
    conditions: bool = True,
    can_withdraw: bool = True,
    key: str = "",
) -> ObjectStoreCommitter:
    capabilities = {"can_create": conditions, "can_swap": conditions, "can_withdraw": can_withdraw}
    plan = make_plan(number, f"s3://{path}", mode, commit or store.kind, key=key, **capabilities)
    return ObjectStoreCommitter(plan, store=store, sleep=no_sleep)


def seen_by_readers(store: ObjectStore, path: str = OUTPUT) -> tuple[JobId, dict[str, bytes]] | None:
    """Return the job and parts that a reader of the manifest sees, checking each part's size."""
    try:
        manifest = decode_manifest(store.read(f"{path}/_SUCCESS")[0], where=path)
    except FileNotFoundError:
        return None
    found = {part.name: store.read(f"{path}/{part.path or part.name}")[0] for part in manifest.files}
    assert all(len(found[part.name]) == part.bytes for part in manifest.files), "a part does not match the manifest"
    return manifest.job, {part.name: found[part.name] for part in manifest.parts}


def expected(commit: ObjectStoreCommitter, parts: int = 2, *, attempt: int = 0) -> tuple[JobId, dict[str, bytes]]:
    texts = (text_of(commit, n, attempt, 100 + n).encode() for n in range(parts))
    return commit.paths.job, {f"part-{n:05d}.txt": text for n, text in enumerate(texts)}


def files(store: ObjectStore, path: str = OUTPUT) -> list[str]:
    """Return all files below an output."""
    return [name.removeprefix(f"{path}/") for name in store.list_files(path)]
