"""The models, by name. README.md lists their sizes."""

from jobrunner.consensus.core.membership import Promote, Remove
from jobrunner.consensus.paxos.engine import PaxosEngine
from jobrunner.consensus.raft.engine import RaftEngine
from tests.simulation.exhaustive import starts
from tests.simulation.exhaustive.model import Model
from tests.simulation.exhaustive.starts import A, C, D, Setup, led, new_group, rivals, with_learner

PROTOCOLS = {"raft": RaftEngine, "paxos": PaxosEngine}
FLEXIBLE = Setup(PaxosEngine, 4, commit_quorum=2)

# Partial partitions in which only one member reaches a majority, and that member has missed a membership change.
STALLS = {
    f"{protocol}-5-{start.__name__.replace('_', '-')}": Model(Setup(engine, 5), start, "abcde", links=links)
    for protocol, engine in PROTOCOLS.items()
    for start, links in [
        (starts.missed_promotion, "eb ec"),
        (starts.missed_additions, "cd ce"),
        (starts.missed_removal, "db dc de"),
    ]
}

SMALL = {
    "raft-3": Model(Setup(RaftEngine, 3), new_group, "a ab"),
    "paxos-3": Model(Setup(PaxosEngine, 3), new_group, "a ab"),
    "raft-3-rivals": Model(Setup(RaftEngine, 3), rivals, "abc"),
    "paxos-4-flexible-promotion": Model(FLEXIBLE, with_learner, "b", changes=(Promote(D),)),
    **STALLS,
    # Only `e` reaches a majority, but it is a learner again, so nobody may lead.
    **{
        f"{protocol}-5-undone-promotion": Model(
            Setup(engine, 5), starts.undone_promotion, "abcde", links="ea eb ec ed", commits=False
        )
        for protocol, engine in PROTOCOLS.items()
    },
}

LARGE = {
    **{
        f"{protocol}-{name}": model
        for protocol, engine in PROTOCOLS.items()
        for name, model in {
            "3-write": Model(Setup(engine, 3), new_group, "a ab", proposals=1),
            "3-batches": Model(Setup(engine, 3, batches=True), new_group, "a ab", proposals=1),
            "3-slow-disk": Model(Setup(engine, 3), new_group, "a ab", overlap=1),
            "3-detailed": Model(Setup(engine, 3), new_group, "a", proposals=1, detailed=True),
            "3-removal": Model(Setup(engine, 3), led, "abc", changes=(Remove(A), Remove(C))),
            "4": Model(Setup(engine, 4), new_group, "a ab"),
            "4-removal": Model(Setup(engine, 4), led, "b", changes=(Remove(D),)),
            "5-missed-promotion-twice": Model(Setup(engine, 5), starts.missed_promotion, "abcde abcde", links="eb ec"),
            "5-missed-additions-twice": Model(Setup(engine, 5), starts.missed_additions, "abcde abcde", links="cd ce"),
            "5-missed-promotion-star": Model(Setup(engine, 5), starts.missed_promotion, "abcde", links="ea eb ec ed"),
            "5-missed-additions-star": Model(Setup(engine, 5), starts.missed_additions, "abcde", links="ca cb cd ce"),
        }.items()
    },
    "raft-3-figure-8": Model(Setup(RaftEngine, 3), new_group, "a b a"),
    "raft-3-three-elections": Model(Setup(RaftEngine, 3), new_group, "a ab abc"),
    "paxos-3-three-elections": Model(Setup(PaxosEngine, 3), new_group, "a ab abc"),
    "paxos-4-promotion": Model(Setup(PaxosEngine, 4), with_learner, "b", changes=(Promote(D),)),
    "paxos-3-rivals": Model(Setup(PaxosEngine, 3), rivals, "abc"),
    "paxos-4-flexible": Model(FLEXIBLE, new_group, "a ab"),
    "paxos-4-flexible-write": Model(FLEXIBLE, led, "b", proposals=1),
    "paxos-4-flexible-removal": Model(FLEXIBLE, led, "b a", changes=(Remove(D),)),
}

MODELS = SMALL | LARGE
