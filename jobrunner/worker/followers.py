"""Followers: attempts that begin when another one has a result at this worker. Masters assign tiny jobs like that.

A follower waits unprepared. If the attempt before it ends without a result, the follower is dropped and not reported:
the masters take it back by the same rule.
"""

from collections.abc import Iterable, Mapping

from jobrunner.ids import Token
from jobrunner.protocol.values import TaskKind
from jobrunner.protocol.worker import (
    BlockOwner,
    CommitTaskDone,
    Ended,
    Failed,
    MapDone,
    MapOutputs,
    Start,
)
from jobrunner.worker.actions import Prepare
from jobrunner.worker.prefetch import LocalAttempt, Phase

GATHER_S = 0.025  # While slots are busy, ends are reported together after this time.
FOLLOWED_S = 0.2  # Ends of attempts whose followers run are reported after this time, or with the last follower.


def followers_of(attempts: Mapping[Token, LocalAttempt], before: LocalAttempt | None) -> list[LocalAttempt]:
    """Return the attempts that follow this one, whether or not they have begun."""
    return [attempts[token] for token in before.followers if token in attempts] if before is not None else []


def goes_on(attempts: Mapping[Token, LocalAttempt], token: Token) -> bool:
    """Return whether an attempt that follows this one, directly or not, has not ended yet."""
    followers = followers_of(attempts, attempts.get(token))
    return any(one.phase is not Phase.ENDED or goes_on(attempts, one.start.token) for one in followers)


def delay_of(attempts: Mapping[Token, LocalAttempt], ended: Iterable[Token]) -> float:
    """Return how long the reports of these attempts may wait, in seconds.

    They wait until the last follower has ended. The next tiny job may take the report of a clean-up along, if jobs
    share slots here. Otherwise there may be no next job, and `jobrunner run` waits for the report.
    """
    delay_s = 0.0
    for token in ended:
        start = attempts[token].start
        if goes_on(attempts, token) or (start.after and goes_on(attempts, start.after)):
            delay_s = FOLLOWED_S
        elif start.kind is TaskKind.CLEANUP and attempts[token].owner != start.attempt.job:
            delay_s = max(delay_s, GATHER_S)
        else:
            return 0.0
    return delay_s


def has_result(report: Ended) -> bool:
    """Return whether the followers of an attempt may begin after this report."""
    return report.outcome == "done" if isinstance(report, CommitTaskDone) else not isinstance(report, Failed)


def prepare(attempt: LocalAttempt, before: LocalAttempt | None) -> Prepare:
    """Begin to prepare an attempt, with what the one before it has made."""
    attempt.phase = Phase.PREPARING
    source = before.report if before is not None else None
    return Prepare(attempt.start, source if isinstance(source, MapDone) else None)


def outputs_here(start: Start, done: MapDone, owner: BlockOwner) -> MapOutputs:
    """Return what a master will answer about the only output that `start` reads, when it knows of it."""
    return MapOutputs(start.version, [owner], [0], [done.attempt.attempt], [done.token], [done.digest], [done.bytes])
