"""Lazy loading and configuration of storage libraries."""

import subprocess
import sys
from pathlib import Path

import pytest

from jobrunner.data.storage.filesystem import use_config_dir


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


def test_store_options_come_from_latest_config_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One agent or client may handle successive jobs with different configuration directories."""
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
    use_config_dir(str(tmp_path))
    assert "s3" not in fsspec.config.conf


def test_store_options_stay_in_effect_during_a_reload(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Planning reloads them while other threads open stores, which would use another server or account."""
    import fsspec.config

    monkeypatch.setenv("FSSPEC_CONFIG_DIR", "")
    monkeypatch.setattr(fsspec.config, "conf", {})
    (tmp_path / "s3.json").write_text('{"s3": {"key": "one"}}')
    use_config_dir(str(tmp_path))
    read_files = fsspec.config.set_conf_files
    seen = []

    def observe_and_read(*arguments: object) -> None:
        seen.append(fsspec.config.conf.get("s3"))
        read_files(*arguments)

    monkeypatch.setattr(fsspec.config, "set_conf_files", observe_and_read)
    use_config_dir(str(tmp_path))
    assert seen == [{"key": "one"}]
