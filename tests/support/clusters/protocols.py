"""Settings that select a consensus protocol, and pytest parameters for running a test on each."""

import pytest

RAFT: dict[str, object] = {}
PAXOS: dict[str, object] = {"cluster.consensus": "paxos"}
FLEXIBLE: dict[str, object] = {**PAXOS, "cluster.commit_quorum": 2}  # With five masters, four elect a leader.

# tests/faults/crash/test_paxos.py and the chaos test cover Paxos in every run.
PROTOCOLS = [pytest.param(RAFT, id="raft"), pytest.param(PAXOS, id="paxos", marks=pytest.mark.extended)]
