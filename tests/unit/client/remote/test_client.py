"""Client and JobHandle, tested against an in-memory cluster."""

import json
import random
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from jobrunner import Client, Job, Sum
from jobrunner.client.remote.client import parse_addresses
from jobrunner.client.remote.cluster_connection import default_token
from jobrunner.engine.planner.plan import decode_plan
from jobrunner.protocol.client import JobState, PutBlob, SubmitJob, SubmitWithBlobs
from jobrunner.protocol.host import default_slots
from jobrunner.protocol.locks import LockList
from jobrunner.protocol.status import ClusterHistory, JobHistory, JobList, JobStatus
from jobrunner.support.encoding.checksum import crc32
from jobrunner.support.errors import (
    ClusterUnavailable,
    CorruptData,
    JobKilled,
    OutcomeUnknown,
    OutputBusy,
    RequestRefused,
    SpecError,
    TaskError,
    UnknownJob,
)
from jobrunner.support.ids import JobId, job_id_from_number
from jobrunner.support.settings.structs import LimitsSection, Settings, WorkerSection
from tests.support.fakes.cli import JOB, FakeMasters, client_over, status_of


def words(line: str) -> Iterator[tuple[str, int]]:
    for word in line.split():
        yield word, 1


WORDCOUNT = Job(map=words, reduce=Sum())


@pytest.fixture
def masters() -> FakeMasters:
    return FakeMasters()


