"""A directory of answers: what lookups find and read, what a kill loses, and what damage or a refusal says."""

import errno
import os
import random
import re
import tempfile
import threading
from contextlib import closing, contextmanager, suppress
from itertools import count, pairwise
from pathlib import Path

import pytest

from jobrunner.data.storage.traffic import traffic
from jobrunner.dataset.cache import store as store_module
from jobrunner.dataset.cache.directory import Directory
from jobrunner.dataset.cache.encoding import key_of
from jobrunner.dataset.cache.files import ALL_PREFIXES, prefix_of
from jobrunner.dataset.cache.store import Store, has_answers
from jobrunner.support.errors import LogTooNew, NonRetryableError, SpecError, StorageFailed
from jobrunner.testing.local import wait_until


@pytest.fixture
def url(tmp_path):
    return str(tmp_path / "answers")


@pytest.fixture
def memory_url(request):
    import fsspec

    yield f"memory://{request.node.originalname}"
    fsspec.filesystem("memory").rm(request.node.originalname, recursive=True)


@pytest.fixture
def ticking_clock(monkeypatch):
    """Give each file its own millisecond."""

    class Clock:
        time_ns = count(0, 10**6).__next__

    monkeypatch.setattr(store_module, "time", Clock)


def answers_for(numbers):
    return {key_of((number,)): b"%d" % number for number in numbers}


def write(store, answers):
    for key, answer in answers.items():
        store.add(key, answer)
    store.flush()


def found(url, keys):
    return Store(url).look_up(sorted(keys))


