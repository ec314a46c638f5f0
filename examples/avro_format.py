"""How to write a custom format that splits its files, with Avro as the example. Needs `pip install fastavro`.

To use Avro in a job, you do not need this file: the format "avro" is built in (docs/reference/binary-formats.md).

jobrunner run examples/avro_format.py examples/data/rhymes --output counts
python -m fastavro counts/part-*

An Avro file is a header and a sequence of blocks, each followed by the same 16-byte sync marker. A block belongs to the
byte range in which the marker before it starts, so several tasks can read one large file.
"""

from dataclasses import dataclass

import fastavro

import jobrunner as jr


@dataclass
class PairsInAvro(jr.FileInputFormat, jr.OutputFormat):
    """Dicts on input. On output, records with the fields `key` and `value`, of the given Avro types."""

    key: object = "string"
    value: object = "string"
    block_bytes: int = 64_000

    extension = ".avro"
    decompress = False  # Avro compresses each block itself.

    def validate(self, file, head):
        if not head.startswith(b"Obj\x01"):
            raise ValueError("not an Avro file")

    def is_splittable(self, file, head):
        return True

    def read(self, stream, byte_range):
        blocks = fastavro.block_reader(stream)  # Reads the header now, and each block from the stream's position.
        first = stream.seek(-16, 1)
        marker = stream.read(16)
        stream.seek(-16, 2)
        if stream.read() != marker:
            raise ValueError("the file is truncated")
        for start in range(max(first, byte_range.start), byte_range.end, 1 << 16):
            stream.seek(start)
            if (found := stream.read((1 << 16) + 15).find(marker)) >= 0:
                stream.seek(start + found + 16)
                while stream.tell() - 16 < byte_range.end and (block := next(blocks, None)) is not None:
                    yield from block
                return

    def open(self, stream, schema):
        return AvroWriter(stream, self)


class AvroWriter(jr.RecordWriter):
    def __init__(self, stream, options):
        fields = [{"name": "key", "type": options.key}, {"name": "value", "type": options.value}]
        schema = {"type": "record", "name": "Pair", "fields": fields}
        self.avro = fastavro.write.Writer(stream, schema, "deflate", options.block_bytes, validator=True)

    def write(self, key, value):
        self.avro.write({"key": key, "value": value})

    def close(self):
        self.avro.flush()


job = jr.Job(map=str.split, reduce=jr.Count(), output_format=PairsInAvro(value="long"))
