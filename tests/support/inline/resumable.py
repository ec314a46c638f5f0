"""A project whose job runs in this process, with the real planner, tasks and committer, and keeps finished work."""

import contextlib
import importlib
import json
import linecache
import shutil
import sys
from collections import Counter
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from textwrap import dedent
from typing import Any

import msgspec
import pytest

from jobrunner import open_output
from jobrunner.client.submission.preparation import prepare
from jobrunner.client.submission.requests import make_request
from jobrunner.commit.registry import committer_for
from jobrunner.engine.functions import random_numbers
from jobrunner.engine.functions.pickling import register_classes
from jobrunner.engine.planner.plan import JobPlan, decode_plan
from jobrunner.engine.resume.stores import DirectoryStore
from jobrunner.engine.resume.submitter.resumption import ClusterStores
from jobrunner.engine.resume.task import opened_files
from jobrunner.engine.runtime.finished_work import process_environment
from jobrunner.engine.runtime.job_code import JobCode
from jobrunner.engine.runtime.replay import LocalAttempts
from jobrunner.engine.shipping.packing.pickling import snapshot_of
from jobrunner.protocol.tally import JobTally
from jobrunner.protocol.worker import MapResult, OutputResult, Winner, Winners
from jobrunner.support.ids import AttemptId
from jobrunner.support.settings.loader import checked_settings
from jobrunner.support.spec import params
from jobrunner.support.spec.column_types import merge_schemas


class Outcome(msgspec.Struct):
    """The result of a run. `tasks` and `reused` count finished tasks by stage."""

    plan: JobPlan
    tasks: Counter[str] = msgspec.field(default_factory=Counter)
    reused: dict[str, int] = {}
    rerun_reasons: list[str] = []
    counters: Counter[str] = msgspec.field(default_factory=Counter)
    error: Exception | None = None
    files: dict[str, bytes] = {}
    records: list[Any] = []
    manifest: dict[str, Any] = {}


class _Attempts(LocalAttempts):
    reports: dict[tuple[str, int], MapResult | OutputResult]  # The last one of each task.

    def run(self, attempt: AttemptId, **options: Any) -> MapResult | OutputResult:
        done = self.reports[attempt.stage, attempt.partition] = super().run(attempt, **options)
        params.names_read.clear()  # As in a new process.
        return done

    def run_final_stages(self, plan: JobPlan) -> list[Winner]:
        """Run each final task, and once more if its schema is narrower than its output's, as the masters would."""
        schemas, winners = dict[str, str](), dict[int, Winner]()
        names = [stage.name for stage in plan.stages if stage.final]
        finals = [(name, partition) for name in names for partition in range(self.tasks_of(name))]
        for number in range(2):
            for attempt in (AttemptId(plan.job, *task, number) for task in finals):
                at = plan.output_partition(attempt)
                if number and all(file.schema in ("", schemas.get(file.output)) for file in winners[at].files):
                    continue
                done = self.run(attempt, schemas=schemas)
                assert isinstance(done, OutputResult)
                winners[at] = Winner(at, number, done.token, done.files)
                for file in done.files:
                    schemas[file.output] = merge_schemas(schemas.get(file.output, ""), file.schema) or ""
        return list(winners.values())


