"""Job submission through the REST API.

    POST /api/v1/jobs ──► master ──► POST /submit on a worker ──► `jobrunner submit` in a subprocess

Masters never import user code or open URLs, so a worker takes the client's role: it imports the module, lists the input
and submits the planned job.

The submitter's view of storage defines the job, and this worker may be missing a mount. It therefore first checks that
a local output path is shared with other hosts. If a worker cannot use a path, the next one is tried.
"""

import asyncio
import random
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

import aiohttp
import msgspec

from jobrunner.errors import SpecError, Unavailable, Unknown
from jobrunner.host import is_loopback
from jobrunner.ids import JobId, parse_job_id
from jobrunner.protocol.client import ClusterInfo, GetCluster
from jobrunner.protocol.values import Positive, Priority
from jobrunner.rpc.address import split_address
from jobrunner.spec.settings_file import dump_toml
from jobrunner.storage.urls import is_local
from jobrunner.web.routes import Parameters
from jobrunner.web.source import Source

if TYPE_CHECKING:
    from jobrunner.worker.directory import AgentConfig

PATH = "/submit"
_SUBMIT_S = 120.0  # Listing a large input can be slow.
_TRIES = 3
_WRONG_WORKER = 409  # The request is invalid on this host but may be valid on another.
_ERROR = re.compile(r"^jobrunner: (.*)$", re.MULTILINE)

JobText = Annotated[
    str,
    msgspec.Meta(
        pattern="^(j-[0-7][0-9a-hjkmnp-tv-zA-HJKMNP-TV-Z]{25}|[0-9a-fA-F]{8}(-?[0-9a-fA-F]{4}){3}-?[0-9a-fA-F]{12})$",
        description="Job id, as j-… or a UUID.",
    ),
]


class SubmitBody(Parameters, frozen=True):
    id: Annotated[JobText, msgspec.Meta(description="A new UUID. Resubmitting with the same id is idempotent.")]
    target: Annotated[
        str,
        msgspec.Meta(
            pattern=r"^[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*$",
            description="The job as package.module:name. Workers must be able to import the module.",
        ),
    ]
    output: Annotated[str, msgspec.Meta(min_length=1)]
    input: tuple[str, ...] = ()
    params: dict[str, str] = msgspec.field(default_factory=dict)
    reducers: Positive | None = None
    if_exists: Literal["error", "replace"] = "error"
    queue: str = "default"
    priority: Priority = Priority.NORMAL
    slots_max: Positive | None = None
    user: Annotated[str, msgspec.Meta(description="Submit on behalf of another user. Requires the cluster token.")] = ""


async def submit_at_worker(source: Source, body: SubmitBody) -> JobId:
    """Submit the job through a worker. Raises SpecError, Unavailable or Unknown."""
    info = await source.ask(GetCluster())
    assert isinstance(info, ClusterInfo)
    addresses = [worker.address for worker in info.workers if worker.state == "live"]
    failures: list[Exception] = []
    for address in random.sample(addresses, min(_TRIES, len(addresses))):
        url = source.http.url("http", address, PATH)
        headers = {"Content-Type": "application/json"}
        try:
            async with asyncio.timeout(_SUBMIT_S + 5):
                async with source.http.client.post(url, data=msgspec.json.encode(body), headers=headers) as response:
                    text = await response.text()
                    if response.status == 200:
                        return JobId(text)
                    if response.status == 400:
                        raise SpecError(text)
                    failures.append(SpecError(text) if response.status == _WRONG_WORKER else Unavailable(text))
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            failures.append(error)
    if not failures:
        raise Unavailable("no worker is alive: one must import the job's module")
    if all(isinstance(failure, SpecError) for failure in failures):
        raise failures[-1]
    raise Unknown(f"{failures[-1]}; submitting again with id {body.id} is safe")


# --- on the worker ---------------------------------------------------------------------------------------------------


async def handle_submit(config: "AgentConfig", masters: tuple[str, ...], data: bytes) -> tuple[int, str]:
    """Submit a job. Return an HTTP status and the job id or error message."""
    body = msgspec.json.decode(data, type=SubmitBody)
    return await asyncio.to_thread(_submit, config, masters, body)


def _submit(config: "AgentConfig", masters: tuple[str, ...], body: SubmitBody) -> tuple[int, str]:
    with tempfile.TemporaryDirectory(prefix="jobrunner-submit-") as directory:
        token, settings = Path(directory, "token"), Path(directory, "cluster.toml")
        token.write_text(config.cluster_token)
        settings.write_text(dump_toml(config.settings))
        options = {
            "cluster": ",".join(masters), "token-file": token, "config": settings, "job-id": body.id,
            "output": body.output, "if-exists": body.if_exists, "queue": body.queue, "priority": body.priority.value,
            "reducers": body.reducers, "slots-max": body.slots_max, "user": body.user or None,
        }  # fmt: skip
        # Use --name=value and put inputs after `--`, so that user input is never parsed as an option.
        command = [sys.executable, "-m", "jobrunner", "submit"]
        command += [f"--{name}={value}" for name, value in options.items() if value is not None]
        if is_local(body.output) and not all(is_loopback(split_address(address)[0]) for address in masters):
            command.append("--require-shared-output")
        command += [f"--param={name}={value}" for name, value in body.params.items()]
        try:
            done = subprocess.run(
                [*command, "--", body.target, *body.input],
                stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=_SUBMIT_S, check=False,
            )  # fmt: skip
        except subprocess.TimeoutExpired:
            return 503, f"the job was not planned within {_SUBMIT_S:g} s"
        if done.returncode == 0:
            return 200, parse_job_id(done.stdout.split()[-1])
        message = " ".join(_ERROR.findall(done.stderr)) or done.stderr[-500:]
        if done.returncode != SpecError.exit_status:
            return 503, message
        return _WRONG_WORKER if message.startswith(("input: ", "output: ")) else 400, message
