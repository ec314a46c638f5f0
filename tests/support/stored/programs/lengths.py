"""Materializes objects of two classes with one name, and batches, under a job_id. It logs its calls in `calls`."""

from dataclasses import dataclass

import pyarrow as pa

import jobrunner as jr


def length_class(unit_mm):
    @dataclass
    class Length:
        units: int

        def mm(self):
            return self.units * unit_mm

    return Length


CLASSES = {"cm": length_class(10), "m": length_class(1000)}


def parse(text):
    with open("calls", "a") as calls:
        print(text, file=calls)
    units, unit = text.split()
    return CLASSES[unit](int(units))


def as_batch(text):
    return pa.table({"mm": [parse(text).mm()]})


if __name__ == "__main__":
    texts = jr.from_items(["2 cm", "3 m"])
    options = {"job_id": "monday", "inline": True}
    objects = texts.map(parse).materialize(output="objects", **options)
    batches = texts.flat_map(as_batch).materialize(output="batches", **options)
    print([length.mm() for length in objects.collect(inline=True)])
    print([row["mm"] for row in batches.collect(inline=True)])
