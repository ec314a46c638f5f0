"""The `replay` command, which reruns one attempt in this process for debugging."""

import hashlib
import shutil
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from jobrunner.cli.discovery import (
    ClusterAddress,
    ClusterOptions,
    find_path,
    from_daemon,
    locate,
    open_at_daemon,
    open_client,
)
from jobrunner.cli.options import takes_cluster
from jobrunner.cli.output.stdio import users_own_output
from jobrunner.support.errors import Denied, JobrunnerError, SpecError
from jobrunner.support.ids import AttemptId, JobId, TaskId, is_job_prefix, parse_path

if TYPE_CHECKING:
    from jobrunner.engine.resume.stores import WorkStore
    from jobrunner.engine.runtime.replay import Replay
    from jobrunner.protocol.worker import MapResult, OutputResult


class ReplayError(JobrunnerError):
    """The replayed attempt also failed."""


@takes_cluster
def replay(
    where: ClusterOptions,
    what: Annotated[
        str, typer.Argument(metavar="ATTEMPT", help="Attempt id, such as j-06f0/map/17/2.", show_default=False)
    ],
    output: Annotated[
        Path | None,
        typer.Option("--output", metavar="DIR", help="Write the attempt's output to this new directory."),
    ] = None,
    debug: Annotated[bool, typer.Option("--pdb", help="Start the Python debugger on failure.")] = False,
    target: Annotated[
        str | None,
        typer.Option("--code", metavar="TARGET", help="Use the functions that this job has now, such as job.py."),
    ] = None,
) -> None:
    """Rerun one attempt of a failed job locally.

    Runs the submitted code on the attempt's original input, or your corrected code with --code. Printed output appears
    immediately, and breakpoint() works. The job and its output are not affected.
    Use `jobrunner logs JOB --failed` to list failed attempts.

    A reduce attempt reads the finished map output that is kept for --resume, and reruns the other map tasks. A job can
    be replayed only if it has a failed attempt and its logs are still retained.
    Exits with status 1 if the attempt fails again.

    \b
    Examples:
      jobrunner replay j-06f0/map/17/2
      jobrunner replay j-06f0/reduce/3/0 --pdb
      jobrunner replay j-06f0/reduce/3/0 --code job.py
      jobrunner replay j-06f0/map/0/3 --dir /tmp/jobrunner-7boydesl     after a failed `jobrunner run`
    """
    attempt = _find_path(where, what)
    if not isinstance(attempt, AttemptId):
        command = f"jobrunner logs {what}{where.arguments()} --failed"
        raise SpecError(f"ATTEMPT: found {what!r}, allowed: JOB/STAGE/17/2 (see `{command}`)")
    if output is not None and output.exists():
        raise SpecError(f"--output: {output} already exists")
    with tempfile.TemporaryDirectory(prefix="jobrunner-replay-") as scratch:
        home = Path(scratch, "home")
        home.mkdir()
        prepared = _prepare(where, attempt, target, home)
        if output is not None:
            output = output.absolute()  # The job may change the current directory.
        began = time.monotonic()
        done = _run(attempt, prepared, final=output is not None, debug=debug)
        print(f"{attempt} succeeded locally in {time.monotonic() - began:.2f} s: {_summary(done)}", file=sys.stderr)
        if output is not None:
            _keep_output(done, home, output)


def _find_path(where: ClusterOptions, what: str) -> JobId | TaskId | AttemptId:
    """Resolve an id like `find_path`, querying the masters only if the job is not in the cluster directory."""
    from jobrunner.client.remote.client import only_job

    job, slash, rest = what.partition("/")
    if is_job_prefix(job):
        directory = locate(where).directory
        known = []
        if directory is not None:
            known = [JobId(path.name) for path in directory.glob(f"jobs/{job.lower()}*")]
        if not known:
            with open_client(where) as client:
                return find_path(client, what)
        job = only_job(job, known[:10], len(known))
    try:
        return parse_path(job + slash + rest)
    except ValueError as error:
        raise SpecError(str(error)) from None


def _prepare(where: ClusterOptions, attempt: AttemptId, target: str | None, home: Path) -> "Replay":
    """Write the plan and the code for the replay next to its directory `home`."""
    from jobrunner.cli.target import load_target
    from jobrunner.client.launch.replay_plan import plan_replay
    from jobrunner.engine.planner.plan import encode_plan
    from jobrunner.engine.runtime.replay import Replay, plan_of

    plan_file, code_file, located, stores = _find_plan_and_code(where, attempt, home.parent)
    plan, _ = plan_of(plan_file, attempt)
    submitted = Path(code_file).read_bytes()
    corrected = None
    if target:
        corrected = load_target(target).job._graph
    plan, code = plan_replay(plan, submitted, attempt, stores, corrected)
    new_plan_file = home.with_name("plan")
    new_plan_file.write_bytes(encode_plan(plan))
    new_code_file = home.with_name("code")
    new_code_file.write_bytes(code)
    for blob in plan.replay_blobs:  # They are expected next to the plan.
        if not home.with_name(blob).exists():
            home.with_name(blob).symlink_to(Path(plan_file).absolute().with_name(blob))
    return Replay(
        plan_file=str(new_plan_file),
        code_file=str(new_code_file),
        home=home,
        log=lambda text: print(text, file=sys.stderr),
        cluster_token=located.token,
        certificates=located.certificates,
    )


