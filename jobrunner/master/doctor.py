"""Relays the checks of `jobrunner doctor` to workers, whose ports the client may not reach."""

import asyncio
from collections.abc import Mapping

from jobrunner.errors import JobrunnerError
from jobrunner.master.requests import Master
from jobrunner.protocol.doctor import CheckFailed, CheckOutcome, RelayCheck, RelayedCheck
from jobrunner.rpc.connection import Connection

_POLL_S = 0.1


async def relay_check(master: Master, workers: Mapping[str, Connection], message: RelayCheck) -> RelayedCheck:
    """Run a check on a worker. `workers` has their connections by directory. Raises NotLeader.

    A worker that does not answer is an outcome, not an error: the client would retry an error.
    """
    timeout_s = message.timeout_ms / 1000
    outcome: object = CheckFailed("silent", f"no answer within {timeout_s:g} s")
    sent_ms = master.wall_ms()
    try:
        async with asyncio.timeout(timeout_s):
            connection = await _wait_for_connection(master, workers, message)
            sent_ms = master.wall_ms()
            outcome = await connection.call(message.check, timeout_s + 1) if connection else None
    except TimeoutError:
        pass
    except JobrunnerError as error:
        outcome = CheckFailed("silent", str(error))
    master.leading()
    if not isinstance(outcome, CheckOutcome):
        outcome = CheckFailed("silent", "its session has ended")
    return RelayedCheck(outcome, sent_ms, master.wall_ms())


async def _wait_for_connection(
    master: Master, workers: Mapping[str, Connection], message: RelayCheck
) -> Connection | None:
    """Return None if the worker is lost. A new leader knows a connection only after the next heartbeat."""
    while True:
        master.leading()
        live = master.state.sessions.live.values()
        session = next((one for one in live if (one.name, one.address) == (message.worker, message.address)), None)
        if session is None:
            return None
        if session.directory in workers:
            return workers[session.directory]
        await asyncio.sleep(_POLL_S)
