"""Equality deletes, committed as Flink would. pyiceberg has no interface for them."""

import uuid
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
from pyiceberg import manifest
from pyiceberg.io import pyarrow as arrow_io
from pyiceberg.table.update.snapshot import _FastAppendFiles
from pyiceberg.typedef import Record


class _DeleteManifest(manifest.ManifestWriterV2):
    def content(self):
        return manifest.ManifestContent.DELETES

    @property
    def _meta(self):
        return super()._meta | {"content": "deletes"}

    def _with_partition(self, format_version):
        """pyiceberg declares the items of `equality_ids` as long. The specification says int, and Java insists."""
        schema = super()._with_partition(format_version)
        text = schema.model_dump_json()
        declared = '"element-id":136,"element":"long"'
        assert text.count(declared) == 1, text
        return type(schema).model_validate_json(text.replace(declared, declared.replace("long", "int")))


class _DeleteCommit(_FastAppendFiles):
    def new_manifest_writer(self, spec):
        return _DeleteManifest(spec, self.schema(), self.new_manifest_output(), self.snapshot_id, "null")


def delete_keys(table, keys: pa.Table, *partition, ids=None):
    """Commit a delete file with statistics, in a partition of the current partitioning."""
    schema = table.schema().select(*keys.column_names)
    path = Path(table.location().removeprefix("file://"), f"deletes-{uuid.uuid4()}.parquet")
    pq.write_table(keys.select(schema.as_arrow().names).cast(schema.as_arrow()), path)
    statistics = arrow_io.data_file_statistics_from_parquet_metadata(
        pq.read_metadata(path),
        arrow_io.compute_statistics_plan(schema, {}),
        arrow_io.parquet_path_to_id_mapping(schema),
    )
    file = manifest.DataFile.from_args(
        content=manifest.DataFileContent.EQUALITY_DELETES,
        equality_ids=ids or [field.field_id for field in schema.fields],
        file_path=f"file://{path}",
        file_format=manifest.FileFormat.PARQUET,
        partition=Record(*partition),
        file_size_in_bytes=path.stat().st_size,
        **statistics.to_serialized_dict(),
    )
    file.spec_id = table.spec().spec_id
    with table.transaction() as transaction, _DeleteCommit("append", transaction, table.io) as snapshot:
        snapshot.append_data_file(file)
