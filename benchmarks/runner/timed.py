"""The timed process. It calls the function of one side, and saves the figures that the function returns, if any."""

import os
import sys
from importlib import import_module
from pathlib import Path

from benchmarks.runner.definition import Trial

FIGURES_FILE = "figures.json"


def main() -> None:
    module, function, workload, size, data, output = sys.argv[1:]
    run = getattr(import_module(module), function)
    figures = run(Trial(workload=workload, size=int(size), data=Path(data), output=Path(output)))
    if figures is not None:
        import json

        Path(FIGURES_FILE).write_text(json.dumps(figures))

    # Its threads can crash Python's shutdown, so it skips that, which also saves it time.
    if "daft" in sys.modules:
        os._exit(0)


if __name__ == "__main__":
    main()