@pytest.fixture
def client(masters: FakeMasters, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """A client that uploads even a small job's blobs separately."""
    monkeypatch.setattr("jobrunner.client.remote.upload.SMALL_BLOB_BYTES", 256)
    with client_over(masters) as client:
        yield client


@pytest.fixture
def text(tmp_path: Path) -> Path:
    path = tmp_path / "in.txt"
    path.write_text("a b\n" * 10)
    return path


def submitted(masters: FakeMasters) -> SubmitJob:
    (found,) = (message for message in masters.received if isinstance(message, SubmitJob))
    return found


def test_submit_uploads_blobs_before_job(
    client: Client, masters: FakeMasters, text: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Masters reject a job whose blobs they lack, and each chunk must fit in a frame."""
    monkeypatch.setattr("sys.argv", ["program.py"])  # Arguments would be a further blob.
    handle = client.submit(WORDCOUNT, input=text, output=tmp_path / "out", params={"n": 3})
    job = submitted(masters)
    plan = decode_plan(masters.blobs[job.plan])
    assert handle.id == job.job == plan.job
    assert set(masters.blobs) == set(job.blobs)
    assert (plan.params, plan.inputs[0].url, plan.output.url) == ({"n": "3"}, str(text), str(tmp_path / "out"))
    assert isinstance(masters.received[-1], SubmitJob)


def test_tiny_job_is_submitted_in_one_request(masters: FakeMasters, text: Path, tmp_path: Path) -> None:
    """Each request costs a round trip, and each separate blob a round of replication."""
    with client_over(masters, settings=Settings()) as client:
        client.submit(Job(map=str.split, reduce=Sum()), input=text, output=tmp_path / "out", reducers=4)
    # The first request asks whether a failed job has left work to resume. The fake forwards the job to itself.
    _, call, job = masters.received
    assert isinstance(call, SubmitWithBlobs) and set(call.blobs) == set(job.blobs)


def test_code_deleted_with_another_job_is_uploaded_again(
    client: Client, masters: FakeMasters, text: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With back-to-back runs, the first job's cleanup can delete a blob that the masters just reported having."""
    client.submit(WORDCOUNT, input=text, output=tmp_path / "out")
    kept, times = masters.call, []

    async def call(message: Any, **limits: Any) -> Any:
        if isinstance(message, SubmitJob):
            times.append(message.job)
            if len(times) == 1:
                del masters.blobs[message.code]
            if message.code not in masters.blobs:
                raise RequestRefused("send it first")
        return await kept(message, **limits)

    monkeypatch.setattr(masters, "call", call)
    handle = client.submit(WORDCOUNT, input=text, output=tmp_path / "out2")
    assert times == [handle.id, handle.id]


def test_large_blobs_are_uploaded_in_chunks(client: Client, masters: FakeMasters, text: Path, tmp_path: Path) -> None:
    """Each log entry holds one chunk; a whole blob in one message would stall the masters' heartbeats."""
    ballast = random.Random(1).randbytes(1 << 20)  # Incompressible.

    def heavy(line: str) -> Iterator[tuple[str, int]]:
        yield line, len(ballast)

    client.submit(Job(map=heavy), input=text, output=tmp_path / "out")
    chunks = [message for message in masters.received if isinstance(message, PutBlob)]
    assert len(chunks) > 4 and all(len(chunk.data) <= 1 << 18 for chunk in chunks)


def test_reducers_default_to_slots_of_live_workers(
    client: Client, masters: FakeMasters, text: Path, tmp_path: Path
) -> None:
    """The slots of lost workers are excluded."""
    client.submit(WORDCOUNT, input=text, output=tmp_path / "out")
    assert submitted(masters).stages[1].tasks == 3


def test_invalid_job_sends_nothing(client: Client, masters: FakeMasters, text: Path, tmp_path: Path) -> None:
    """Exit status 2 guarantees that nothing was started."""
    for words_ in (
        {"input": tmp_path / "none", "output": tmp_path / "out"},
        {"input": text, "output": text},
        {"input": text, "output": tmp_path / "out", "reducers": 0},
        {"input": text, "output": tmp_path / "out", "job_id": "x" * 201},
    ):
        with pytest.raises(SpecError):
            client.submit(WORDCOUNT, **words_)  # type: ignore[arg-type]
    assert masters.blobs == {} and masters.jobs == {}


def test_resubmission_with_same_id_is_idempotent(
    client: Client, masters: FakeMasters, text: Path, tmp_path: Path
) -> None:
    """After a lost response, the job's own output may already exist, which must not be an error."""
    id = "night 9"
    first = client.submit(WORDCOUNT, input=text, output=tmp_path / "out", job_id=id)
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "part-00000.txt").write_text("x")
    assert client.submit(WORDCOUNT, input=text, output=tmp_path / "out", job_id=id).id == first.id
    assert submitted(masters).job == first.id


def test_unknown_outcome_error_includes_job_id(
    client: Client, masters: FakeMasters, text: Path, tmp_path: Path
) -> None:
    """The caller needs the id to find out."""
    masters.fail_submit = OutcomeUnknown("no answer")
    with pytest.raises(OutcomeUnknown, match="`jobrunner status j-") as caught:
        client.submit(WORDCOUNT, input=text, output=tmp_path / "out")
    assert caught.value.fields["job"] in masters.jobs


def test_submit_waits_for_cleanup_of_finished_job_at_same_output(
    client: Client, masters: FakeMasters, text: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A script that reuses an output right after `wait` must not race with cleanup."""
    masters.jobs[JOB] = status_of(JobState.COMMITTED, job=JOB)
    masters.fail_submit = OutputBusy("busy", job=JOB)
    wait = masters._wait

    async def cleaned(job: JobId) -> JobStatus:
        masters.fail_submit = None
        return await wait(job)

    monkeypatch.setattr(masters, "_wait", cleaned)
    assert client.submit(WORDCOUNT, input=text, output=tmp_path / "out").id in masters.jobs


def test_submit_reuploads_code_after_waiting_for_cleanup(
    client: Client, masters: FakeMasters, text: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The previous job's cleanup also deletes the code that both jobs share."""
    masters.jobs[JOB] = status_of(JobState.COMMITTED, job=JOB)
    masters.fail_submit = OutputBusy("busy", job=JOB)
    kept, wait = masters.call, masters._wait

    async def cleaned(job: JobId) -> JobStatus:
        masters.fail_submit = None
        masters.blobs.clear()
        return await wait(job)

    async def call(message: Any, **limits: Any) -> Any:
        if isinstance(message, SubmitJob) and message.code not in masters.blobs:
            raise RequestRefused("send it first")
        return await kept(message, **limits)

    monkeypatch.setattr(masters, "_wait", cleaned)
    monkeypatch.setattr(masters, "call", call)
    assert client.submit(WORDCOUNT, input=text, output=tmp_path / "out").id in masters.jobs


def test_output_of_running_job_is_rejected_immediately(
    client: Client, masters: FakeMasters, text: Path, tmp_path: Path
) -> None:
    masters.jobs[JOB] = status_of(JobState.RUNNING, job=JOB)
    # "" means that a client holds the lock.
    for holder in (JOB, ""):
        masters.fail_submit = OutputBusy("busy", job=holder)
        with pytest.raises(OutputBusy):
            client.submit(WORDCOUNT, input=text, output=tmp_path / "out")


def test_wait_returns_result_or_raises(client: Client, masters: FakeMasters) -> None:
    """A caller that ignores the state must not mistake a failed job for a successful one."""
    masters.jobs[JOB] = status_of(JobState.COMMITTED)
    assert client.job(JOB).wait().counters == {"lines": 5}
    masters.jobs[JOB] = status_of(JobState.KILLED)
    with pytest.raises(JobKilled):
        client.job(JOB).wait()
    masters.jobs[JOB] = status_of(JobState.FAILED)
    with pytest.raises(TaskError, match=r"failed in .*/map/1/3: ValueError: bad line") as caught:
        client.job(JOB).wait()
    assert "line 3, in words" in caught.value.fields["traceback"]


def test_watch_yields_each_change_once_and_final_status_last(client: Client, masters: FakeMasters) -> None:
    """The progress display relies on the final status to stop."""
    masters.states = [JobState.QUEUED, JobState.RUNNING, JobState.COMMITTED]
    masters.jobs[JOB] = status_of(JobState.QUEUED)
    seen = list(client.job(JOB).watch())
    assert seen[-1].state is JobState.COMMITTED
    assert len({status.version for status in seen}) == len(seen)


def test_wait_timeout_leaves_job_running(client: Client, masters: FakeMasters) -> None:
    """A hung job must not hang the calling script."""
    masters.states = [JobState.RUNNING]
    masters.jobs[JOB] = status_of(JobState.RUNNING)
    with pytest.raises(TimeoutError, match="is running after"):
        list(client.job(JOB).watch(0.01))
    assert masters.jobs[JOB].state is JobState.RUNNING


def test_killing_finished_job_is_not_an_error(client: Client, masters: FakeMasters) -> None:
    """Cleanup scripts call `kill` unconditionally."""
    masters.jobs[JOB] = status_of(JobState.COMMITTED)
    assert client.job(JOB).kill().state is JobState.COMMITTED
    masters.jobs[JOB] = status_of(JobState.RUNNING)
    assert client.job(JOB).kill().state is JobState.KILLED
    with pytest.raises(UnknownJob):
        client.job(job_id_from_number(1)).kill()


def test_results_yield_lines_in_part_order(client: Client, masters: FakeMasters, tmp_path: Path) -> None:
    """Only files in the manifest are read; stray files are ignored."""
    out = tmp_path / "out"
    out.mkdir()
    part = {"output": "main", "attempt": 0, "token": 1, "records": 1}
    parts = []
    for number, data in enumerate((b"a\t1\nb\r\t2\n", "\u2028c\t3\n".encode())):
        name = f"part-0000{number}.txt"
        (out / name).write_bytes(data)
        checksum = f"crc32:{crc32(data):08x}"
        parts.append({**part, "name": name, "partition": number, "bytes": len(data), "checksum": checksum})
    (out / "part-00002.txt").write_text("stray\n")
    manifest = {"job": JOB, "parts": parts, "counters": {}, "inputs": []}
    (out / "_SUCCESS").write_text(json.dumps(manifest))

    masters.jobs[JOB] = status_of(JobState.COMMITTED, output=str(out))
    assert list(client.job(JOB).wait().results()) == ["a\t1", "b\r\t2", "\u2028c\t3"]

    (out / "_SUCCESS").write_text(json.dumps({**manifest, "job": job_id_from_number(8)}))
    with pytest.raises(CorruptData, match="was replaced"):
        list(client.job(JOB).results())

    masters.jobs[JOB] = status_of(JobState.RUNNING)
    masters.states = [JobState.RUNNING]
    with pytest.raises(SpecError, match="it has no output"):
        client.job(JOB).results()


def test_closed_client_raises(masters: FakeMasters) -> None:
    """A call that waited on the stopped event loop would hang forever."""
    client = client_over(masters)
    client.cluster()
    client.close()
    client.close()
    assert masters.closed
    with pytest.raises(ClusterUnavailable, match="closed"):
        client.cluster()


def test_addresses_are_validated() -> None:
    """A typo must not look like a one-minute cluster outage."""
    assert parse_addresses("a:1, [::1]:2") == ("a:1", "[::1]:2")
    for wrong in ("", "a", "a:", "a:x", "a:70000", ":1"):
        with pytest.raises(SpecError, match="must have the form host:port"):
            parse_addresses(wrong)


def test_slots_are_explicit_or_default_to_cpu_count() -> None:
    """The reducer count defaults to the slot count, so it must never be 0."""
    assert default_slots(Settings(), workers=2, slots=5) == 5
    assert default_slots(Settings(worker=WorkerSection(slots=4)), workers=2) == 4
    assert default_slots(Settings(), workers=10_000) == 1


def test_token_lookup_matches_cli(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`Client("host:port")` without a token must fail immediately with a helpful error."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("JOBRUNNER_TOKEN_FILE", raising=False)
    with pytest.raises(SpecError, match="no token: give token="):
        Client("127.0.0.1:7100")
    (tmp_path / ".jobrunner").mkdir()
    (tmp_path / ".jobrunner" / "token").write_text("of here\n")
    (tmp_path / "named").write_text("of the environment\n")
    assert default_token() == "of here"
    monkeypatch.setenv("JOBRUNNER_TOKEN_FILE", str(tmp_path / "named"))
    assert default_token() == "of the environment"
    Client("127.0.0.1:7100").close()
    monkeypatch.setenv("JOBRUNNER_TOKEN_FILE", str(tmp_path / "nothing"))
    with pytest.raises(SpecError, match="nothing: cannot be read"):
        Client("127.0.0.1:7100")


def test_settings_object_is_validated() -> None:
    """Otherwise a timeout of 0 would fail only in the middle of an upload."""
    with pytest.raises(SpecError, match=r"limits\.call_timeout_ms"):
        Client("localhost:1", token="t", settings=Settings(limits=LimitsSection(call_timeout_ms=0)))


@pytest.mark.parametrize(
    ("page", "read"),
    [
        (JobList(["a"]), lambda client: client.jobs()),
        (LockList(["a"], []), lambda client: client.locks().locks),
        (ClusterHistory(["a"]), lambda client: client.cluster_history().events),
        (JobHistory(JOB, "done", ["a"]), lambda client: client.job(JOB).history().events),
    ],
)
def test_listing_has_all_pages(page: Any, read: Any) -> None:
    class TwoPages(FakeMasters):
        async def call(self, message: Any, **_: float) -> Any:
            return page if message.after == 7 else msgspec.structs.replace(page, next=7)

    with client_over(TwoPages()) as client:
        assert read(client) == ["a", "a"]
