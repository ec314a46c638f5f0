"""A real cluster with jobs in various states, and a lock with one waiter."""

import json
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from jobrunner import Job, JobHandle, Sum
from jobrunner.cluster.directory import ClusterDir
from jobrunner.testing import LocalCluster
from jobrunner.testing.local import wait_until


def words(line: str) -> Iterator[tuple[str, int]]:
    if "BAD" in line:
        print("about to fail")
        raise ValueError(f"a bad line: {line}")
    for word in line.split():
        yield word, 1


def sleep(line: str) -> Iterator[tuple[str, int]]:
    import time

    time.sleep(600)
    yield line, 1


def _runs(handle: JobHandle) -> bool:
    return handle.status().state == "running"


class WebCluster:
    """A cluster whose `jobs` maps states to job ids. If a test ends the running job, `run` starts another."""

    def __init__(self, cluster: LocalCluster, directory: Path) -> None:
        self.cluster = cluster
        self.logs = cluster.logs
        self.described = ClusterDir.read(cluster.directory)
        self.directory = directory
        self.jobs: dict[str, str] = {}
        for state, function, text in (
            ("committed", words, "a b\nb c\n"), ("failed", words, "a\nBAD <b>line</b>\n"), ("killed", sleep, "b\n"),
            ("running", sleep, "a\n"),
        ):  # fmt: skip
            (directory / state).write_text(text)
            if state == "running":
                self.run()
                continue
            handle = self._submit(state, function)
            if state == "killed":
                handle.kill("no longer needed")
            handle.ended(60)

    def _submit(self, name: str, function: Callable[[str], Iterator[tuple[str, int]]]) -> JobHandle:
        job = Job(map=function, reduce=Sum())
        output = self.directory / f"{name}-out"
        handle = self.cluster.client.submit(job, input=self.directory / name, output=output, name=name)
        self.jobs[name] = handle.id
        return handle

    def run(self) -> str:
        """Return the id of a job that runs until it is killed."""
        if "running" not in self.jobs or self.ask(f"jobs/{self.jobs['running']}?fresh=true")[1]["state"] != "running":
            handle = self._submit("running", sleep)
            wait_until(lambda: _runs(handle), what="the start of a job")
        return self.jobs["running"]

    @property
    def addresses(self) -> list[str]:
        return list(self.described.addresses)

    def ask(
        self, path: str, body: object = None, *, master: int = 0, token: str | None = None, **headers: str
    ) -> tuple[int, Any, dict[str, str]]:
        """Send a request and return the status, body and headers. A JSON body is decoded."""
        request = urllib.request.Request(
            f"http://{self.addresses[master]}/api/v1/{path}",
            data=None if body is None else json.dumps(body).encode(),
            headers={"Authorization": f"Bearer {token or self.described.token}", "Content-Type": "application/json"}
            | {name.replace("_", "-"): value for name, value in headers.items()},
        )
        try:
            answer = urllib.request.urlopen(request, timeout=30)
        except urllib.error.HTTPError as error:
            answer = error
        with answer:
            content, found = answer.read(), {name.lower(): value for name, value in answer.headers.items()}
        is_json = "json" in found["content-type"]
        return answer.status, json.loads(content) if is_json else content, found
