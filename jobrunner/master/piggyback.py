"""Sends small data along with an instruction: what the worker would ask for next.

This is the plan and code of a new job, the map outputs of a reduce, or the winners to publish. Small jobs save several
round trips. Workers do not rely on it: they ask for all that is missing. The data may be outdated, like an answer to a
request. A result from outdated input is refused by its digest.
"""

import msgspec

from jobrunner import big_integers
from jobrunner.errors import Refused, Unavailable
from jobrunner.ids import Token
from jobrunner.master import views
from jobrunner.master.state import MasterState
from jobrunner.protocol.values import TaskKind
from jobrunner.protocol.worker import Instruct, MapOutputs, Start, Winners

_ITEMS_MAX = 16  # Longer instructions take so much time that round trips do not matter.
_ANSWER_BYTES = 4_096


def attach_small_data(state: MasterState, instruct: Instruct, *, bytes_max: int) -> Instruct:
    """Return `instruct` with up to `bytes_max` of data that its attempts need."""
    if len(instruct.items) > _ITEMS_MAX:
        return instruct
    blobs: list[bytes] = []
    answers: dict[Token, MapOutputs | Winners] = {}
    asked = set()
    room = bytes_max - sum(len(item.schema.encode()) for item in instruct.items if isinstance(item, Start))
    for start in instruct.items:
        if not isinstance(start, Start):
            continue
        if start.kind is TaskKind.SETUP:
            submit = state.jobs[start.attempt.job].submit
            found = [blob for blob in map(state.blobs.get, (submit.plan, submit.code)) if blob is not None]
            size = sum(map(len, found))
            if size <= room:
                blobs += found
                room -= size
            continue
        question = (start.attempt.job, start.kind is TaskKind.PUBLISH, start.reads, start.version)
        if question not in asked and room >= _ANSWER_BYTES:
            asked.add(question)
            answer = _answer(state, start)
            if answer is not None:
                answers[start.token] = answer
                room -= _ANSWER_BYTES
    return msgspec.structs.replace(instruct, blobs=tuple(blobs), answers=answers) if blobs or answers else instruct


def _answer(state: MasterState, start: Start) -> MapOutputs | Winners | None:
    """Return the answer that the worker would get, if it is short."""
    job = start.attempt.job
    try:
        if start.reads:
            outputs = views.map_outputs(state, job, start.reads, start.version, bytes_max=_ANSWER_BYTES)
            return None if outputs.more else outputs
        if start.kind is TaskKind.PUBLISH:
            winners = views.winners(state, job, bytes_max=_ANSWER_BYTES)
            return None if winners.more or len(big_integers.encode(winners)) > 2 * _ANSWER_BYTES else winners
    except (Refused, Unavailable):  # The worker gets the same error when it asks.
        pass
    return None
