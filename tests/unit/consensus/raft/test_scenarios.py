"""Golden tests that run the scripts in scenarios/. Set JOBRUNNER_REWRITE=1 to regenerate their expected output."""

import os
from pathlib import Path

import pytest

from tests.support.consensus.raft_script import play

SCRIPTS = sorted((Path(__file__).parent / "scenarios").glob("*.txt"))


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: path.stem)
def test_scenario_output_matches(script: Path) -> None:
    """Any change in the order of saves and messages shows up as a readable diff."""
    said = script.read_text()
    printed = play(said)
    if os.environ.get("JOBRUNNER_REWRITE"):
        script.write_text(printed)
    else:
        assert printed == said


def test_scenarios_are_discovered() -> None:
    """Otherwise moving the directory would silently disable them."""
    assert len(SCRIPTS) >= 6


RULES = {
    "figure 2: a candidate needs a majority; each member votes once per term": "lost_vote_reply",
    "figure 2: a leader sends heartbeats at once and replicates what it appends": "election",
    "figure 2: terms only increase, and a higher term forces a step-down": "deposed_leader",
    "figure 2: a mismatched append is rejected and retried from an earlier index": "conflict_hint",
    "figure 2: a conflicting entry and all later ones are truncated": "deposed_leader",
    "figure 2: lost appends are resent and are idempotent": "lost_append",
    "5.4.2: only entries of the current term are committed by counting": "figure_8",
    "7: compacted entries are sent as a snapshot": "snapshot",
    "8: reads wait for a commit in the current term and for a quorum": "read",
    "thesis 3.10: leadership can be transferred": "transfer",
    "thesis 9.6: a pre-vote does not disrupt the group": "prevote",
    "thesis 4.1: a configuration applies from its append until its truncation": "members_taken_back",
    "thesis 4.1, corrected: no change before an entry of the current term is committed": "members_own_term",
    "thesis 4.2.1: a new member catches up before it votes; one change at a time": "members_replace",
    "thesis 4.2.2: a removed leader steps down when that is committed": "members_leader_removed",
    "thesis 4.2.2: the candidate's configuration determines the voters": "members_learner_votes",
}


@pytest.mark.parametrize("rule", RULES)
def test_each_raft_rule_has_scenario(rule: str) -> None:
    """The mapping shows which rule a failing scenario violates."""
    assert RULES[rule] in {path.stem for path in SCRIPTS}
