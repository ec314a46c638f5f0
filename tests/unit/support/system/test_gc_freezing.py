"""Full garbage collections of a large master skip the objects that have survived one."""

import subprocess
import sys

PROGRAM = """
import gc, weakref
from jobrunner.support.system.gc_freezing import SurvivorFreezer

class Cycle:
    def __init__(self):
        self.itself = self

gc.callbacks.append(SurvivorFreezer(slow_s=0.0, growth_max=50_000))
cycle = Cycle()
watch = weakref.ref(cycle)
gc.collect()
assert len(gc.get_objects()) < 100, "later collections would visit the survivors again"
del cycle
gc.collect()
assert watch() is not None
growth = [[] for _ in range(60_000)]
gc.collect()
assert watch() is None, "frozen cycles would never be freed"
"""


def test_survivors_are_frozen_until_the_process_has_grown() -> None:
    """Regression test: with 2,000 workers, each full collection stalled the leader for 300 ms."""
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)


REPLACING = """
import gc
from jobrunner.support.system.gc_freezing import SurvivorFreezer

freezer = SurvivorFreezer(slow_s=0.0, interval_s=0.0)
gc.callbacks.append(freezer)
attempts = [[] for _ in range(50_000)]
gc.collect()
for number in range(len(attempts)):
    attempts[number] = []
assert len(gc.get_objects()) > 40_000, "Python has collected without being asked"
freezer.collect_if_due()
assert len(gc.get_objects()) < 100
"""


def test_objects_that_replace_others_are_collected_regularly() -> None:
    """Regression test: with 32,000 running attempts, rare collections of young objects took 100 ms each."""
    subprocess.run([sys.executable, "-c", REPLACING], check=True)
