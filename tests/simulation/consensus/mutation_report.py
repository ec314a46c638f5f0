"""The table of mutants, each with the scenario and the invariant that detect it.

`python -m tests.simulation.consensus.mutation_report [SEEDS [NAMES]]` prints how many seeds detect each mutant.
"""

import logging
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from tests.simulation.consensus import link_mutants as copies
from tests.simulation.consensus import links, scenarios
from tests.simulation.consensus import membership_mutants as members
from tests.simulation.consensus import membership_scenarios as changes
from tests.simulation.consensus import mutants as core
from tests.simulation.consensus import order_mutants as order
from tests.simulation.consensus import paxos_mutants as paxos
from tests.simulation.consensus import paxos_scenarios as ballots
from tests.simulation.consensus.scenarios import Play
from tests.simulation.consensus.variants import PAXOS, RAFT, TWO_OF_FIVE, TWO_OF_FOUR, Variant

PLAYS: tuple[Play, ...] = (
    scenarios.play_hard, scenarios.play_failing, scenarios.play_lossy_leaders, scenarios.play_figure_8,
    scenarios.play_elections,
    scenarios.play_reads, scenarios.play_reads_of_new_leaders, scenarios.play_snapshots, changes.play_changes,
    changes.play_overlapping_changes, changes.play_reverted_changes, changes.play_changes_while_cut_off,
    changes.play_lost_disks, changes.play_first_starts, links.play_links, links.play_copies, links.play_replaced_copies,
    links.play_last_holder, links.play_changing_links,
)  # fmt: skip
# These depend on Raft's elections, or on the exact number of voters and on majorities.
RAFT_ONLY = (
    scenarios.play_figure_8,
    links.play_replaced_copies,
    changes.play_overlapping_changes,
    links.play_last_holder,
)
PAXOS_PLAYS: tuple[Play, ...] = (
    *(play for play in PLAYS if play not in RAFT_ONLY), ballots.play_ballots, ballots.play_adoptions,
    ballots.play_stale_candidate, ballots.play_split_promotion, ballots.play_split_removal, ballots.play_handover,
)  # fmt: skip


@dataclass(frozen=True)
class Mutant:
    """A mutant. `install` patches the engine, and `pattern` must match the failure message ("" matches anything)."""

    install: Callable[[pytest.MonkeyPatch], None]
    play: Play
    pattern: str = ""
    first: int = 1  # The first seed to try, if seed 1 does not produce the expected failure.
    variant: Variant = RAFT


