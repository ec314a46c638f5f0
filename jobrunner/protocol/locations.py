"""Split locations: the hosts that store each input split.

The client encodes them as a blob, referenced by `StageSpec.locations`. Masters drop the blob when the job is cleaned
up. A split takes six bytes, and compresses to almost nothing if its neighbours are stored on the same hosts.
"""

import struct
import zlib
from collections.abc import Iterable, Sequence
from typing import Annotated

import msgspec

from jobrunner.protocol.values import Value
from jobrunner.support.errors import RequestRefused
from jobrunner.support.spec.plan_values import DataHost

REPLICAS_MAX = 3  # Hosts per split.
_ROW = struct.Struct(f"<{REPLICAS_MAX}H")  # 1-based indexes into `hosts`. 0: no host.
_HOSTS_MAX = 65_535
_HOST_BYTES_MAX = 320  # The longest DNS name plus an IPv6 address.
_BYTES_MAX = 1 << 27  # After decompression.


class SplitLocations(Value, frozen=True):
    hosts: list[DataHost]
    rows: bytes  # One row per split.

    def of(self, partition: int) -> list[DataHost]:
        """Return the hosts of a split, or an empty list if its row is missing or names no host."""
        if (partition + 1) * _ROW.size > len(self.rows):
            return []
        numbers = _ROW.unpack_from(self.rows, partition * _ROW.size)
        return [self.hosts[number - 1] for number in numbers if 0 < number <= len(self.hosts)]


class _EncodedLocations(msgspec.Struct):
    hosts: msgspec.Raw


def encode_locations(splits: Iterable[Sequence[DataHost]]) -> bytes:
    """Encode the hosts of each split, in order of preference. Return b"" if no split has a host."""
    numbers: dict[DataHost, int] = {}
    rows = bytearray()
    for hosts in splits:
        row = [0] * REPLICAS_MAX
        for position, host in enumerate(hosts[:REPLICAS_MAX]):
            if len(numbers) < _HOSTS_MAX or host in numbers:
                row[position] = numbers.setdefault(host, len(numbers) + 1)
        rows += _ROW.pack(*row)
    if not numbers:
        return b""
    return zlib.compress(msgspec.msgpack.encode(SplitLocations(list(numbers), bytes(rows))), 1)


def decode_locations(data: bytes) -> SplitLocations:
    """Decode split locations. Raises RequestRefused."""
    try:
        return msgspec.msgpack.decode(zlib.decompressobj().decompress(data, _BYTES_MAX), type=SplitLocations)
    except (zlib.error, msgspec.MsgspecError, ValueError) as error:
        raise RequestRefused(f"the input locations cannot be read: {error}") from None


def check_locations(data: bytes, *, splits: int) -> None:
    """Raise RequestRefused if a blob is implausibly large for `splits` splits, as decoding it could exhaust memory."""
    hosts_max = min(REPLICAS_MAX * splits, _HOSTS_MAX)
    bytes_max = _ROW.size * splits + _HOST_BYTES_MAX * (hosts_max + 1)
    try:
        inflated = zlib.decompressobj().decompress(data, bytes_max)
        hosts = msgspec.msgpack.decode(inflated, type=_EncodedLocations).hosts
        msgspec.msgpack.decode(hosts, type=Annotated[list[msgspec.Raw], msgspec.Meta(max_length=hosts_max)])
    except (zlib.error, msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise RequestRefused(f"the input locations cannot be read, or are too large: {error}") from None


def host_keys(*names: str) -> list[str]:
    """Return comparison keys for a host's names and addresses. Two hosts are the same if they share a key.

    Domains are stripped, because one program may report `d1` where another reports `d1.example.org`.
    """
    keys = []
    for name in names:
        key = name.strip("[]").lower()
        # Loopback addresses identify no host.
        if key and key != "::1" and not key.startswith("127."):
            is_address = ":" in key or key.replace(".", "").isdecimal()
            if not is_address:
                key, _, _ = key.partition(".")
            keys.append(key)
    return keys
