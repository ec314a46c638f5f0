"""Writes samples of every stored format with a given release, and unpacks them for the tests.

    python -m tests.support.stored.samples RELEASE [SAMPLE...]

Each sample is a small archive with the programs that made it, and is never rewritten. Its directory in tests/stored/
names its *writer*: the release and the version of Python, whose bytecode is in fingerprints and pickles. Stored data
names absolute paths, so a sample is written and opened at one fixed place.
"""

import fcntl
import os
import shutil
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

from tests.support.stored.releases import ROOT, export, run_script

STORED = ROOT / "tests/stored"
PROGRAMS = Path(__file__).with_name("programs")
THIS_PYTHON = f"python{sys.version_info.major}.{sys.version_info.minor}"

# No other test binds this address, so the ports in a sample are free.
_CLUSTER = """
printf 'a b\\nb c\\n' > words.txt
jobrunner cluster up --dir cluster --masters 1 --workers 1 --slots 1 --set cluster.host=127.0.0.131 \\
    --set raft.snapshot_entries=20 --set raft.trailing_entries=5
trap 'jobrunner cluster down --dir cluster' EXIT
jobrunner run words.py words.txt --output finished --job-id monday --dir cluster
jobrunner token create bob --role submit --days 3650 --dir cluster > bob.token
jobrunner token create eve --role submit --days 3650 --dir cluster > eve.token
jobrunner token revoke eve --dir cluster
jobrunner workers drain 0 --dir cluster
jobrunner submit words.py words.txt --output queued-job --dir cluster > queued-job.id
jobrunner submit squares.py --output queued-dataset --dir cluster > queued-dataset.id
if [ "$(jobrunner --version)" != "jobrunner 0.1.0" ]; then  # It has no --env.
    export SIGNATURE=yours-truly
    jobrunner submit sign.py words.txt --env SIGNATURE --output queued-env --dir cluster > queued-env.id
fi
python coordinate.py
jobrunner masters backup state.backup --dir cluster
"""

# The shell script that writes each sample.
SCRIPTS = {
    "output": """
        printf '2\\n0\\n3\\n' > numbers.txt
        PYTHONHASHSEED=1 python ratios.py
    """,
    "interrupted-commits": """
        printf 'a b\\nb c\\n' > words.txt
        jobrunner run squares.py --output counts --inline
        JOBRUNNER_FAILPOINTS=commit.move.all=kill \\
            jobrunner run words.py words.txt --output counts --mode overwrite --job-id monday --inline || [ $? = 137 ]
        mkdir landing && printf 'id,cents\\n1,250\\n' > landing/monday.csv
        JOBRUNNER_FAILPOINTS=table.publish.before=kill python load.py delta monday || [ $? = 137 ]
    """,
    "loads": """
        mkdir landing && printf 'id,cents\\n1,250\\n' > landing/monday.csv
        for table in delta iceberg sqlite; do python load.py $table monday; done
    """,
    "finished-work": """
        mkdir lines && for line in a b c; do echo $line > lines/$line; done
        jobrunner run same.py lines --output copied --mappers 3 --inline
        touch outage
        jobrunner run paid.py:dataset --output labels --slots 1 --set input.split_files_max=1 || [ $? = 1 ]
        mkdir -m 777 checkpoints
        jobrunner run paid.py:job copied --output counts --slots 1 --set input.split_files_max=1 \\
            --checkpoint checkpoints --set resume.bytes_max=0 || [ $? = 1 ]
        rm outage
    """,
    "cluster": _CLUSTER,
    "expensive-results": """
        touch outage
        python answers.py || [ $? = 1 ]
        rm outage
    """,
    "notations": """
        mkdir landing && printf 'day;price\\n13/04/2027;12,5\\n' > landing/monday.csv
        python sales.py
    """,
    "materialized": "python lengths.py",
    "cache": "python echoes.py",
}


@contextmanager
def _place_of(sample):
    """Yield the sample's empty directory, once no other test uses it."""
    place = Path(f"/tmp/jobrunner-sample-{sample}")
    lock = os.open(f"{place}.lock", os.O_RDONLY | os.O_CREAT, 0o644)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        shutil.rmtree(place, ignore_errors=True)
        place.mkdir(mode=0o700)
        yield place
    finally:
        shutil.rmtree(place, ignore_errors=True)
        os.close(lock)


def writer_of(release):
    """Return the name of the samples that a release has written on this version of Python."""
    return f"{release}-{THIS_PYTHON}"


def writers_of(sample):
    """Return all writers of a sample, from the newest."""
    writers = [archive.parent.name for archive in STORED.glob(f"*/{sample}.tar.xz")]
    return sorted(writers, key=lambda writer: (writer[0].isdigit(), writer), reverse=True)


@contextmanager
def unpacked(writer, sample):
    """Yield the directory of a fresh copy of a sample."""
    with _place_of(sample) as place:
        # Unlike tarfile, tar restores times to the nanosecond, which loads and `resume` compare.
        run_script(f"tar -xpf {STORED / writer / sample}.tar.xz --no-same-owner", place)
        for path in place.rglob("*"):
            # Finished work expires by the time of its directory.
            if path.is_dir():
                os.utime(path)
        yield place


def write_sample(sample, package, archive):
    with _place_of(sample) as place:
        shutil.copytree(PROGRAMS, place, dirs_exist_ok=True, ignore=shutil.ignore_patterns("__*"))
        run_script(SCRIPTS[sample], place, package=package, PYTHONDONTWRITEBYTECODE="1")
        messages = "--exclude=master.log --exclude=worker.log"
        run_script(f"tar -cJf {archive} --format=posix --numeric-owner {messages} .", place)


def main(release, *samples):
    directory = STORED / writer_of(release)
    directory.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as temporary:
        package = export(release, Path(temporary, "release"))
        for sample in samples or SCRIPTS:
            archive = directory / f"{sample}.tar.xz"
            if archive.exists():
                print(f"{archive} exists, and is never rewritten")
            else:
                write_sample(sample, package, archive)


if __name__ == "__main__":
    main(*sys.argv[1:])
