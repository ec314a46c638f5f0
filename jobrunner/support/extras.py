"""Optional dependencies, and the error that explains how to install them.

The name jobrunner on PyPI belongs to an unrelated project. The suggested pip commands therefore list an extra's
libraries instead of the extra itself.
"""

import re
import shlex
import sys
from importlib.util import find_spec
from typing import NamedTuple

from jobrunner.support.errors import SpecError

NOT_ON_PYPI = "the name jobrunner on PyPI belongs to an unrelated project"

_ARROW_27 = "pyarrow>=27"
# A test compares these tables with pyproject.toml.
DEPENDENCIES = (
    "pyarrow>=22", "numpy>=2.3.2", "fsspec>=2024.12", "pydantic>=2.13", "msgspec>=0.23", "aiohttp>=3.14.1",
    "yarl>=1.17", "prometheus-client>=0.22", "aiohttp-sse>=3.0", "uvloop>=0.22.1", "isal>=1.8", "cramjam>=2.16",
    "cloudpickle>=3.1.2", "typer>=0.19,<0.29", "psutil>=5.9.4", "rich>=13.7", "uv>=0.13", "packaging>=23", "tomli-w>=1",
    "threadpoolctl>=3.5",
)  # fmt: skip
REQUIREMENTS = {
    "tls": ("cryptography>=42",),
    "ray": ("ray>=2.61,<2.62",),
    "s3": ("botocore>=1.36", "urllib3>=2.2.1"),
    "gcs": ("gcsfs>=2024.12",),
    "azure": ("adlfs>=2026.8",),
    "hdfs": ("hdfs-native>=0.14.7", "requests>=2.31"),
    "sftp": ("paramiko>=5.1",),
    "avro": ("fastavro>=1.14",),
    "orc": ("pyorc>=0.12", _ARROW_27),
    "warc": ("warcio>=1.8.2",),
    "polars": ("polars>=2.2,<2.3",),
    "delta": ("deltalake>=1.7", _ARROW_27),
    "iceberg": ("pyiceberg[snappy,sql-sqlite]>=0.12,<0.13", _ARROW_27),
    "postgresql": ("psycopg[binary]>=3.3.11", _ARROW_27),
    "sqlite": (_ARROW_27,),
    "zookeeper": ("kazoo>=2.11",),
    "etcd": ("etcd3gw>=2.8",),
    "consul": ("py-consul>=1.8",),
    "mrjob": ("mrjob==0.7.4", "standard-distutils>=3.11.9", "standard-pipes>=3.13"),
}


def install_command(extra: str) -> str:
    """Return the shell command that installs the libraries of an extra."""
    return shlex.join(["pip", "install", *REQUIREMENTS[extra]])


def is_jobrunner(requirement: str) -> bool:
    """Return whether pip would look for a requirement under the name jobrunner, rather than at a URL."""
    return bool(re.fullmatch(r"\s*jobrunner(?![\w.-])[^@]*", requirement, re.IGNORECASE))


class Extra(NamedTuple):
    """An extra in pyproject.toml, and the modules that it installs."""

    name: str
    modules: tuple[str, ...]

    def require(self, feature: str, *, where: str = "") -> None:
        """Raise SpecError unless all modules are installed. They are not imported.

        `feature` is the subject of the message. `where` names a host other than the user's, as in "on this worker".
        """
        if missing := [module for module in self.modules if not _is_installed(module)]:
            verb = "is" if len(missing) == 1 else "are"
            state = f"which {verb} not installed {where}".rstrip()
            raise SpecError(f"{feature} needs {' and '.join(missing)}, {state}: {install_command(self.name)}")


def _is_installed(module: str) -> bool:
    try:
        return sys.modules.get(module) is not None or find_spec(module) is not None
    except ModuleNotFoundError:
        # The parent package is missing.
        return False


class NeedsExtra:
    """A built-in source or sink whose libraries are optional."""

    required_extra: Extra | None
