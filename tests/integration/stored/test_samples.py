"""Today's code opens what each release has stored, and continues it. The samples' own programs run unchanged."""

import json
import platform
import sqlite3
from contextlib import closing, suppress
from datetime import date
from pathlib import Path

import pytest
from msgspec.structs import replace

import jobrunner as jr
from jobrunner.engine.resume import records, upgrades
from jobrunner.engine.resume.signing import checkpoint_key
from jobrunner.engine.resume.stores import DirectoryStore, SignedStore, checkpoint_store, scope_of
from jobrunner.support.errors import Denied
from jobrunner.support.settings.structs import ResumeSection
from jobrunner.testing import LocalCluster
from tests.support.stored.releases import run_script
from tests.support.stored.samples import THIS_PYTHON, unpacked, writers_of

WORDS = {"a": 1, "b": 2, "c": 1}


def has_this_python(writer):
    return writer.endswith(THIS_PYTHON)


def is_reusable(writer):
    return has_this_python(writer) and not writer.startswith("0.1.0")


def sample_fixture(name, is_wanted=lambda writer: True):
    @pytest.fixture(params=list(filter(is_wanted, writers_of(name))))
    def sample(request, monkeypatch):
        with unpacked(request.param, name) as place, monkeypatch.context() as patch:
            patch.chdir(place)
            yield place

    return sample


output = sample_fixture("output")
interrupted = sample_fixture("interrupted-commits")
loads = sample_fixture("loads")
finished_work = sample_fixture("finished-work", is_reusable)
unusable_work = sample_fixture("finished-work", lambda writer: not is_reusable(writer))
expensive_results = sample_fixture("expensive-results", has_this_python)
notations = sample_fixture("notations")
materialized = sample_fixture("materialized")
cache = sample_fixture("cache")
cluster = sample_fixture("cluster")


def test_output_is_read_and_its_job_id_is_repeated(output, request):
    ratios = jr.open_output("ratios")
    assert list(ratios) == [{"ratio": 30}, {"ratio": 20}]
    (kept,) = jr.open_output("ratios", name="bad_records")
    assert (kept["record"], kept["line"], kept["function"]) == ("0", 2, "ratio")

    # With another hash seed, the set among the parameters has another order.
    done = run_script("jobrunner verify ratios; PYTHONHASHSEED=2 python ratios.py", output)
    assert done.stdout.splitlines()[-1] == "already committed"
    if has_this_python(request.node.callspec.id):
        assert "other code" not in done.stderr


def test_job_id_with_another_set_is_refused(output):
    done = run_script("sed -i s/north/nowhere/ ratios.py; python ratios.py", output, check=False)
    assert "other parameters" in done.stderr


def test_interrupted_commits_are_finished(interrupted):
    assert [row["square"] for row in jr.open_output("counts")] == [0, 1, 4]
    run_script("jobrunner recover counts", interrupted)
    assert dict(jr.open_output("counts")) == WORDS

    assert run_script("python load.py delta monday", interrupted).stdout == "already committed\n"
    assert jr.read_delta("payments").collect(inline=True) == [{"id": 1, "cents": 250}]


def rows_of(kind):
    if kind == "sqlite":
        with closing(sqlite3.connect("shop.db")) as database:
            return sorted(database.execute("SELECT id, cents FROM payments"))
    table = jr.read_delta("payments") if kind == "delta" else jr.read_iceberg("shop.payments")
    return sorted((row["id"], row["cents"]) for row in table.collect(inline=True))


@pytest.mark.parametrize("kind", ["delta", "iceberg", "sqlite"])
def test_load_is_repeated_and_takes_only_the_next_file(loads, kind):
    script = f"""
        python load.py {kind} monday
        mv landing/monday.csv landing/renamed.csv
        printf 'id,cents\\n2,990\\n' > landing/tuesday.csv
        python load.py {kind} tuesday
    """
    assert rows_of(kind) == [(1, 250)]
    assert run_script(script, loads).stdout.splitlines() == ["already committed", "committed"]
    assert rows_of(kind) == [(1, 250), (2, 990)]


def test_load_reads_the_next_file_in_the_recorded_notations(notations):
    Path("landing/tuesday.csv").write_text("day;price\n02/05/2027;1.250\n")
    run_script("python sales.py", notations)
    assert jr.read_delta("sales").sort("day").collect(inline=True) == [
        {"day": date(2027, 4, 13), "price": 12.5},
        {"day": date(2027, 5, 2), "price": 1250.0},
    ]


def test_materialized_records_are_reused(materialized):
    done = run_script("rm calls; python lengths.py", materialized)
    assert done.stdout.splitlines() == ["[20, 3000]", "[20, 3000]"]
    assert not Path("calls").exists()


def test_cached_answers_are_found_and_guarded(cache):
    run_script("rm calls; python echoes.py", cache)
    assert not Path("calls").exists()

    done = run_script("sed -i s/echo:/ECHO:/ echoes.py; python echoes.py", cache, check=False)
    assert "those of other code" in done.stderr and not Path("calls").exists()


