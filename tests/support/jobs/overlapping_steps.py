"""A decoder on CPUs that feeds a model on a GPU. Both append their calls to the file in the parameter `log`."""

import os
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any
from zlib import crc32

import jobrunner as jr

IMAGES = 60
IMAGES_PER_TASK = 2


def note(event: str) -> None:
    with open(jr.param("log"), "a") as log:
        print(event, file=log)


def pixels(id: int) -> bytes:
    return Random(id).randbytes(20_000)


def decode(id: int) -> dict[str, Any]:
    note("decode")
    # The model is faster, so its process is often idle.
    time.sleep(0.02)
    return {"id": id, "pixels": pixels(id)}


def decode_after_load(id: int) -> dict[str, Any]:
    while "load" not in events(Path(jr.param("log"))):
        time.sleep(0.02)
    return decode(id)


class Model:
    def setup_slot(self) -> None:
        note("load")
        jr.counter("loads").add(1)
        # `resume` compares the files that a task has read.
        with suppress(FileNotFoundError):
            Path(f"{jr.param('log')}.weights").read_text()

    def __call__(self, image: dict[str, Any]) -> dict[str, int]:
        """Wait at the middle image while the file `LOG.hold` exists, and fail if `LOG.fail` does."""
        if image["id"] == IMAGES // 2:
            note("middle")
            while Path(f"{jr.param('log')}.hold").exists():
                jr.task().progress()
                time.sleep(0.02)
            if Path(f"{jr.param('log')}.fail").exists():
                raise jr.NonRetryableError("told to fail")
        note("score")
        return {"id": image["id"], "checksum": crc32(image["pixels"])}


class FlakyModel(Model):
    def setup_slot(self) -> None:
        is_first = "load" not in events(Path(jr.param("log")))
        super().setup_slot()
        assert not is_first, "the download was interrupted"


class Writer:
    """A model that takes a whole GPU, so that no other can be loaded into its process."""

    def setup_slot(self) -> None:
        note("load")
        assert os.environ.setdefault("LOADED_MODEL", type(self).__name__) == type(self).__name__, "the GPU is full"

    def __call__(self, record: Any) -> Any:
        note(type(self).__name__)
        return record


class Judge(Writer):
    pass


def scores() -> jr.Dataset:
    return jr.from_items(range(IMAGES)).map(decode).map(Model(), gpus=1)


def events(log: Path) -> list[str]:
    return log.read_text().split() if log.exists() else []


def tasks_ahead_max(log: Path) -> float:
    """Return how many tasks the decoder has been ahead of the model at most."""
    counts = Counter[str]()
    ahead_max = 0
    for event in events(log):
        counts[event] += 1
        ahead_max = max(ahead_max, counts["decode"] - counts["score"])
    return ahead_max / IMAGES_PER_TASK


def check_scores(output: Path) -> None:
    assert list(jr.open_output(output)) == [{"id": id, "checksum": crc32(pixels(id))} for id in range(IMAGES)]
