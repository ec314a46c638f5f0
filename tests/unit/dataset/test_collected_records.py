"""`collect` packs many records into each line of its temporary output."""

import jobrunner as jr


def mixed_records(count):
    reused = {}
    for number in range(count):
        reused["number"] = number
        yield from (reused, number, str(number), None) if number % 300 == 0 else (number,)


def test_packed_records_keep_their_values_and_their_count(tmp_path):
    records = jr.from_items([1_000]).flat_map(mixed_records)

    collected = records.collect(inline=True, output=tmp_path / "out")

    assert collected == [dict(record) if isinstance(record, dict) else record for record in mixed_records(1_000)]
    assert f"wrote {len(collected)} rows" in records.explain()
    assert len(list(jr.open_output(tmp_path / "out").lines())) < 10