def forget_installation(store):
    """Drop the sample's other packages and its patch release of Python, which would rightly prevent reuse."""
    (lineage,) = store.lineages()
    for name in store.names(lineage):
        if not name.endswith(records.JOURNAL):
            continue
        lines = []
        for _, line in records.journal_lines(store.read(f"{lineage}/{name}")):
            record = records.decode_record(line)
            if isinstance(record, records.Environment):
                kept = {key: record.values[key] for key in (upgrades.RELEASE, upgrades.ROWS_FORMAT)}
                kept[upgrades.PYTHON] = platform.python_version()
                line = records.encode_records(replace(record, values=kept)).strip()
            lines.append(b"\n" + line)
        store.write(f"{lineage}/{name}", lines)


def test_dataset_resumes_without_repeating_a_call(finished_work):
    forget_installation(DirectoryStore(str(finished_work / "cache/jobrunner/finished")))
    run_script("rm calls; jobrunner run paid.py:dataset --output labels --slots 1 --resume", finished_work)
    assert Path("calls").read_text() == "c\n"
    assert sorted(row["label"] for row in jr.open_output("labels")) == ["A", "C"]


def test_results_of_expensive_function_are_reused(expensive_results):
    forget_installation(DirectoryStore(str(expensive_results / "cache/jobrunner/finished")))
    run_script("python answers.py --resume", expensive_results)
    assert Path("calls").read_text() == "why\nwhen\n"
    assert list(jr.open_output("answers")) == [{"question": word, "key_length": 10} for word in ("why", "when")]


def test_job_resumes_from_its_signed_checkpoint(finished_work):
    settings = ResumeSection(key_file=str(finished_work / "config/jobrunner/checkpoint.key"))
    checkpoint = str(finished_work / "checkpoints")
    key = checkpoint_key(checkpoint, scope_of("ann", str(finished_work / "counts")), settings)
    store = checkpoint_store(checkpoint, key)
    assert isinstance(store, SignedStore)
    forget_installation(store)

    run_script(
        "rm calls; jobrunner run paid.py:job copied --output counts --checkpoint checkpoints --resume", finished_work
    )
    assert Path("calls").read_text() == "c\n"
    assert dict(jr.open_output("counts")) == {"A": 1, "B": 1, "C": 1}


@pytest.mark.parametrize(
    "job", ["paid.py:dataset --output labels", "paid.py:job copied --output counts --checkpoint checkpoints"]
)
def test_work_of_another_python_or_format_stops_the_run_and_is_kept(unusable_work, job, request):
    def stored_files():
        paths = [*Path("cache/jobrunner/finished").rglob("*"), *Path("checkpoints").rglob("*")]
        return {path: path.read_bytes() for path in paths if path.is_file()}

    before = stored_files()
    done = run_script(f"rm calls; jobrunner run {job} --resume", unusable_work, check=False)

    cause = "the format of fingerprints changed" if THIS_PYTHON in request.node.callspec.id else "they ran on Python 3."
    assert done.returncode == 2 and cause in done.stderr
    assert not Path("calls").exists()
    assert before and before.items() <= stored_files().items()


def check_state(client, writer):
    """Compare the state that both the cluster's directory and its backup hold, and finish the queued jobs."""
    assert [client.kv.get(f"keys/{number}").value for number in range(25)] == [b"value %d" % n for n in range(25)]
    with client.lock("other") as lock:
        assert lock.token > int(Path("lock.token").read_text())

    monday = json.loads(Path("finished/_SUCCESS").read_text())["job"]
    status = client.job(monday).status()
    assert (status.state, status.job_id) == ("committed", "monday")

    job = client.job(Path("queued-job.id").read_text().strip())
    dataset = client.job(Path("queued-dataset.id").read_text().strip())
    if not has_this_python(writer):
        for queued in (job, dataset):
            with pytest.raises(jr.TaskError, match="submitted with Python"):
                queued.wait()
        return

    job.wait()
    assert dict(jr.open_output("queued-job")) == WORDS
    with suppress(jr.TaskError):
        dataset.wait()
    if error := dataset.status().error:
        # Pickles are never migrated.
        assert "submitted with jobrunner" in error.message
    else:
        assert [row["square"] for row in jr.open_output("queued-dataset")] == [0, 1, 4]


def test_backup_is_restored(cluster, request):
    run_script("jobrunner masters restore state.backup --dir restored", cluster)
    with LocalCluster(masters=1, workers=1, slots=1, directory="restored") as restored:
        check_state(restored.client, request.node.callspec.id)


def test_cluster_starts_from_its_directory(cluster, request):
    writer = request.node.callspec.id
    with LocalCluster(masters=1, workers=1, slots=1, directory="cluster") as started:
        client = started.client
        assert [lock.name for lock in client.locks("report").locks] == ["report"]
        client.drain_worker(0, on=False)
        check_state(client, writer)
        if Path("queued-env.id").exists() and has_this_python(writer):
            client.job(Path("queued-env.id").read_text().strip()).wait()
            assert dict(jr.open_output("queued-env")) == {"a b": "yours-truly", "b c": "yours-truly"}

        def jobs_for(user):
            addresses = [master.address for master in client.masters()]
            with jr.Client(addresses, token=Path(f"{user}.token").read_text().strip()) as personal:
                return personal.jobs()

        if writer.startswith("before-0.1.0"):
            with pytest.raises(Denied, match="older than jobrunner"):
                jobs_for("bob")
            return
        assert len(jobs_for("bob")) == 1 + len(list(Path().glob("queued-*.id")))
        with pytest.raises(Denied, match="revoked"):
            jobs_for("eve")
