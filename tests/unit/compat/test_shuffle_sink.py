"""The lines that a reducer gets from a block of map output, whether or not they repeat."""

import random

import pytest

from jobrunner.compat.key_fields import KeyPartitioner
from jobrunner.compat.lines import FieldSplit
from jobrunner.compat.tasks import ShuffleSink, _expand_values


@pytest.mark.parametrize("values", [1, 3, 1_000_000])
@pytest.mark.parametrize(("separator", "last_line"), [(b"\t", b"0\t0"), (b"\t", b"bare"), (b":", b"0\t0")])
def test_each_key_has_its_lines_in_order(values, separator, last_line):
    draw = random.Random(values)
    lines = [b"%d\t%d" % (draw.randrange(50), draw.randrange(values)) for _ in range(6_000)] + [last_line]
    expected = {}
    for line in lines:
        key, _, value = line.partition(b"\t")
        expected[key] = expected.get(key, b"") + key + separator + value + b"\n"

    keys, blocks = ShuffleSink(FieldSplit(), separator, KeyPartitioner()).group(b"\n".join(lines) + b"\n")

    found = {key: b"".join(_expand_values(blocks.slice(row, 1))) for row, key in enumerate(keys.to_pylist())}
    assert found == expected