def ranges_of(tasks):
    return [range(*bounds) for bounds in pairwise(len(ALL_PREFIXES) * task // tasks for task in range(tasks + 1))]


def test_lookup_finds_exactly_the_stored_keys(url):
    assert not has_answers(url) and found(url, answers_for([1])) == {}
    stored = answers_for(range(5_000)) | {bytes(16): b"", b"\xff" * 16: bytes(2 << 20)}
    write(Store(url), stored)

    same_prefix = bytes(15) + b"\1"
    assert has_answers(url)
    assert found(url, [*stored, *answers_for(range(5_000, 6_000)), same_prefix]) == stored
    assert found(url, [same_prefix]) == found(url, []) == {}


@pytest.mark.usefixtures("ticking_clock")
def test_first_answer_wins_before_and_after_a_merge(url):
    key = key_of((1,))
    with closing(Store(url)) as store:
        for answer in (b"c", b"d", b"a", b"b"):
            write(store, {key: answer})
        assert found(url, [key]) == {key: b"c"}
    assert len(store.files()) == 1 and found(url, [key]) == {key: b"c"}


def test_answers_of_all_threads_become_durable_without_a_flush(url, monkeypatch):
    monkeypatch.setattr(store_module, "FLUSH_S", 0.001)
    monkeypatch.setattr(store_module, "MERGE_S", 0.005)
    answers = answers_for(range(2_000))
    with closing(Store(url)) as store:
        store.start_writing()

        def add(start):
            for key, answer in list(answers.items())[start::4]:
                store.add(key, answer)

        for start in range(4):
            threading.Thread(target=add, args=[start]).start()
        wait_until(lambda: found(url, answers) == answers, what="the answers")
    assert len(Directory(url).sizes()) < 4


def test_full_buffer_is_written_at_once(url):
    store = Store(url)
    answers = {key: bytes(1 << 20) for key in answers_for(range(4))}
    for key, answer in answers.items():
        store.add(key, answer)
    assert found(url, answers) == answers


def test_lookup_survives_listings_beside_a_merge(url, monkeypatch):
    answers = answers_for(range(4))
    merger = Store(url)
    for key, answer in answers.items():
        write(merger, {key: answer})
    before_merge = Directory(url).sizes()
    merger.close()

    after_merge = Directory(url).sizes()
    for listings in ([{}], [before_merge], [{}, before_merge]):
        remaining = iter(listings)
        monkeypatch.setattr(Directory, "sizes", lambda _, remaining=remaining: next(remaining, after_merge))
        assert found(url, answers) == answers

    monkeypatch.setattr(Directory, "sizes", lambda _: before_merge)
    with pytest.raises(StorageFailed, match="keep vanishing"):
        found(url, answers)


@pytest.mark.parametrize("damage", ["answer", "truncated", "empty", "foreign"])
def test_damaged_file_is_named_and_costs_only_its_answers(url, damage):
    import pyarrow as pa
    import pyarrow.parquet as pq

    write(Store(url), {key_of((0,)): b"valuable"})
    (path,) = Path(url).iterdir()
    others = answers_for([1, 2])
    write(Store(url), others)

    data = path.read_bytes()
    if damage == "foreign":
        pq.write_table(pa.table({"n": [1]}), path)
    else:
        path.write_bytes(
            {"answer": data.replace(b"valuable", b"worthles"), "truncated": data[:-9], "empty": b""}[damage]
        )
    with pytest.raises(NonRetryableError, match=f"(?s){re.escape(str(path))} is damaged .* costs only the answers"):
        found(url, answers_for(range(3)))

    path.unlink()
    assert found(url, answers_for(range(3))) == others


def test_unusable_places_are_refused(url):
    with pytest.raises(SpecError, match="must be a directory"):
        Store("sftp://127.0.0.1/answers")

    Directory(url).write("00000000-00000001-ab.v2.parquet", b"")
    with pytest.raises(LogTooNew, match="format 2"):
        has_answers(url)
    with pytest.raises(StorageFailed, match="cannot write to"):
        Store(f"{url}/00000000-00000001-ab.v2.parquet/below").start_writing()


def refuse(*arguments):
    raise OSError(errno.EACCES, "Permission denied")


def test_failed_write_stops_the_calls_and_is_tried_again_at_the_end(url, monkeypatch):
    monkeypatch.setattr(store_module, "FLUSH_S", 0.001)
    store = Store(url)
    store.start_writing()
    paid = {}

    def is_stopped():
        (entry,) = answers_for([len(paid)]).items()
        paid.update([entry])
        with suppress(StorageFailed):
            store.add(*entry)
            return False
        return True

    with monkeypatch.context() as patch:
        patch.setattr(Directory, "write", refuse)
        wait_until(is_stopped, what="the error")
    store.close()
    assert found(url, paid) == paid


def test_nothing_is_merged_without_the_right_to_delete(url, monkeypatch):
    monkeypatch.setattr(Directory, "delete", refuse)
    with closing(Store(url)) as store:
        store.start_writing()
        for number in range(5):
            write(store, answers_for([number]))
    assert len(store.files()) == 5


def read_bytes(action):
    before = traffic.counts()
    action()
    return traffic.since(before).read_bytes


@pytest.mark.long
@pytest.mark.parametrize("size", [400_000, pytest.param(10_000_000, marks=pytest.mark.extended)])
def test_few_new_keys_read_little_and_batches_read_once(memory_url, size):
    """The answers have one byte, which is the hardest case."""
    choices = random.Random(0)
    ranges = ranges_of(size // 400_000)
    for owned in ranges:
        keys = [choices.choice(owned).to_bytes(4) + choices.randbytes(12) for _ in range(400_000)]
        with closing(Store(memory_url, owned)) as store:
            write(store, dict.fromkeys(keys, b"1"))
    stored_bytes = sum(Directory(memory_url).sizes().values())

    new_keys = answers_for(range(size // 10_000))
    assert 0 < read_bytes(lambda: found(memory_url, new_keys)) < stored_bytes / 10

    def look_up_in_batches():
        reader = Store(memory_url)
        for start in range(0, len(keys), 50_000):
            assert len(reader.look_up(keys[start : start + 50_000])) == 50_000

    keys.sort()
    assert read_bytes(look_up_in_batches) < 1.5 * stored_bytes / len(ranges)


@pytest.mark.long
@pytest.mark.parametrize("nights", [60, pytest.param(365, marks=pytest.mark.extended)])
def test_nights_leave_few_files_whatever_the_tasks(memory_url, nights):
    choices = random.Random(0)
    stored = {}
    for night in range(nights):
        # A first look owns all prefixes. A job has between 2 and 12 tasks.
        for ranges in ([ALL_PREFIXES] * (night % 3 == 0), ranges_of(choices.randint(2, 12))):
            for owned in ranges:
                keys = [choices.choice(owned).to_bytes(4) + choices.randbytes(12) for _ in range(5)]
                answers = dict.fromkeys(keys, bytes(2_000))
                with closing(Store(memory_url, owned)) as store:
                    write(store, answers)
                stored |= answers
        assert len(store.files()) <= 5 * 12
    assert found(memory_url, stored) == stored


class Killed(BaseException):
    pass


@pytest.mark.usefixtures("ticking_clock")
@pytest.mark.parametrize("seed", range(30))
@pytest.mark.ci_cases("[0-2]")
def test_random_attempts_agree_with_a_dictionary(memory_url, seed, monkeypatch):
    """Before any request of an attempt, it may be killed, or an attempt of another job may run."""
    choices = random.Random(seed)
    universe = sorted(answers_for(range(120)))
    model = {}  # The first durable answer for each key.
    answer_numbers = count()
    depth = 0

    def attempt():
        owned = choices.choice(ranges_of(choices.randint(1, 3)))
        store = Store(memory_url, owned)
        keys = [key for key in universe if prefix_of(key) in owned and choices.random() < 0.1]
        certain = {key: model[key] for key in keys if key in model}
        hits = store.look_up(keys)
        assert certain.items() <= hits.items() <= model.items()

        for key in keys:
            if key not in hits:
                answer = b"%d" % next(answer_numbers)
                store.add(key, answer)
                with monkeypatch.context() as patch:
                    # The time of writing decides, so nothing may come between it and the write.
                    patch.setattr(Directory, "write", plain_write)
                    store.flush()
                model.setdefault(key, answer)
        store.close()

    def interrupted(request):
        def call(*arguments):
            nonlocal depth
            # A merge sends requests from several threads. Each either happens or does not.
            if threading.current_thread() is not threading.main_thread():
                if is_killing_threads:
                    raise Killed
            elif choices.random() < 0.05:
                raise Killed
            elif depth < 2 and choices.random() < 0.15:
                depth += 1
                with suppress(Killed):
                    attempt()
                depth -= 1
            return request(*arguments)

        return call

    plain_write = Directory.write
    with monkeypatch.context() as faults:
        for name in ("sizes", "write", "delete"):
            faults.setattr(Directory, name, interrupted(getattr(Directory, name)))
        faults.setattr(store_module, "open_input", interrupted(store_module.open_input))
        for _ in range(15):
            is_killing_threads = choices.random() < 0.2
            with suppress(Killed):
                attempt()
    assert found(memory_url, universe) == model


@contextmanager
def acting_as(uid, gid):
    os.setegid(gid)
    os.seteuid(uid)
    umask = os.umask(0o022)
    try:
        yield
    finally:
        os.umask(umask)
        os.seteuid(0)
        os.setegid(0)


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to act as two users")
def test_two_users_of_a_group_add_to_and_merge_one_directory(url):
    # The other users may be unable to import modules.
    with closing(Store(url)) as store:
        for number in range(4):
            write(store, answers_for([number]))
    assert found(url, answers_for(range(4)))

    group = 54320
    with tempfile.TemporaryDirectory(dir="/tmp") as shared:
        os.chown(shared, 0, group)
        os.chmod(shared, 0o2775)
        for uid in (54321, 54322):
            with acting_as(uid, group), closing(Store(f"{shared}/answers/code")) as store:
                store.start_writing()
                for number in range(2):
                    write(store, answers_for([uid * 2 + number]))
        (file,) = store.files()
        assert len(store.read(file)) == 4
