"""Check models, and print their bounds and sizes. The status is 0 only if every model was explored and passed."""

import argparse
import sys
from fnmatch import fnmatch

import pytest

from tests.simulation.exhaustive import mutants
from tests.simulation.exhaustive.models import MODELS, SMALL
from tests.simulation.exhaustive.search import STATES_MAX, TooLarge, check


def report(name: str, states_max: int) -> bool:
    """Check one model and print the result. Return whether it passed."""
    model = MODELS[name]
    print(f"{name}: {model}", flush=True)
    try:
        result = check(model, states_max=states_max)
    except TooLarge as error:
        print(f"  FAILED: {error}", flush=True)
        return False
    passed = result.violation is None and result.commits == model.commits
    print(
        f"  {'passed' if passed else 'FAILED'}: {result.states:,} states, {result.transitions:,} transitions, "
        f"{result.member_states:,} member states, {result.engine_steps:,} engine steps, {result.cpu_seconds:.1f} CPU s",
        flush=True,
    )
    if not passed:
        print(result.violation or f"{'A' if result.commits else 'No'} state has a new commit.", flush=True)
    return passed


def main() -> int:
    unsafe = {mutant.__name__: mutant for mutant in mutants.UNSAFE}
    parser = argparse.ArgumentParser(prog="python -m tests.simulation.exhaustive", description=__doc__)
    parser.add_argument("patterns", nargs="*", metavar="MODEL", help="a name or a glob; by default, the small models")
    parser.add_argument("--mutant", choices=unsafe, help="add this bug; by default, check the models that expose it")
    parser.add_argument("--states-max", type=int, default=STATES_MAX, help="fail if a model has more states")
    options = parser.parse_args()
    for pattern in options.patterns:
        if not any(fnmatch(name, pattern) for name in MODELS):
            parser.error(f"no model matches {pattern!r}; the models are {', '.join(MODELS)}")
    names = [name for name in MODELS if any(fnmatch(name, pattern) for pattern in options.patterns)]
    with pytest.MonkeyPatch.context() as patch:
        if options.mutant:
            unsafe[options.mutant](patch)
            names = names or mutants.UNSAFE[unsafe[options.mutant]]
        passed = [report(name, options.states_max) for name in names or SMALL]
    return 0 if all(passed) else 1


if __name__ == "__main__":
    sys.exit(main())
