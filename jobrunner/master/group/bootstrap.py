"""Startup admission: a master asks its peers whether it may vote. The rules are in consensus/core/admission.py.

    GET /peer-status/MEMBER    sent by MEMBER before it participates; served by every master, even a new one

A master's data directory is new if it has no log yet. It then stores a random id in `founding.json`. When the group is
bootstrapped, the ids of the other new directories are added to the file.
"""

import asyncio
import logging
import os
import signal
import time
import uuid
from collections.abc import Mapping
from pathlib import Path

import msgspec

from jobrunner.consensus.core.admission import Admission, PeerStatus, admit_new, check_not_outdated
from jobrunner.consensus.driver import Driver
from jobrunner.consensus.storage.store import BOOTSTRAP_FILE, LogStore
from jobrunner.master.config import MasterConfig
from jobrunner.protocol.rpc.address import split_address
from jobrunner.protocol.rpc.connection import RejectingHandler
from jobrunner.protocol.rpc.dialer import ClusterSession, fetch
from jobrunner.protocol.rpc.server import RpcServer
from jobrunner.protocol.rpc.tls import certificates_of
from jobrunner.support.errors import CorruptData, JobrunnerError
from jobrunner.support.format_versions import refuse_newer_format
from jobrunner.support.ids import MemberId
from jobrunner.support.system.files import RealFileSystem, write_atomically

logger = logging.getLogger(__name__)

PATH = "/peer-status/"
_RESPONSE_BYTES_MAX = 4096
_POLL_S = 0.1

# A new group waits this many probe timeouts for all masters, then accepts a majority.
_WAIT_FOR_ALL_PROBES = 4

_WARNING_INTERVAL_S = 10.0


class BootstrapRecord(msgspec.Struct, frozen=True):
    """The content of founding.json."""

    directory: str  # This directory's id.
    seen_at_bootstrap: dict[MemberId, str] = {}  # The ids of the other new directories.

    @classmethod
    def read(cls, directory: Path) -> "BootstrapRecord":
        """Read the file. The id is "" if a launcher created all masters' directories together."""
        path = directory / BOOTSTRAP_FILE
        try:
            return msgspec.json.decode(path.read_bytes(), type=cls)
        except FileNotFoundError:
            return cls("")
        except msgspec.MsgspecError as error:
            refuse_newer_format(error, str(path))
            raise CorruptData(f"{path} is damaged: {error}", path=str(path)) from None

    def write(self, directory: Path) -> None:
        files = RealFileSystem()
        files.make_dir(str(directory))
        write_atomically(os.path.join(directory, BOOTSTRAP_FILE), msgspec.json.encode(self) + b"\n", files=files)
        files.sync_dir(str(directory.parent))


async def fetch_peer_statuses(
    http: ClusterSession, member: MemberId, others: Mapping[MemberId, str], *, timeout_s: float
) -> dict[MemberId, PeerStatus]:
    """Fetch each peer's status for `member`. Peers that do not respond in time are omitted."""

    async def fetch_status(address: str) -> PeerStatus | None:
        try:
            body = await fetch(http, address, PATH + member, bytes_max=_RESPONSE_BYTES_MAX, timeout_s=timeout_s)
            return msgspec.json.decode(body, type=PeerStatus)
        except (JobrunnerError, msgspec.MsgspecError) as error:
            logger.debug("no peer status from %s: %s", address, error)
            return None

    responses = await asyncio.gather(*(fetch_status(address) for address in others.values()))
    return {other: response for other, response in zip(others, responses, strict=True) if response is not None}


async def check_no_lost_state(config: MasterConfig, store: LogStore) -> None:
    """Raise CorruptData if this directory has lost votes or entries that another master has on record."""
    addresses = {member.id: member.address for member in store.log.memberships.current.members.values()}
    others = {member: address for member, address in addresses.items() if member != config.member}
    http = ClusterSession(config.cluster_token, certificates_of(config.settings.cluster))
    try:
        peers = await fetch_peer_statuses(http, config.member, others, timeout_s=config.settings.probe_timeout_s)
    finally:
        await http.close()
    check_not_outdated(
        str(config.directory), config.master_id, peers.values(), term=store.state.term, last_index=store.log.last_index
    )


