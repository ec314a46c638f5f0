"""Every script in raft/ prints what it says it prints. JOBRUNNER_REWRITE=1 writes what is printed now, for review."""

import os
from pathlib import Path

import pytest

from tests.support.raft_script import play

SCRIPTS = sorted((Path(__file__).parent / "scenarios").glob("*.txt"))


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: path.stem)
def test_a_script_prints_what_it_says(script: Path) -> None:
    """The order of saves and messages is the algorithm; here a change of it shows as a readable difference."""
    said = script.read_text()
    printed = play(said)
    if os.environ.get("JOBRUNNER_REWRITE"):
        script.write_text(printed)
    else:
        assert printed == said


def test_there_are_scripts() -> None:
    """A moved directory would pass in silence."""
    assert len(SCRIPTS) >= 6


RULES = {
    "figure 2: a candidate needs a majority; each votes once a term, first come first served": "lost_vote_reply",
    "figure 2: a leader sends heartbeats at once and replicates what it appends": "election",
    "figure 2: terms only rise, and who meets a higher one follows": "deposed_leader",
    "figure 2: an append that does not fit is refused, and tried again from an earlier place": "conflict_hint",
    "figure 2: an entry that conflicts is removed with all after it": "deposed_leader",
    "figure 2: what is lost is sent again, and repeating it changes nothing": "lost_append",
    "5.4.2: only entries of the own term are committed by counting": "figure_8",
    "7: what has left the log is sent as state": "snapshot",
    "8: reads wait for the own term and for a quorum": "read",
    "thesis 3.10: leadership is handed over": "transfer",
    "thesis 9.6: a pre-vote disturbs nobody": "prevote",
    "thesis 4.1: a configuration counts from its append on, and not when it is taken back": "members_taken_back",
    "thesis 4.1, corrected: no change before an entry of the own term is committed": "members_own_term",
    "thesis 4.2.1: a new member catches up before it votes; one change at a time": "members_replace",
    "thesis 4.2.2: a removed leader steps down when that is committed": "members_leader_removed",
    "thesis 4.2.2: whose vote counts is the candidate's configuration's to say": "members_learner_votes",
}


@pytest.mark.parametrize("rule", RULES)
def test_each_rule_of_the_paper_has_its_script(rule: str) -> None:
    """Which rule a difference breaks should not have to be guessed."""
    assert RULES[rule] in {path.stem for path in SCRIPTS}
