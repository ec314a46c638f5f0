"""Raft: only a member whose log is at least as up to date as a majority's can become the leader.

`engine` is the entry point, and `elections` and `catch_up` hold the rules. Replication is in `consensus/core/`.
This package is pure: it has no I/O and no clock.

Source: Ongaro, Consensus: Bridging Theory and Practice, 2014 (cited as "thesis"), with pre-vote and check-quorum.
"""
