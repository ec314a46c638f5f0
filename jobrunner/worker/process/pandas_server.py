"""The fork server that has imported pandas, so that the later jobs on a worker need not.

Arrow imports pandas in calls as common as `to_numpy`, and so in each task of a job that never names it. No other
library is kept, because nobody can tell what its import depends on. For pandas, that is a few environment variables and
the search path. A job that changes either gives up the inherited copy, and the agent starts its processes again.
"""

import os
import signal
import sys
from importlib import import_module
from typing import Any

from jobrunner.engine.shipping.loading import audit
from jobrunner.support.system.gc_pause import gc_paused

# A job's fork server dies of this signal if the job needs its own import of pandas.
OWN_IMPORT_SIGNAL = signal.SIGVTALRM

_VARIABLE_PREFIXES = (b"PANDAS_", b"NUMEXPR_")


class InheritedPandas:
    """Imports pandas, for the job's fork servers that are forked from this process."""

    def __init__(self) -> None:
        earlier_modules = set(sys.modules)
        with gc_paused():
            import_module("pyarrow.pandas_compat")
            import_module("pandas")
        self._origins = {name: _origin_of(name) for name in sys.modules.keys() - earlier_modules if "." not in name}
        self._job_server = 0

    def begin_job(self) -> None:
        """Make this process a job's fork server, and watch the variables in it and in its slots."""
        self._job_server = os.getpid()
        audit.listen(["os.putenv", "os.unsetenv"], self._check_variable)

    def check_modules(self) -> None:
        """Give up if the job has its own version of a module that came with pandas."""
        if any(_origin_of(name) != origin for name, origin in self._origins.items()):
            self._give_up()

    def _check_variable(self, event: str, arguments: tuple[Any, ...]) -> None:
        name = arguments[0]
        value = arguments[1] if event == "os.putenv" else None
        if name.startswith(_VARIABLE_PREFIXES) and value != os.environb.get(name):
            self._give_up()

    def _give_up(self) -> None:
        os.kill(self._job_server, OWN_IMPORT_SIGNAL)
        # A slot dies with its fork server. Until then, it must not go on with the wrong pandas.
        while True:
            signal.pause()


def _origin_of(name: str) -> str | None:
    """Return the file that a first import of a top-level module would load now."""
    specs = (finder.find_spec(name, None) for finder in sys.meta_path)
    return next((spec.origin for spec in specs if spec is not None), None)
