"""`skip_existing` is an anti join, which each run leaves out as long as its table does not exist."""

import logging
import os
from collections.abc import Mapping

from msgspec.structs import replace

from jobrunner.data.formats.database.address import DatabaseError
from jobrunner.data.formats.database.format import Database, input_relations
from jobrunner.data.formats.lakehouse.formats import LakehouseFormat, input_addresses, planned_snapshot
from jobrunner.data.formats.lakehouse.table import table_errors
from jobrunner.data.formats.registry import input_format, require_extras
from jobrunner.data.storage.urls import is_local
from jobrunner.dataset.nodes import ReadNode, reads_of
from jobrunner.dataset.plan import Node, rewritten, topological
from jobrunner.protocol.run_options import parse_urls
from jobrunner.support.errors import SpecError
from jobrunner.support.settings.structs import Settings

logger = logging.getLogger(__name__)

SKIP_EXISTING = "skip_existing"  # The method in the call site of such a join.


def without_missing_tables(root: Node, settings: Settings | Mapping[str, object] | None, *, warns: bool = True) -> Node:
    """Return the plan without each `skip_existing` whose table does not exist. Raises SpecError if that is unknown."""
    if not any(node.call.method == SKIP_EXISTING for node in topological(root)):
        return root

    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        reads = reads_of(inputs[1]) if node.call.method == SKIP_EXISTING else []
        if not reads or not all(map(_is_missing_table, reads)):
            return replace(node, inputs=inputs)
        if warns:
            logger.warning("skip_existing: %s does not exist yet, so no row is skipped", reads[0].call.arguments)
        return inputs[0]

    return rewritten(root, rewrite)


def without_skipping(root: Node) -> Node:
    """Return the plan without any `skip_existing`, which is the same whether or not the tables exist."""

    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        return inputs[0] if node.call.method == SKIP_EXISTING else replace(node, inputs=inputs)

    return rewritten(root, rewrite)


def _is_missing_table(read: ReadNode) -> bool:
    format = input_format(read.source.format)
    urls = parse_urls("input", read.source.urls)
    require_extras([format])
    if isinstance(format, Database):
        return _is_missing_in_database(format, urls)
    if not isinstance(format, LakehouseFormat):
        return False

    for address in input_addresses(format, urls):
        with table_errors("read", address):
            if planned_snapshot(address) is not None:
                return False
            if address.kind == "delta" and is_local(address.name):
                _refuse_other_files(address.name)
    return True


def _refuse_other_files(directory: str) -> None:
    """Raise SpecError if the directory has data in another format, whose rows would all be processed again."""
    from jobrunner.commit.lakehouse.committer import is_foreign_name  # Lazy, because few runs need it.

    names = os.listdir(directory) if os.path.isdir(directory) else []
    if foreign_name := min(filter(is_foreign_name, names), default=""):
        raise SpecError(
            f"skip_existing: {directory} is neither a Delta table nor empty (it has {foreign_name}); "
            "for another format, pass a dataset, such as jr.read_parquet(path)"
        )


def _is_missing_in_database(format: Database, urls: tuple[str, ...]) -> bool:
    from jobrunner.data.formats.database.reading import open_source  # Lazy, because it imports pyarrow.

    try:
        with open_source(format._address, input_relations(format, urls)[0]) as source:
            source.columns(format.columns)
    except DatabaseError as error:
        if not error.fields.get("is_missing"):
            raise
        return True
    return False
