"""The functions that every side of the benchmark `inference` calls: two that prepare a row, and the model."""

import io
import shutil
import time
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.runner.definition import CPUS

HAS_GPU = shutil.which("nvidia-smi") is not None

_SIDE = 224
_TOKENS = 128
_VOCABULARY = 30_000
_STAND_IN_LOAD_S = 3.0


def decode(jpeg: bytes) -> np.ndarray:
    from PIL import Image

    return np.asarray(Image.open(io.BytesIO(jpeg)).convert("RGB").resize((_SIDE, _SIDE), Image.Resampling.BILINEAR))


def tokenize(text: str) -> np.ndarray:
    tokens = np.zeros(_TOKENS, np.int32)
    words = text.encode().split()[:_TOKENS]
    tokens[: len(words)] = [1 + zlib.crc32(word) % (_VOCABULARY - 1) for word in words]
    return tokens


class Input(NamedTuple):
    name: str
    prepare: Callable[[Any], np.ndarray]
    dtype: str
    shape: tuple[int, ...]
    batch_rows: int


PHOTOS = Input("photos", decode, "uint8", (_SIDE, _SIDE, 3), batch_rows=256)
PASSAGES = Input("passages", tokenize, "int32", (_TOKENS,), batch_rows=1_024)


class Job(NamedTuple):
    input: Input
    network: str
    width: int  # Of a result.
    share: float  # Its rows, as a multiple of the benchmark's size.
    stand_in_s: float  # For each row, with one CPU. With more, it is shorter, so that the same step is the slower one.


JOBS = {
    "small-model": Job(PHOTOS, "resnet50", width=1_000, share=1, stand_in_s=0.0012),
    "large-model": Job(PHOTOS, "vit_l_16", width=1_000, share=0.5, stand_in_s=0.0064),
    "text": Job(PASSAGES, "encoder", width=384, share=8, stand_in_s=0.0004),
}


def fingerprints(inputs: np.ndarray) -> np.ndarray:
    """Return a number for each row, by which its result is recognized. It is exact as a float32."""
    return inputs.reshape(len(inputs), -1)[:, :_TOKENS].sum(axis=1)


class Model:
    """A network with random weights, or without a GPU, a stand-in that sleeps. It logs when each call ran."""

    def __init__(self, workload: str, log: Path) -> None:
        self._job = JOBS[workload]
        self._log = log

    def load(self) -> None:
        if not HAS_GPU:
            time.sleep(_STAND_IN_LOAD_S)
            return

        import torch

        with torch.device("cuda"):
            self._network = _network(self._job).half().eval()

    def predict(self, inputs: Any) -> np.ndarray:
        """Return a vector for each row of an array, or of a tensor in pinned memory."""
        began = time.time()
        array = np.asarray(inputs)
        if (array.dtype, array.shape[1:]) != (self._job.input.dtype, self._job.input.shape):
            raise TypeError(f"the model got {array.dtype} in the shape {array.shape}")

        if HAS_GPU:
            vectors = self._on_gpu(inputs)
        else:
            # Equal vectors would compress.
            vectors = np.random.default_rng().random((len(array), self._job.width), np.float32)
            time.sleep(len(array) * self._job.stand_in_s / CPUS)
        vectors[:, 0] = fingerprints(array)

        with open(self._log, "a") as log:
            log.write(f"{began} {time.time()}\n")
        return vectors

    def _on_gpu(self, inputs: Any) -> np.ndarray:
        import torch

        with torch.inference_mode():
            batch = torch.as_tensor(inputs).cuda(non_blocking=True)
            if self._job.input.name == PASSAGES.name:
                vectors = self._network(batch).mean(dim=1)
            else:
                vectors = self._network(batch.permute(0, 3, 1, 2).half() / 255)
            return vectors.float().cpu().numpy()


def _network(job: Job) -> Any:
    import torchvision
    from torch import nn

    if job.input.name == PHOTOS.name:
        return torchvision.models.get_model(job.network)
    # It has the dimensions of MiniLM.
    layer = nn.TransformerEncoderLayer(job.width, nhead=12, dim_feedforward=4 * job.width, batch_first=True)
    return nn.Sequential(nn.Embedding(_VOCABULARY, job.width), nn.TransformerEncoder(layer, num_layers=6))
