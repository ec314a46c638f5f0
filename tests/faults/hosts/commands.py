"""Runs `jobrunner` commands on the client host in one process, since starting a command costs far more than a query.

Each line of stdin is a JSON list of arguments. The response is one line of JSON: the exit status, stdout and stderr.
"""

import json
import sys

from typer.testing import CliRunner

from jobrunner.cli.app import make_app

if __name__ == "__main__":
    app = make_app()
    for line in sys.stdin:
        result = CliRunner().invoke(app, json.loads(line), catch_exceptions=False)
        print(json.dumps([result.exit_code, result.stdout, result.stderr]), flush=True)
