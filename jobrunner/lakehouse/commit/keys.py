"""The keys (`job_id` values) of the jobs that have committed to a table.

The transaction that adds a job's rows also stores a named version (an integer in the table's metadata) for its key, so
a key is never committed twice or forgotten. The integer holds the low bits of the job's id, which suffice to find the
job's manifest.
"""

import hashlib

from jobrunner.lakehouse.format.table import TableAddress, TableSnapshot
from jobrunner.support.errors import SpecError
from jobrunner.support.ids import JobId, job_number
from jobrunner.support.spec.job_key import JobKey

# A version is a signed 64-bit integer.
_NUMBER_MASK = 2**63 - 1


def key_name(text: str) -> str:
    """Return the metadata name under which a key is stored. It is a hash, because catalogs restrict property names."""
    return f"key.{hashlib.sha256(text.encode()).hexdigest()[:32]}"


def key_number(job: JobId) -> int:
    return job_number(job) & _NUMBER_MASK


def key_versions(job: JobId, key: JobKey | None) -> dict[str, int]:
    """Return the named versions that the transaction of a job sets."""
    if key is None:
        return {}
    return {key_name(key.text): key_number(job)}


def check_key(key: JobKey | None, snapshot: TableSnapshot | None, address: TableAddress) -> None:
    """Raise SpecError if another job has committed the key. The caller's job must not be committed in `snapshot`."""
    if key is not None and snapshot is not None and snapshot.version_of(key_name(key.text)) is not None:
        raise SpecError(f"another job has committed the job_id {key.text!r} to {address}")
