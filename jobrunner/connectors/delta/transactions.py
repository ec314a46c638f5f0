"""Application transactions that no checkpoint drops. They hold outcomes, `job_id` keys and the record of loads.

If a table has delta.setTransactionRetentionDuration, Spark keeps only the transactions whose `lastUpdated` is recent
enough, and none without that field. Ours therefore have a time in the far future, and a commit repeats any that the log
has without it. deltalake cannot list transactions, so they are read from the log.

Sources: Delta Transaction Log Protocol, "Transaction Identifiers" and "Checkpoints"; Spark's InMemoryLogReplay.
"""

import io
import re
from collections import defaultdict
from collections.abc import Sequence

import msgspec
import pyarrow.parquet as pq
from deltalake.transaction import Transaction

from jobrunner.data.storage.filesystem import map_urls, open_input
from jobrunner.data.storage.listing import list_names
from jobrunner.lakehouse.format.table import VERSION_PREFIX
from jobrunner.support.ids import JOB_ID_PATTERN

# Its version is a version of the table in which all our transactions have the far time.
CHECKED = f"{VERSION_PREFIX}lasting"

_YEAR_9999_MS = 253_370_764_800_000
_OWN_NAME = re.compile(rf"{re.escape(VERSION_PREFIX)}.*|{JOB_ID_PATTERN}")
# A checkpoint is one file, one file with a UUID in its name, or numbered parts. Sidecar files have no transactions.
_CHECKPOINT = re.compile(r"(?P<version>\d+)\.checkpoint(\.\d+\.(?P<parts>\d+)|\.[0-9a-f-]{36})?\.(parquet|json)")


class _LoggedTransaction(msgspec.Struct, rename="camel"):
    app_id: str
    version: int
    last_updated: int | None = None


class _LogAction(msgspec.Struct):
    txn: _LoggedTransaction | None = None


Transactions = dict[str, _LoggedTransaction]  # The latest of each name.


def lasting_transaction(name: str, version: int) -> Transaction:
    return Transaction(name, version, _YEAR_9999_MS)


def expiring_versions(log: str, version: int, checked: int | None) -> dict[str, int]:
    """Return our transactions that could expire, in a version of a table. The version `checked` had none."""
    if checked == version:
        return {}
    last_skipped = -1 if checked is None else checked
    names: Sequence[str] = []
    for checkpoint_version, parts in _complete_checkpoints(log):
        if last_skipped < checkpoint_version <= version:
            last_skipped = checkpoint_version
            names = parts
    return expiring_among(_read_transactions(log, [*names, *_entry_names(last_skipped, version)]))


def transactions_between(log: str, version: int, last: int) -> Transactions:
    """Return the transactions that were committed after `version`, up to `last`."""
    return _read_transactions(log, _entry_names(version, last))


def expiring_among(latest: Transactions) -> dict[str, int]:
    return {name: txn.version for name, txn in latest.items() if txn.last_updated is None and _OWN_NAME.fullmatch(name)}


def _entry_names(version: int, last: int) -> list[str]:
    return [f"{number:020d}.json" for number in range(version + 1, last + 1)]


def _read_transactions(log: str, names: Sequence[str]) -> Transactions:
    files = map_urls(lambda name: _read_actions(f"{log}/{name}"), names, urls=[log])
    return {action.txn.app_id: action.txn for actions in files for action in actions if action.txn}


def _complete_checkpoints(log: str) -> list[tuple[int, list[str]]]:
    """Return the version and the file names of each checkpoint. A writer that failed may have left only some parts."""
    names = defaultdict(list)
    for match in filter(None, map(_CHECKPOINT.fullmatch, list_names(log))):
        names[int(match["version"]), int(match["parts"] or 1)].append(match[0])
    return [(version, parts) for (version, count), parts in names.items() if len(parts) >= count]


def _read_actions(url: str) -> list[_LogAction]:
    """Return the actions of a log entry or checkpoint that are transactions."""
    with open_input(url) as file:
        if url.endswith(".json"):
            return [action for action in msgspec.json.Decoder(_LogAction).decode_lines(file.read()) if action.txn]
        # Arrow's threads abort the process if they release a Python file as it exits.
        checkpoint = pq.ParquetFile(io.BufferedReader(file), pre_buffer=False)  # type: ignore[type-var]
        rows = checkpoint.read(["txn"], use_threads=False).drop_null()
    return msgspec.convert(rows.to_pylist(), list[_LogAction])
