"""Reading several byte ranges through the entry point of map tasks."""

from collections.abc import Iterator, MutableMapping, Sequence
from typing import Any

from jobrunner.formats.inputs import SkipRecord, open_piece
from jobrunner.spec.plan_values import InputFile, InputPlan, Piece


def record_lists(
    plan: InputPlan,
    files: Sequence[InputFile],
    pieces: Sequence[Piece],
    counters: MutableMapping[str, int],
    skip_record: SkipRecord | None = None,
) -> Iterator[list[Any]]:
    for piece in pieces:
        yield from open_piece(plan, files, piece, counters, skip_record)


def record_batches(
    plan: InputPlan,
    files: Sequence[InputFile],
    pieces: Sequence[Piece],
    counters: MutableMapping[str, int],
    skip_record: SkipRecord | None = None,
) -> Iterator[Any]:
    for piece in pieces:
        yield from open_piece(plan, files, piece, counters, skip_record, batches=True).batches()
