"""The agent's side of `jobrunner doctor`. Checks that may block run in an `Inspector` process."""

import asyncio
import contextlib
import os
import subprocess
import sys
import threading
import time
from types import TracebackType
from typing import IO, Self

import msgspec

import jobrunner
from jobrunner.protocol.doctor import (
    CheckFailed,
    ClockReading,
    CompareUrl,
    DescribeHost,
    DialErrors,
    DialPeers,
    DialTarget,
    HostFacts,
    ReadClock,
)
from jobrunner.protocol.messages import message_decoder
from jobrunner.protocol.rpc.dialer import connect
from jobrunner.support.errors import JobrunnerError, Refused
from jobrunner.support.settings.structs import Settings
from jobrunner.worker import inspection
from jobrunner.worker.directory import AgentConfig

START_S = 30.0  # Timeout for an inspector's startup and imports, which do not count toward a check's timeout.
_INSPECTORS_MAX = 16  # Limited because inspectors that hang in the kernel cannot be killed.
_LINE_BYTES_MAX = 8 << 20
_inspectors = threading.BoundedSemaphore(_INSPECTORS_MAX)


async def run_check(config: AgentConfig, identity: str, check: msgspec.Struct) -> msgspec.Struct:
    """Handle a request from the leader. Raises Refused if it is not a check."""
    if isinstance(check, ReadClock):
        return ClockReading(time.time_ns() // 1_000_000, identity)
    if isinstance(check, DialPeers):
        return DialErrors(await asyncio.gather(*(_dial(config, peer, check.timeout_ms) for peer in check.peers)))
    if not isinstance(check, DescribeHost | CompareUrl):
        raise Refused(f"{type(check).__name__} is not a request to a worker")
    async with Inspector(config.settings, config.directory) as inspector:
        return await inspector.call(check)


async def _dial(config: AgentConfig, peer: DialTarget, timeout_ms: int) -> str:
    """Return why the peer cannot be reached, or ""."""
    try:
        # Connect as a client: a master would interpret a closed worker connection as the worker's death.
        connection = await connect(
            peer.address,
            cluster_id=config.cluster_id,
            cluster_token=config.cluster_token,
            role="client",
            name=f"worker-{config.name}",
            expects=peer.identity,
            decode=message_decoder().decode,
            settings=config.settings,
            timeout_s=timeout_ms / 1000,
        )
    except JobrunnerError as error:
        return str(error).removeprefix(peer.address).removeprefix(" cannot be reached").lstrip(": ")
    await connection.close()
    return ""


class Inspector:
    """A child process that handles the requests defined in `inspection.py`, one at a time.

    A thread could not be killed if a mount hangs, and would load storage libraries into the agent. When the context
    exits or this process dies, the child deletes its marker and exits.
    """

    def __init__(self, settings: Settings, directory: str = "") -> None:
        """`directory` selects the disk that DescribeHost measures."""
        self._arguments = [settings.storage.config_dir, directory]
        self._process: subprocess.Popen[bytes] | None = None
        self._pipes = contextlib.ExitStack()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._close()

    async def call(self, request: inspection.Inspection) -> inspection.Finding:
        """Return the response, or CheckFailed. After a timeout, the next request starts a new child."""
        timeout_s = START_S
        try:
            async with asyncio.timeout(timeout_s):
                if self._process is None:
                    await self._start()
                self._requests.write(msgspec.json.encode(request) + b"\n")
                await self._replies.readuntil()  # The imports are done.
            timeout_s = request.timeout_ms / 1000
            async with asyncio.timeout(timeout_s):
                reply = await self._replies.readuntil()
            finding: inspection.Finding = msgspec.json.decode(reply, type=inspection.Finding)
        except TimeoutError:
            failure = CheckFailed("timeout", f"no response within {timeout_s:g} s")
        except asyncio.IncompleteReadError:
            failure = CheckFailed("error", "the process that runs the check has died")
        except OSError as error:
            failure = CheckFailed("error", f"cannot start the check: {error}")
        else:
            if isinstance(finding, HostFacts):  # Report the running version, even if a newer one is installed.
                finding.versions["jobrunner"] = jobrunner.__version__
            return finding
        if self._process is not None:
            self._process.kill()
        self._close()
        return failure

    async def _start(self) -> None:
        if not _inspectors.acquire(blocking=False):
            raise OSError(f"{_INSPECTORS_MAX} earlier checks are still running")
        try:
            process = self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", inspection.__name__, *self._arguments],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                env={**os.environ, "PYTHONPATH": os.pathsep.join(_module_path())},
                start_new_session=True,  # Ctrl-C must not prevent it from deleting its marker.
            )
        except OSError:
            _inspectors.release()
            raise
        threading.Thread(target=_reap, args=(process,), name="inspector", daemon=True).start()
        assert process.stdin is not None and process.stdout is not None
        await self._connect(requests=process.stdin, replies=process.stdout)

    async def _connect(self, *, requests: IO[bytes], replies: IO[bytes]) -> None:
        loop = asyncio.get_running_loop()
        reader = self._replies = asyncio.StreamReader(_LINE_BYTES_MAX)
        self._requests, _ = await loop.connect_write_pipe(asyncio.Protocol, requests)
        self._pipes.callback(self._requests.close)
        transport, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), replies)
        self._pipes.callback(transport.close)

    def _close(self) -> None:
        self._pipes.close()
        self._process = None


def _module_path() -> list[str]:
    """Return the module search path for a child. Ray, for example, modifies `sys.path`."""
    return [*filter(None, sys.path), os.path.dirname(os.path.dirname(jobrunner.__file__))]


def _reap(process: "subprocess.Popen[bytes]") -> None:
    process.wait()
    _inspectors.release()
