"""The estimated size of a record, which decides where a batch ends."""

from collections import deque
from dataclasses import dataclass
from types import SimpleNamespace

import numpy as np
import pydantic

from jobrunner.data.columns.object_reuse import CopiedRecords, item_bytes

SIZE = 200_000


@dataclass(slots=True)
class Page:
    body: object


class Model(pydantic.BaseModel):
    body: str


def test_size_includes_nested_values() -> None:
    text = "x" * SIZE
    records = [
        Page(text),
        Model(body=text),
        {"inner": {"page": SimpleNamespace(body=deque([text]))}},
        {"pages": [Page("x" * (SIZE // 100)) for _ in range(100)]},
        {"tokens": list(range(1000)), "page": {"body": text}},
        Page({**dict.fromkeys(map(str, range(100))), "body": text}),
        Page(np.zeros(2 * SIZE, np.uint8)[:SIZE]),
    ]
    for number, record in enumerate(records):
        copies = CopiedRecords(None)
        copies.extend([record])
        assert SIZE <= copies.last_bytes() < 1.5 * SIZE, number
        assert SIZE <= item_bytes(("key", record)) < 1.5 * SIZE, number


def test_cycles_and_code_do_not_inflate_the_size() -> None:
    root = Page([np, item_bytes])
    root.body += [Page(root) for _ in range(10)]
    assert item_bytes(root) < 2_000
