"""Optional dependencies, and the error that says how to install a missing one."""

import sys
from importlib.util import find_spec
from typing import NamedTuple

from jobrunner.errors import SpecError


class Extra(NamedTuple):
    """An extra in pyproject.toml, and the modules that it installs."""

    name: str
    modules: tuple[str, ...]

    def require(self, feature: str, *, where: str = "") -> None:
        """Raise SpecError unless all modules are installed. They are not imported.

        `feature` is the subject of the message. `where` names a host other than the user's, as in "on this worker".
        """
        if missing := [module for module in self.modules if not _is_installed(module)]:
            state = f"which {'is' if len(missing) == 1 else 'are'} not installed {where}".rstrip()
            raise SpecError(f"{feature} needs {' and '.join(missing)}, {state}: pip install 'jobrunner[{self.name}]'")


def _is_installed(module: str) -> bool:
    try:
        return sys.modules.get(module) is not None or find_spec(module) is not None
    except ModuleNotFoundError:  # The parent package is missing.
        return False
