"""Checks that this host can access a job's paths. Runs in slots, before an attempt and after one that has failed.

Path 0 is the output, and path N is `plan.input_paths[N - 1]`. For the output, the committer proves access. For an
input, one file must have the size and version that the submitter saw: the same name alone might be a stale copy.
"""

import errno
import os
import threading
import time
from collections.abc import Callable

from jobrunner.commit.committer import committer_for
from jobrunner.commit.disk import DEFINITE
from jobrunner.errors import JobrunnerError, StageGone
from jobrunner.planner.input_paths import path_of_file
from jobrunner.planner.plan import JobPlan
from jobrunner.protocol.values import OUTPUT_PATH, DenialKind, TaskKind
from jobrunner.protocol.worker import Denial, Start
from jobrunner.spec.plan_values import InputFile
from jobrunner.storage.mounts import ON_OVERLAY, is_on_overlay, may_hang, read_mounts
from jobrunner.storage.text_reader import InputChanged, check_unchanged
from jobrunner.storage.urls import is_local, local_path, shown_url

HANG_S = 20.0  # A mount that does not answer for this long counts as missing.
_FULL = (errno.ENOSPC, errno.EDQUOT)  # The storage is accessible, and another worker would do no better.
_Check = tuple[int, str, Callable[[], None]]  # The number of the path, a URL in it, and a function that raises.


def check_paths(start: Start, plan: JobPlan) -> tuple[Denial, ...]:
    """Return the paths among `start.check` that this host cannot access."""
    wanted = start.check or 0
    checks = [
        _input_check(number, plan.inputs[path.file])
        for number, path in enumerate(plan.input_paths, 1)
        if wanted >> number & 1
    ]
    if wanted >> OUTPUT_PATH & 1 and _can_prove(start, plan):
        checks.append(_output_check(plan, thorough=False))
    return _run_checks(checks, plan)


def explain_failure(start: Start, plan: JobPlan, error: BaseException) -> tuple[Denial, ...]:
    """Return the paths of a failed attempt that this host cannot access. If there are none, the task is to blame."""
    spec = next((spec for spec in plan.stages if spec.name == start.attempt.stage), None)
    files = [piece.file for piece in plan.splits[start.attempt.partition]] if spec and not spec.reads else []
    if isinstance(error, InputChanged):
        changed = [file for file in files if plan.inputs[file].url == error.fields["url"]]
        return tuple(_denial(path_of_file(plan.input_paths, file), error) for file in changed[:1])
    name = str(error.filename) if isinstance(error, OSError) and error.filename else None
    suspects = [file for file in files if name and plan.inputs[file].url.endswith(name)] or files
    checks = [_input_check(path_of_file(plan.input_paths, file), plan.inputs[file]) for file in suspects[:1]]
    writes = spec.final if spec else start.kind is not TaskKind.MERGE
    if writes and _can_prove(start, plan):
        checks.append(_output_check(plan, thorough=True))
    return _run_checks(checks, plan)


def _can_prove(start: Start, plan: JobPlan) -> bool:
    """Without a sentinel the proof is the staging directory, which may be absent at set-up and at clean-up."""
    return plan.output.has_sentinel or start.kind not in (TaskKind.SETUP, TaskKind.CLEANUP)


def _output_check(plan: JobPlan, *, thorough: bool) -> _Check:
    def check() -> None:
        committer = committer_for(plan)
        committer.prove_access()
        if not plan.output.is_on_overlay and plan.output.has_sentinel and is_on_overlay(plan.output.url):
            raise StageGone(f"{plan.output.url} {ON_OVERLAY}", url=plan.output.url)
        committer.check_writable(thorough=thorough)

    return OUTPUT_PATH, plan.output.url, check


def _input_check(path: int, file: InputFile) -> _Check:
    def check() -> None:
        check_unchanged(file)
        if is_local(file.url):
            os.close(os.open(local_path(file.url), os.O_RDONLY))

    return path, file.url, check


def _run_checks(checks: list[_Check], plan: JobPlan) -> tuple[Denial, ...]:
    """Run checks of network mounts in threads, because a system call on a dead mount never returns.

    The others run in this thread: stores have timeouts, and fsspec would open a new session per thread.
    """
    results: dict[int, Denial | None] = {}

    def run(path: int, check: Callable[[], None], tries: int) -> None:
        results[path] = _try(path, check, tries, plan.retry_ms / 1000)

    mounts = read_mounts()
    risky = {path: check for path, url, check in checks if is_local(url) and may_hang(local_path(url), mounts)}
    threads = [threading.Thread(target=run, args=(*one, 1), name="access", daemon=True) for one in risky.items()]
    deadline = time.monotonic() + HANG_S
    for thread in threads:
        thread.start()
    for path, url, check in checks:
        if path not in risky:
            run(path, check, 1 if is_local(url) else plan.publish_tries_max)
    for thread in threads:
        thread.join(max(0.0, deadline - time.monotonic()))
    hung = {path: Denial(path, DenialKind.TEMPORARY, f"{url}: no answer for {HANG_S:g} s") for path, url, _ in checks}
    return tuple(denial for _, denial in sorted((hung | results).items()) if denial is not None)


def _try(path: int, check: Callable[[], None], tries: int, pause_s: float) -> Denial | None:
    """Run a check, and retry it after errors that may be temporary."""
    while True:
        try:
            check()
            return None
        except Exception as error:  # Each store has errors of its own.
            if isinstance(error, OSError) and error.errno in _FULL:
                return None
            denial, tries = _denial(path, error), tries - 1
            if denial.kind is not DenialKind.TEMPORARY or not tries:
                return denial
        time.sleep(pause_s)


def _denial(path: int, error: Exception) -> Denial:
    if isinstance(error, InputChanged):
        return Denial(
            path, DenialKind.MISSING if error.fields["is_missing"] else DenialKind.CHANGED, error.fields["how"]
        )
    text, is_definite = str(error), isinstance(error, JobrunnerError | FileNotFoundError | PermissionError)
    if isinstance(error, OSError):
        text = f"{error.filename}: {error.strerror}" if error.filename and error.strerror else text
        is_definite |= error.errno in DEFINITE - {errno.EIO}
    reason = shown_url(" ".join(text.split())).encode(errors="backslashreplace").decode()
    return Denial(path, DenialKind.DEFINITE if is_definite else DenialKind.TEMPORARY, reason)
