"""Job submission through the REST API.

    POST /api/v1/jobs ──► master ──► POST /submit on a worker ──► `jobrunner submit` in a subprocess

Masters never import user code or open URLs, so a worker takes the client's role: it imports the module, lists the input
and submits the planned job.

The submitter's view of storage defines the job, and this worker may be missing a mount. It therefore first checks that
a local output path is shared with other hosts. If a worker cannot use a path, the next one is tried.
"""

import asyncio
import json
import random
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import aiohttp
import msgspec

from jobrunner.cluster.web.api.routes import Parameters
from jobrunner.cluster.web.api.source import ApiBackend
from jobrunner.data.storage.urls import is_local
from jobrunner.protocol.host import is_loopback
from jobrunner.protocol.rpc.address import split_address
from jobrunner.protocol.run_options import SubmitOptions, declared, flag_of, is_required, resolve_options
from jobrunner.protocol.status import WorkerState, whole_cluster
from jobrunner.support.errors import SpecError, Unavailable, Unknown
from jobrunner.support.ids import GIVEN_JOB_ID_PATTERN, JobId, parse_job_id
from jobrunner.support.settings.cluster_file import dump_toml
from jobrunner.support.spec.job_key import KEY_CHARS_MAX
from jobrunner.support.system.hash_seed import environment_with_hash_seed

if TYPE_CHECKING:
    from jobrunner.worker.directory import AgentConfig

PATH = "/submit"
_SUBMIT_S = 120.0  # Listing a large input can be slow.
_TRIES = 3
_WRONG_WORKER = 409  # The request is invalid on this host but may be valid on another.
# Every local user can read a command line, so the arguments, which may hold secrets, arrive on standard input.
_SUBMIT_PROGRAM = "import json, sys; sys.argv[1:] = json.load(sys.stdin); from jobrunner.cli import main; main()"
_ERROR = re.compile(r"^jobrunner: (.*)$", re.MULTILINE)

JobText = Annotated[str, msgspec.Meta(pattern=GIVEN_JOB_ID_PATTERN, description="The id of a run, as j-… or a UUID.")]


class _JobFields(Parameters, frozen=True):
    id: Annotated[
        str,
        msgspec.Meta(
            min_length=1,
            max_length=KEY_CHARS_MAX,
            description="The option `job_id`: any text, such as a UUID, that makes the request safe to repeat.",
        ),
    ]
    target: Annotated[
        str,
        msgspec.Meta(
            pattern=r"^[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*$",
            description="The job as package.module:name. Workers must be able to import the module.",
        ),
    ]


def _option_fields() -> Iterator[tuple[Any, ...]]:
    for name, option in _OPTIONS.items():
        required = is_required(SubmitOptions, name)
        if option.default is None and not required:
            kind = option.kind.json_type | None
        else:
            kind = option.kind.json_type
        field = name, Annotated[kind, msgspec.Meta(description=option.help)]
        if required:
            yield field
        else:
            yield (*field, option.default)


# The body's required `id` replaces the option `job_id`.
_OPTIONS = {name: one for name, one in declared(SubmitOptions).items() if one.kind.json_type and name != "job_id"}

if TYPE_CHECKING:

    class SubmitBody(_JobFields, frozen=True):
        output: str
        user: str

else:
    SubmitBody = msgspec.defstruct("SubmitBody", _option_fields(), bases=(_JobFields,), frozen=True, kw_only=True)


def _options_of(body: SubmitBody) -> dict[str, Any]:
    """Return the run options that differ from their defaults."""
    changed = {name: getattr(body, name) for name, option in _OPTIONS.items() if getattr(body, name) != option.default}
    return changed | {"job_id": body.id}


