"""Map output in a checkpoint, which readers fetch by byte range if its worker cannot serve it."""

import contextlib
from collections.abc import Iterator

from jobrunner.engine.planner.plan import ResumePlan
from jobrunner.engine.resume.stores import checkpoint_store
from jobrunner.engine.shuffle.reduce_side.fetch import BlockCopy
from jobrunner.support.errors import StorageFailed
from jobrunner.support.ids import Token


class CheckpointBlocks:
    """The block files that the attempts of one run have written to its checkpoint. Thread-safe."""

    def __init__(self, resume: ResumePlan) -> None:
        self._resume = resume
        self._store = checkpoint_store(resume.checkpoint, resume.checkpoint_key)

    def open(self, token: Token) -> BlockCopy:
        """Return the block file of the attempt with this token.

        This method and the file's `read_at` raise FileNotFoundError, CorruptData, and StorageFailed if the checkpoint
        is inaccessible.
        """
        with _translating_errors():
            record = self._store.find(self._resume.lineage, self._resume.run, token)
        if record is None or not record.block:
            raise FileNotFoundError(f"{self._store} has no output of the attempt with token {token}")
        name = f"{self._resume.lineage}/{record.block}"

        def read_at(length: int, offset: int) -> bytes:
            with _translating_errors():
                return self._store.read(name, offset, length)

        return BlockCopy(f"{self._store}/{name}", record.block_bytes, read_at)


@contextlib.contextmanager
def _translating_errors() -> Iterator[None]:
    try:
        yield
    except FileNotFoundError:
        raise
    except OSError as error:
        raise StorageFailed(f"cannot read the checkpoint: {error}") from None