def _find_plan_and_code(
    where: ClusterOptions, attempt: AttemptId, scratch: Path
) -> "tuple[str, str, ClusterAddress, Sequence[WorkStore]]":
    """Return paths to the job's plan and code, from the cluster directory or a worker where the job failed.

    Also return the cluster, and the stores that may have the job's finished work.
    """
    from jobrunner.engine.planner.plan import decode_plan
    from jobrunner.engine.resume.retention import cache_store, stores_in_cluster_directory
    from jobrunner.protocol.rpc.tokens import AccessRole
    from jobrunner.worker.logs import REPLAY_FILES, replay_file

    located = locate(where)
    if located.directory is not None:
        here = [replay_file(str(located.directory), attempt.job, name) for name in REPLAY_FILES]
        if all(Path(path).is_file() for path in here):
            return here[0], here[1], located, [cache_store(), *stores_in_cluster_directory(located.directory)]
    with open_client(where) as client:
        located = located.with_settings(client.settings)
        if client.grant is not None:  # Workers check this too, but a refusal would look like a lost worker.
            client.grant.require(AccessRole.SUBMIT)
            owner = client.job(attempt.job).status().user
            if owner != client.grant.user:
                raise Denied(f"this job belongs to {owner}: replaying it needs that user's token or the cluster token")
        failed = client.job(attempt.job).attempts(failed_only=True)
        kept = client._kept_work("", "")
    for worker in dict.fromkeys(info.worker for info in failed):
        try:
            for name in REPLAY_FILES:
                (scratch / name).write_bytes(from_daemon(located, worker, f"/jobs/{attempt.job}/{name}"))
            for blob in decode_plan((scratch / "plan").read_bytes()).replay_blobs:
                source = open_at_daemon(located, worker, f"/jobs/{attempt.job}/{blob}")
                with source, open(scratch / blob, "w+b") as file:
                    shutil.copyfileobj(source, file)
                    file.seek(0)
                    if hashlib.file_digest(file, "sha256").hexdigest() != blob:
                        raise OSError(f"blob {blob} is damaged")
        except OSError:
            continue
        return str(scratch / "plan"), str(scratch / "code"), located, kept.stores
    if not failed:
        raise SpecError(f"{attempt}: no attempt of this job has failed. Only the code of failed attempts is kept")
    raise SpecError(
        f"{attempt}: code not available: only the workers where the job failed keep it, and none is reachable "
        f"({len(failed)} failed attempts)"
    )


def _run(attempt: AttemptId, prepared: "Replay", *, final: bool, debug: bool) -> "MapResult | OutputResult":
    from jobrunner.cli.output.formatting import position_note
    from jobrunner.data.storage.filesystem import InputChanged
    from jobrunner.engine.runtime.replay import plan_of
    from jobrunner.engine.runtime.user_code import describe_failure, original_error

    decoded, stage = plan_of(prepared.plan_file, attempt)
    if final and not stage.final:
        raise SpecError(f"--output: {attempt} writes no part of the output, only input of later tasks")
    try:
        with users_own_output():
            return prepared.run(attempt, decoded, stage)
    except KeyboardInterrupt:
        raise
    except BaseException as error:  # SystemExit also fails an attempt.
        original = original_error(error)
        if isinstance(original, InputChanged):
            url = original.fields["url"]
            raise SpecError(f"{attempt} cannot be replayed: {url} has changed since the job was submitted") from None
        failure = describe_failure(error)
        trace = failure.traceback
        if debug:
            print(trace, file=sys.stderr)
            _debug(original)
            trace = ""
        failed = ReplayError(f"{attempt} also failed locally: {failure.message}", traceback=trace)
        if failure.position is not None:
            failed.add_note(position_note(failure.position))
        raise failed from None


def _debug(error: BaseException) -> None:
    import pdb

    from jobrunner.engine.runtime.user_code import first_foreign

    with users_own_output():
        pdb.post_mortem(first_foreign(error) or error.__traceback__)


def _summary(done: "MapResult | OutputResult") -> str:
    return ", ".join(f"{name} {count}" for name, count in sorted(done.counters.items())) or "no records"


def _keep_output(done: "MapResult | OutputResult", home: Path, output: Path) -> None:
    from jobrunner.commit.directory.paths import hidden_name
    from jobrunner.protocol.worker import OutputResult

    assert isinstance(done, OutputResult), done
    output.mkdir(parents=True)
    for file in done.files:
        written = next(home.rglob(hidden_name(file.file)))
        (output / file.file).parent.mkdir(exist_ok=True)
        written.rename(output / file.file)
        print(f"{output / file.file}: {file.records} records, {file.bytes} bytes", file=sys.stderr)
