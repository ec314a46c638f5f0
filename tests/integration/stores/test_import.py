"""What a store costs those who do not use it."""

import subprocess
import sys
from pathlib import Path

import pytest

from jobrunner.storage.filesystem import use_config_dir


def test_no_library_of_a_store_is_imported_before_a_url_needs_it() -> None:
    """s3fs alone is half a second and 40 MB in every agent and slot."""
    code = (
        "import sys\n"
        "import jobrunner.worker.daemon.agent\n"
        "assert 'fsspec' not in sys.modules\n"
        "import jobrunner.worker.process.slot, jobrunner.commit.committer, jobrunner.api.prepare\n"
        "from jobrunner.storage.filesystem import preload\n"
        "preload(['/local/file', 'file:///another'])\n"
        "assert not [name for name in ('s3fs', 'gcsfs', 'botocore', 'aiobotocore') if name in sys.modules]\n"
        "preload(['s3://bucket/x'])\n"
        "assert 's3fs' in sys.modules and 'gcsfs' not in sys.modules\n"
        "import threading\n"
        "assert threading.active_count() == 1\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=150)


def test_a_missing_library_is_one_line_that_names_the_command() -> None:
    """An ImportError says nothing of extras."""
    code = (
        "import sys\n"
        "sys.modules['gcsfs'] = None\n"
        "from jobrunner.storage.filesystem import open_filesystem\n"
        "from jobrunner.errors import SpecError\n"
        "try:\n"
        "    open_filesystem('gs://bucket/x')\n"
        "except SpecError as error:\n"
        "    assert str(error).endswith(\"pip install 'jobrunner[gcs]'\"), error\n"
        "else:\n"
        "    raise AssertionError\n"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=150)


def test_options_of_stores_are_those_of_the_directory_named_last(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An agent cleans up for jobs of several directories; a client submits one after another."""
    import fsspec.config

    monkeypatch.setenv("FSSPEC_CONFIG_DIR", "")
    monkeypatch.setattr(fsspec.config, "conf", dict(fsspec.config.conf))
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "s3.json").write_text(f'{{"s3": {{"key": "{name}"}}}}')
        use_config_dir(str(tmp_path / name))
        assert fsspec.config.conf["s3"]["key"] == name
    use_config_dir("")
    assert fsspec.config.conf["s3"]["key"] == "two"
