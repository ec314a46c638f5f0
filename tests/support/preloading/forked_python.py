"""A command that `client.py` can fork. Tests import it from here, so that their jobs do not ship `server.py`."""

import sys

# Like `python -c`, for code that does not depend on which modules are already imported.
FORKED_PYTHON = [sys.executable, "-c", "import sys; exec(sys.argv.pop(1))"]
