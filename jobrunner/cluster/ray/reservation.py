"""The actor that holds the resources of one slot. There may be thousands, so this module has few imports."""

import asyncio
import os

import ray


class ReservationActor:
    def __init__(self, request: bytes) -> None:
        self._request = request

    async def describe(self) -> tuple[bytes, str, tuple[str, ...], str]:
        """Return the encoded ResourceRequest, and what Ray has granted: the node, GPUs and thread count."""
        node = ray.get_runtime_context().get_node_id()
        gpus = tuple(sorted(map(str, ray.get_gpu_ids())))
        return self._request, node, gpus, os.environ.get("OMP_NUM_THREADS", "")

    async def wait(self) -> None:
        """Never return, so that the caller gets an error when this actor dies."""
        await asyncio.Event().wait()