class PeerStatusHandler:
    """Serves peer status requests on a running master."""

    def __init__(self, config: MasterConfig, driver: Driver) -> None:
        self._config = config
        self._driver = driver
        self._record = BootstrapRecord.read(config.directory)

    async def read_status(self, name: str) -> bytes:
        member = MemberId(name)
        term, index = self._driver.acknowledged_by(member)
        # A joining master has no log yet, so it reports its directory as new.
        new_id = ""
        if self._driver.status().last_index == 0:
            new_id = self._config.member
        seen_id = self._record.seen_at_bootstrap.get(member, "")
        status = PeerStatus(new=new_id, seen_at_bootstrap=seen_id, term=term, index=index)
        return msgspec.json.encode(status)


async def wait_admission(config: MasterConfig, host: str, port: int) -> Admission:
    """Wait until a new directory may participate in a group. Return WAIT if the process is terminated first.

    The master does not vote in the meantime. If the result is BOOTSTRAP, founding.json lists the other new directories.
    Raises SpecError if the port is in use.
    """
    record = BootstrapRecord.read(config.directory)
    if not record.directory:
        record = BootstrapRecord(uuid.uuid4().hex)
        record.write(config.directory)
    if record.seen_at_bootstrap:
        # A previous run decided to bootstrap, but exited before writing its log.
        return Admission.BOOTSTRAP

    others = {member: address for member, (_, address) in config.members.items() if member != config.member}
    peers: dict[MemberId, PeerStatus] = {}
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)

    def wait_message() -> str:
        missing = [
            f"master {config.members[peer][0]} ({address})" for peer, address in others.items() if peer not in peers
        ]
        waiting_clause = ""
        if missing:
            waiting_clause = f" and waits for {', '.join(missing)}"
        rule = "a new group starts once its masters have discovered each other"
        return f"master {config.master_id} is new{waiting_clause}: {rule}"

    async def read_status(member: str) -> bytes:
        seen_id = record.seen_at_bootstrap.get(MemberId(member), "")
        return msgspec.json.encode(PeerStatus(new=record.directory, seen_at_bootstrap=seen_id))

    server = RpcServer(
        cluster_id=config.cluster_id,
        cluster_token=config.cluster_token,
        settings=config.settings,
        handler=RejectingHandler(),
        identity=config.member,
        name=f"master-{config.master_id}",
        host_names=[split_address(config.address)[0]],
        # Reject RPC connections for now, with this reason.
        admit=lambda _: wait_message(),
    )
    server.values[PATH] = read_status
    await server.start(host, port)

    http = ClusterSession(config.cluster_token, certificates_of(config.settings.cluster))
    try:
        timeout_s = config.settings.probe_timeout_s
        began_at = warned_at = time.monotonic()
        while not stop.is_set():
            peers |= await fetch_peer_statuses(http, config.member, others, timeout_s=timeout_s)
            wait_for_all = time.monotonic() - began_at < _WAIT_FOR_ALL_PROBES * timeout_s
            admission = admit_new(record.directory, peers.values(), others=len(others), wait_for_all=wait_for_all)
            if admission is Admission.BOOTSTRAP:
                seen_at_bootstrap = {member: response.new for member, response in peers.items()}
                BootstrapRecord(record.directory, seen_at_bootstrap).write(config.directory)
            if admission is not Admission.WAIT:
                return admission

            if time.monotonic() - warned_at >= _WARNING_INTERVAL_S:
                warned_at = time.monotonic()
                logger.warning("%s", wait_message())
            await asyncio.sleep(_POLL_S)
        return Admission.WAIT
    finally:
        await http.close()
        await server.stop()