async def submit_at_worker(source: ApiBackend, body: SubmitBody) -> JobId:
    """Submit the job through a worker. Raises SpecError, Unavailable or Unknown."""
    info = await whole_cluster(source.call)
    # As a last resort, a worker that takes no tasks or whose heartbeat is late can still import a module.
    live = [worker for worker in info.workers if worker.state == WorkerState.LIVE]
    workers = live or [worker for worker in info.workers if worker.state != WorkerState.LOST]
    failures: list[Exception] = []
    for worker in random.sample(workers, min(_TRIES, len(workers))):
        url = source.http.url(worker.address, PATH)
        headers = {"Content-Type": "application/json"}
        try:
            async with asyncio.timeout(_SUBMIT_S + 5):
                async with source.http.client.post(url, data=msgspec.json.encode(body), headers=headers) as response:
                    text = await response.text()
                    if response.status == 200:
                        return JobId(text)
                    if response.status == 400:
                        raise SpecError(text)
                    if response.status == _WRONG_WORKER:
                        failures.append(SpecError(text))
                    else:
                        failures.append(Unavailable(text))
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            failures.append(error)
    if not failures:
        raise Unavailable("no worker is alive: one must import the job's module")
    if all(isinstance(failure, SpecError) for failure in failures):
        raise failures[-1]
    raise Unknown(f"{failures[-1]}; submitting again with id {body.id!r} is safe")


async def handle_submit(config: "AgentConfig", masters: tuple[str, ...], data: bytes) -> tuple[int, str]:
    """Submit a job. Return an HTTP status and the job id or error message."""
    body = msgspec.json.decode(data, type=SubmitBody)
    return await asyncio.to_thread(_submit, config, masters, body)


def submit_arguments(body: SubmitBody) -> list[str]:
    """Return the arguments of `jobrunner submit` for a request. Raises SpecError if an option is invalid."""
    options = _options_of(body)
    resolve_options(SubmitOptions, options)  # Otherwise a parameter named "a=b" would silently become "a".
    if any(url == "-" or url.startswith(("/dev/stdin", "/dev/fd/")) for url in options.get("input", ())):
        raise SpecError("input: found standard input, allowed: files that the workers can read")
    arguments = []
    for name, value in options.items():
        flag = flag_of(name, declared(SubmitOptions)[name])
        if isinstance(value, dict):
            value = tuple(f"{key}={text}" for key, text in value.items())
        texts = value if isinstance(value, tuple) else (value,)
        if any("\0" in str(text) for text in texts):
            raise SpecError(f"{name}: found a NUL character, allowed: any other text")
        # With --name=value, user input is never parsed as an option.
        arguments += [flag if text is True else f"{flag}={text}" for text in texts]
    return [body.target, *arguments]


def _submit(config: "AgentConfig", masters: tuple[str, ...], body: SubmitBody) -> tuple[int, str]:
    try:
        arguments = submit_arguments(body)
    except SpecError as error:
        return 400, str(error)
    with tempfile.TemporaryDirectory(prefix="jobrunner-submit-") as directory:
        token = Path(directory, "token")
        settings = Path(directory, "cluster.toml")
        token.write_text(config.cluster_token)
        settings.write_text(dump_toml(config.settings), "utf-8")
        arguments += [f"--cluster={','.join(masters)}", f"--token-file={token}", f"--config={settings}"]
        if is_local(body.output) and not all(is_loopback(split_address(address)[0]) for address in masters):
            arguments.append("--require-shared-output")
        try:
            done = subprocess.run(
                [sys.executable, "-P", "-c", _SUBMIT_PROGRAM],
                input=json.dumps(["submit", *arguments]),
                env=environment_with_hash_seed(),
                capture_output=True,
                text=True,
                timeout=_SUBMIT_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return 503, f"the job was not planned within {_SUBMIT_S:g} s"
        if done.returncode == 0:
            return 200, parse_job_id(done.stdout.split()[-1])
        message = " ".join(_ERROR.findall(done.stderr)) or done.stderr[-500:]
        if done.returncode != SpecError.exit_status:
            return 503, message
        if message.startswith(("input: ", "output: ")):
            return _WRONG_WORKER, message
        return 400, message
