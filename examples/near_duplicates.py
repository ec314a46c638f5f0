"""Remove near-duplicate documents with MinHash, and write the others unchanged.

jobrunner run examples/near_duplicates.py

Documents that share many three-word phrases probably agree in a band of their signatures. A document is dropped if one
with a smaller id does so. The input is read once, although the pipeline uses it twice.
"""

from collections.abc import Iterator
from hashlib import blake2b
from typing import Any

import jobrunner as jr

BANDS, HASHES_PER_BAND = 8, 4
Row = dict[str, Any]


def bands(document: Row) -> Iterator[Row]:
    words = document["text"].lower().split()
    phrases = {" ".join(words[start : start + 3]).encode() for start in range(max(1, len(words) - 2))}
    for band in range(BANDS):
        salts = [bytes([band, number]) for number in range(HASHES_PER_BAND)]
        minima = [min(blake2b(phrase, digest_size=8, salt=salt).digest() for phrase in phrases) for salt in salts]
        yield {"band": b"".join(minima), "id": document["id"]}


def all_but_first(band: bytes, members: Iterator[Row]) -> Iterator[Row]:
    next(members)
    return ({"id": member["id"], "is_duplicate": True} for member in members)


documents = jr.read_json("examples/data/documents.jsonl")
duplicates = documents.flat_map(bands).groupby("band").map_groups(all_but_first, sort_by="id").distinct()
kept = (
    documents.join(duplicates, on="id", how="left", right_fields=["is_duplicate"])
    .filter(lambda row: not row["is_duplicate"])
    .map(lambda row: {name: value for name, value in row.items() if name != "is_duplicate"})
)
job = kept.to_job("jsonl")
