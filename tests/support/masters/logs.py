"""Logs written directly into the directories of stopped masters."""

from jobrunner.cluster.directory import ClusterDir
from jobrunner.consensus.core.interfaces import ConsensusSettings
from jobrunner.consensus.core.messages import Entry as LogEntry
from jobrunner.consensus.core.messages import EntryKind
from jobrunner.consensus.core.ready import HardState, SaveRequest
from jobrunner.consensus.storage.store import LogStore
from jobrunner.master.state.commands import (
    AnyCommand,
    BeginClient,
    CommandEntry,
    RunOperation,
    StopMaster,
    encode_entry,
)
from jobrunner.protocol.locks import Put, Transact
from jobrunner.support.ids import ClientId, Epoch, MemberId

NOW_MS = 1_800_000_000_000


def write_log(cluster: ClusterDir, master_id: int, *, keys: int, stops: str = "") -> None:
    commands: list[AnyCommand] = [BeginClient("k", "k", 1000)]
    commands += [RunOperation(ClientId(1), n + 1, 1, Transact([], [Put(f"key{n}", b"v")], [])) for n in range(keys)]
    if stops and keys == 3:
        commands.append(StopMaster(MemberId(stops), 4, "another hash"))
    store = LogStore.open(str(cluster.path / f"master-{master_id}"), ConsensusSettings())
    for index, command in enumerate(commands, 2):
        data = encode_entry(CommandEntry(1, NOW_MS - 1000, Epoch(2), command))
        store.write(SaveRequest(HardState(2, None, 1), (LogEntry(index, 2, EntryKind.DATA, data),)))
    store.sync()
    store.close()