MUTANTS = {
    one.install.__name__: one
    for one in (
        Mutant(core.vote_not_saved, scenarios.play_elections, "voted in term|two leaders"),
        Mutant(core.ack_before_save, scenarios.play_hard, "have synced"),
        Mutant(core.own_ack_before_save, scenarios.play_hard, "have synced"),
        Mutant(core.commits_older_terms, scenarios.play_figure_8, "without the committed entry|another"),
        Mutant(core.truncates_always, scenarios.play_hard),
        Mutant(core.votes_for_any_log, scenarios.play_lossy_leaders, "without the committed entry"),
        Mutant(core.any_reply_confirms, scenarios.play_reads, "serves a read"),
        Mutant(core.reads_without_own_term, scenarios.play_reads_of_new_leaders, "serves a read"),
        Mutant(core.trusts_what_it_reads, scenarios.play_failing),
        Mutant(members.two_changes_at_once, changes.play_changes_while_cut_off),
        Mutant(members.change_before_own_term, changes.play_overlapping_changes, "without the committed entry"),
        Mutant(members.effective_on_commit, changes.play_changes),
        Mutant(members.quorum_of_the_old_configuration, changes.play_changes, "have synced"),
        Mutant(members.learner_counted, changes.play_changes, "have synced"),
        Mutant(members.configuration_kept_on_truncation, changes.play_reverted_changes, "its log says"),
        Mutant(members.removed_leader_counts_itself, changes.play_changes, "have synced", first=11),
        Mutant(members.snapshot_with_a_later_configuration, changes.play_reverted_changes, "writes a snapshot"),
        Mutant(members.new_directory_reuses_member_id, changes.play_lost_disks, "without the committed|log ends at"),
        Mutant(
            copies.copy_of_a_log_that_is_behind, links.play_last_holder, "have synced|without the committed|replace"
        ),
        Mutant(copies.copy_counts_as_committed, links.play_copies, "have synced"),
        Mutant(copies.term_kept_when_a_copy_replaces, links.play_replaced_copies, "commits .*, another"),
        Mutant(copies.nothing_is_copied, links.play_links, "no write succeeds", first=3),
        Mutant(copies.quorum_not_checked, links.play_links, "no write succeeds"),
        Mutant(copies.learner_never_copies, links.play_changing_links, "no write succeeds"),
        Mutant(copies.only_known_members_are_donors, links.play_changing_links, "no write succeeds", first=4),
        Mutant(copies.campaign_after_promotion_is_undone, links.play_changing_links, "is not a voter", first=3),
        Mutant(order.half_is_enough, scenarios.play_elections, "has two leaders"),
        Mutant(order.entry_before_not_compared, scenarios.play_lossy_leaders, "writes .* after one of term", first=2),
        Mutant(order.commit_not_bounded_by_match, scenarios.play_lossy_leaders, "commits .*, another", first=7),
        Mutant(order.state_not_installed, scenarios.play_snapshots, "two state machines differ", first=6),
        Mutant(order.state_not_restored, scenarios.play_hard, "key .* is gone", first=3),
        Mutant(order.log_cut_past_the_snapshot, scenarios.play_snapshots, "indexes out of order"),
        Mutant(order.older_term_taken, scenarios.play_hard, "went back from term"),
        Mutant(order.vote_forgotten, scenarios.play_hard, "had voted in term"),
        Mutant(order.commit_index_not_checked, scenarios.play_hard, "went back from commit"),
        Mutant(order.older_snapshot_installed, scenarios.play_snapshots, "went back from applied", first=17),
        Mutant(paxos.promise_forgotten, ballots.play_ballots, "accepts .* after promising", first=2, variant=PAXOS),
        Mutant(paxos.promise_forgotten_on_restart, ballots.play_ballots, "synced term, vote", variant=PAXOS),
        Mutant(paxos.promise_before_save, ballots.play_ballots, "before that is durable", variant=PAXOS),
        Mutant(paxos.ballot_promised_twice, ballots.play_ballots, "voted in term", first=3, variant=PAXOS),
        Mutant(paxos.nothing_adopted, ballots.play_adoptions, "without the committed entry", variant=PAXOS),
        Mutant(paxos.longer_log_kept, scenarios.play_lossy_leaders, "without the committed entry", variant=PAXOS),
        Mutant(paxos.decided_entry_overwritten, scenarios.play_hard, "without the committed entry", variant=PAXOS),
        Mutant(
            paxos.promises_of_the_old_configuration, ballots.play_stale_candidate, "without the committed entry",
            variant=PAXOS,
        ),
        Mutant(paxos.promise_of_an_old_ballot, ballots.play_ballots, "only .* promised", first=4, variant=PAXOS),
        Mutant(paxos.quorums_do_not_intersect, scenarios.play_hard, "only .* promised", first=2, variant=TWO_OF_FIVE),
        Mutant(
            paxos.commit_quorum_kept_during_promotion, ballots.play_split_promotion, "the old election quorum",
            variant=TWO_OF_FOUR,
        ),
        Mutant(
            paxos.election_quorum_kept_during_removal, ballots.play_split_removal, "without the committed entry",
            variant=TWO_OF_FIVE,
        ),
        Mutant(paxos.handover_without_check, ballots.play_handover, "deposed", variant=TWO_OF_FIVE),
        Mutant(paxos.handover_never_offered, ballots.play_handover, "takes over", variant=TWO_OF_FIVE),
    )
}  # fmt: skip

# The twelve invariants of openraft, each with a mutant that violates it before any other.
INVARIANTS = {
    "election safety": order.half_is_enough,
    "log matching": order.entry_before_not_compared,
    "leader completeness": core.votes_for_any_log,
    "state machine safety": order.state_not_installed,
    "committed on a quorum": core.ack_before_save,
    "committed is immutable": order.commit_not_bounded_by_match,
    "state ordering": order.log_cut_past_the_snapshot,
    "monotonic term": order.older_term_taken,
    "monotonic commit": order.commit_index_not_checked,
    "monotonic applied": order.older_snapshot_installed,
    "monotonic vote": order.vote_forgotten,
    "monotonic keys of the machine": order.state_not_restored,
}


def finding(play: Play, seed: int, variant: Variant = RAFT) -> str | None:
    """Run a scenario and return its failure message, or None if it passes."""
    try:
        play(seed, variant)
    except Exception as error:
        return f"{type(error).__name__}: {error}"
    return None


def statistics(mutants: dict[str, Mutant], seeds: int) -> None:
    """Print how many seeds detect each mutant, and the first seeds with the expected failure."""
    for name, one in mutants.items():
        with pytest.MonkeyPatch.context() as patch:
            one.install(patch)
            found = {seed: text for seed in range(1, seeds + 1) if (text := finding(one.play, seed, one.variant))}
        so = [seed for seed, text in found.items() if re.search(one.pattern, text)]
        first = f"first in {min(found, default=0)}, so in {so[:3]}"
        print(f"{name}: found in {len(found)} of {seeds} seeds of {one.play.__name__}, {first}", flush=True)


if __name__ == "__main__":
    logging.disable(logging.ERROR)
    wanted = {name: one for name, one in MUTANTS.items() if re.search((sys.argv[2:] or [""])[0], name)}
    statistics(wanted, int(sys.argv[1]) if len(sys.argv) > 1 else 20)
