"""Lazy loading and configuration of storage libraries."""

import subprocess
import sys


def test_store_libraries_are_imported_only_when_needed() -> None:
    """Each library costs time and memory in every agent and slot process."""
    code = (
        "import sys\n"
        "import jobrunner.worker.daemon.agent\n"
        "assert 'fsspec' not in sys.modules\n"
        "import jobrunner.worker.process.slot, jobrunner.commit.registry, jobrunner.client.submission.preparation\n"
        "assert 'jobrunner.commit.object_store.publish' not in sys.modules\n"
        "import jobrunner.commit.directory.hdfs_committer\n"
        "from jobrunner.data.storage.filesystem import preload\n"
        "preload(['/local/file', 'file:///another'])\n"
        "assert not [name for name in ('s3fs', 'gcsfs', 'botocore', 'aiobotocore') if name in sys.modules]\n"
        "preload(['s3://bucket/x'])\n"
        "assert 'botocore' in sys.modules and 'gcsfs' not in sys.modules\n"
        "import threading\n"
        "assert threading.active_count() == 1\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=150)


def test_missing_library_error_names_install_command() -> None:
    """A bare ImportError does not mention the package extra."""
    code = (
        "import sys\n"
        "sys.modules['gcsfs'] = None\n"
        "from jobrunner.data.storage.filesystem import open_filesystem\n"
        "from jobrunner.support.errors import SpecError\n"
        "try:\n"
        "    open_filesystem('gs://bucket/x')\n"
        "except SpecError as error:\n"
        '    assert "pip install \'gcsfs>=" in str(error), error\n'
        "else:\n"
        "    raise AssertionError\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=150)
