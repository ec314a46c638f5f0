"""No stored format and no message changes by accident."""

import difflib

import pytest

from jobrunner.cluster.directory import ClusterFile
from jobrunner.commit.object_store.staging import Marker
from jobrunner.engine.planner.plan import JobPlan
from jobrunner.engine.resume.records import FinishedTask, RunRecord
from jobrunner.engine.shipping.bundle import Bundle
from jobrunner.lakehouse.commit import loaded_files
from jobrunner.lakehouse.commit.protocol import TableRecord
from jobrunner.master.state import snapshot
from jobrunner.master.state.commands import CommandEntry
from tests.support.stored import fields

RULES = """
Earlier releases have stored these fields, and their masters, workers and clients send them. Two changes are allowed:

1. An addition with a default. The field comes last, and its struct omits defaults or ignores unknown fields.
2. A new format number, with one migration from the previous form, which the samples in tests/stored/ test.

Follow "Change a stored format" in docs/extending.md, and then record the list: python -m tests.support.stored.fields
"""


@pytest.mark.long
def test_fields_are_those_of_the_recorded_list():
    recorded = fields.RECORDED.read_text().splitlines()
    differences = difflib.unified_diff(recorded, fields.listing().splitlines(), "recorded", "now", lineterm="")
    report = "\n".join(differences)
    assert not report, report + "\n" + RULES


def test_data_that_is_stored_again_drops_no_unknown_field():
    states = [snapshot._StateImage, snapshot._Level2JobImage, CommandEntry, ClusterFile]
    records = [loaded_files._Segment, loaded_files.FileVersion, RunRecord, FinishedTask, JobPlan, Bundle]
    structs = fields.reachable([*states, *records, TableRecord, Marker])
    tolerant = {info.cls.__name__ for info in structs if not getattr(info, "forbid_unknown_fields", True)}

    # These are also in manifests, whose readers ignore additions.
    assert tolerant == {"EarlierCode", "FormatEntry", "InputEntry"}
