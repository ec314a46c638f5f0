"""Multi-Paxos as Sequence Paxos: any member that reaches an election quorum can lead, whatever its log holds.

    ballot leader election       prepare phase                         accept phase
    `ballot_election.py`         `prepare.py`                          `consensus/core/`
    who reaches a quorum?  ────► collect promises for a new ballot, ─► replicate the log; an entry is decided
    the best-ranked continues    adopt the most up-to-date log         once a commit quorum has stored it

`engine` is the entry point. This package is pure: it has no I/O and no clock. It keeps its state in the shared engine:

    Sequence Paxos                 here
    promised ballot                `term`, and `vote` for the member that owns it
    accepted round                 the term of the last entry
    decided index                  `commit_index`
    AcceptSync, Accept, Accepted   Append, AppendReply

In the paper, a follower stores a new leader's whole adopted log and the new accepted round in one atomic write. A log
marked with the new round without all those entries would win the next prepare phase, and lose decided entries. The log
may be too large for one write, so here an adopted entry keeps the ballot that first proposed it, and the leader appends
a no-op of its own ballot. Storing that entry, which follows all adopted entries, is the atomic step.

Source: Ng, Haridi and Carbone, Omni-Paxos: Breaking the Barriers of Partial Connectivity, EuroSys 2023. Its
reconfiguration entries ("stop signs") are replaced by the single-member changes of `consensus/core/membership.py`.
"""
