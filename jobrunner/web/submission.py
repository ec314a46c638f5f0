"""Submits a job that a program names by REST.

    POST /api/v1/jobs ──► a master ──► POST /submit of a worker ──► `jobrunner submit` in a process of its own

Masters never import users' code and never open URLs. So a worker does what the user's own machine does otherwise: it
imports the module, lists the input, and submits the planned job.

The submitter decides which storage a job means, and this worker may lack a mount. So it first compares a local output
with other hosts, and a worker that cannot use a path leaves the job to the next one.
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

from jobrunner.errors import JobrunnerError, SpecError, Unavailable, Unknown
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
_SUBMIT_S = 120.0  # Listing a large input takes long.
_TRIES = 3
_NOT_HERE = 409  # The request is invalid on this host, and may be valid on another.
_ERROR = re.compile(r"^jobrunner: (.*)$", re.MULTILINE)

JobText = Annotated[
    str,
    msgspec.Meta(
        pattern="^(j-[0-7][0-9a-hjkmnp-tv-zA-HJKMNP-TV-Z]{25}|[0-9a-fA-F]{8}(-?[0-9a-fA-F]{4}){3}-?[0-9a-fA-F]{12})$",
        description="A job's id, as j-… or as a uuid.",
    ),
]


class SubmitBody(Parameters, frozen=True):
    id: Annotated[JobText, msgspec.Meta(description="A new uuid. The same id again is the same job.")]
    target: Annotated[
        str,
        msgspec.Meta(
            pattern=r"^[A-Za-z_]\w*(\.[A-Za-z_]\w*)*:[A-Za-z_]\w*$",
            description="package.module:name of the job, in a module that workers can import.",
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
    user: Annotated[str, msgspec.Meta(description="Submit for somebody else. Needs the cluster's own token.")] = ""


async def submit_at_worker(source: Source, body: SubmitBody) -> JobId:
    """Let a worker submit the job. Raises SpecError, Unavailable, Unknown."""
    info = await source.ask(GetCluster())
    assert isinstance(info, ClusterInfo)
    addresses = [worker.address for worker in info.workers if worker.state == "live"]
    failures: list[Exception] = []
    for address in random.sample(addresses, min(_TRIES, len(addresses))):
        url = source.http.url("http", address, PATH)
        headers = {"Content-Type": "application/json"}
        try:
            async with asyncio.timeout(_SUBMIT_S + 5):
                async with source.http.client.post(url, data=msgspec.json.encode(body), headers=headers) as answer:
                    text = await answer.text()
                    if answer.status == 200:
                        return JobId(text)
                    if answer.status == 400:
                        raise SpecError(text)
                    failures.append(SpecError(text) if answer.status == _NOT_HERE else Unavailable(text))
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            failures.append(error)
    if not failures:
        raise Unavailable("no worker is alive: one must import the job's module")
    if all(isinstance(failure, SpecError) for failure in failures):
        raise failures[-1]
    raise Unknown(f"{failures[-1]}; submitting again with id {body.id} is safe")


# --- on the worker ---------------------------------------------------------------------------------------------------


async def handle_submit(config: "AgentConfig", masters: tuple[str, ...], data: bytes) -> tuple[int, str]:
    """Submit a job. Return a status of HTTP, and the job's id or what is wrong."""
    body = msgspec.json.decode(data, type=SubmitBody)
    return await asyncio.to_thread(_submit, config, masters, body)


def _shares_output(config: "AgentConfig", masters: tuple[str, ...], url: str) -> bool:
    """Raises JobrunnerError."""
    from jobrunner.api.client import Client  # Slow to import.

    if not is_local(url) or all(is_loopback(split_address(address)[0]) for address in masters):
        return True
    with Client(masters, token=config.cluster_token, cluster_id=config.cluster_id, settings=config.settings) as client:
        return client.is_shared(url)


def _submit(config: "AgentConfig", masters: tuple[str, ...], body: SubmitBody) -> tuple[int, str]:
    try:
        if not _shares_output(config, masters, body.output):
            return (
                _NOT_HERE,
                f"output: the workers see different storage at {body.output}; run `jobrunner doctor` on it",
            )
    except JobrunnerError as error:
        return 400 if isinstance(error, SpecError) else 503, str(error)
    with tempfile.TemporaryDirectory(prefix="jobrunner-submit-") as directory:
        token, settings = Path(directory, "token"), Path(directory, "cluster.toml")
        token.write_text(config.cluster_token)
        settings.write_text(dump_toml(config.settings))
        options = {
            "cluster": ",".join(masters), "token-file": token, "config": settings, "job-id": body.id,
            "output": body.output, "if-exists": body.if_exists, "queue": body.queue, "priority": body.priority.value,
            "reducers": body.reducers, "slots-max": body.slots_max, "user": body.user or None,
        }  # fmt: skip
        # Each value is in one word with its option, and inputs come after `--`. So no text of a user is an option.
        command = [sys.executable, "-m", "jobrunner", "submit"]
        command += [f"--{name}={value}" for name, value in options.items() if value is not None]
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
        said = " ".join(_ERROR.findall(done.stderr)) or done.stderr[-500:]
        if done.returncode != SpecError.exit_status:
            return 503, said
        return _NOT_HERE if said.startswith(("input: ", "output: ")) else 400, said