class Project:
    """The directory `home`, with `flow.py`, the input `in/` and the store `finished/`."""

    def __init__(self, home: Path) -> None:
        self.home, self.store = home, DirectoryStore(str(home / "finished"))
        self._runs = count()
        self._other_modules = set(sys.modules)
        for number in range(4):
            self.write(f"in/{number}.txt", f"a {number}\nb {number + 10}\nc {number + 20}\n")

    def write(self, name: str, text: str) -> None:
        (self.home / name).parent.mkdir(parents=True, exist_ok=True)
        (self.home / name).write_text(dedent(text))

    def edit(self, old: str, new: str) -> None:
        """Replace text in whichever module has it."""
        [path] = [path for path in self.home.rglob("*.py") if old in path.read_text()]
        path.write_text(path.read_text().replace(old, new))

    def unload(self) -> None:
        prefix = f"{self.home}/"
        for name in set(sys.modules) - self._other_modules:
            if str(vars(sys.modules[name]).get("__file__")).startswith(prefix):
                del sys.modules[name]
        importlib.invalidate_caches()
        linecache.clearcache()
        process_environment.cache_clear()
        params.names_read.clear()
        opened_files.observer.reset()
        random_numbers._generators.clear()

    def plan(self, settings: dict[str, Any] | None = None, *, slots: int = 2, **options: Any) -> tuple[Any, JobPlan]:
        """Import the job anew, as a new process would, and plan it."""
        self.unload()
        from flow import job

        given = (
            {"output": "out"} | ({} if job._graph.sources[0].urls or "items" in options else {"input": "in"}) | options
        )
        request, resolved = (
            make_request(job, **given),
            checked_settings({"input.split_files_max": 1} | (settings or {})),
        )
        built = prepare(request, resolved, slots=lambda: slots, stores=lambda *_: ClusterStores([self.store]))
        self._spools = built.spools  # Tasks read piped input from them.
        return built.graph, decode_plan(built.blobs[built.submit.plan])

    def run(self, settings: dict[str, Any] | None = None, **options: Any) -> Outcome:
        """Run the job until a task fails. The output is read and deleted, and the finished work stays."""
        job, plan = self.plan(settings, **options)
        snapshot, outcome, home = snapshot_of(job), Outcome(plan), self.home / f"worker-{next(self._runs)}"
        register_classes(snapshot.classes)
        home.mkdir()
        attempts = _Attempts(JobCode(plan, "", snapshot.roots), home)
        attempts.finished, attempts.reports = (self.store.url,), {}

        committer = committer_for(plan)
        committer.write_sentinel()
        committer.set_up()
        try:
            committer.publish(Winners(attempts.run_final_stages(plan), {}))
            outcome.records = list(open_output("out"))
            # A table has none.
            with contextlib.suppress(FileNotFoundError):
                outcome.manifest = json.loads(Path("out/_SUCCESS").read_text())
            files = (path for path in Path("out").rglob("*") if path.is_file() and path.name != "_SUCCESS")
            outcome.files = {str(path): path.read_bytes() for path in files}
        except Exception as error:
            outcome.error = error

        committer.clean_up()
        for directory in (home, "out"):
            shutil.rmtree(directory, ignore_errors=True)

        tally = JobTally()
        for report in attempts.reports.values():
            tally.add(report)
        outcome.tasks.update(name for name, _ in attempts.reports)
        outcome.counters.update(tally.counters)
        outcome.rerun_reasons = [f"{name} {reason}" for name, stage in tally.stages.items() for reason in stage.reruns]
        outcome.reused = {stage.name: tally.of_stage(stage.name).reused for stage in plan.stages}
        return outcome

    def resume(self, settings: dict[str, Any] | None = None, **options: Any) -> Outcome:
        """Resume the job, and check its output and counters against those of a fresh run."""
        resumed = self.run(settings, resume=True, **options)
        assert resumed.error is None, resumed.error
        options |= {"checkpoint": None, "ignore_code_changes": False}
        fresh = self.run((settings or {}) | {"resume.bytes_max": 0}, **options)
        assert resumed.records == fresh.records
        assert resumed.counters == fresh.counters
        if [stage.tasks for stage in resumed.plan.stages] == [stage.tasks for stage in fresh.plan.stages]:
            assert resumed.files == fresh.files
        return resumed


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Project]:
    made = Project(tmp_path.resolve())
    monkeypatch.chdir(made.home)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(made.home / ".config"))  # For the key of a checkpoint.
    monkeypatch.syspath_prepend(made.home)
    # Edits within one second would hit the cached bytecode.
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield made
    made.unload()
    register_classes([])
