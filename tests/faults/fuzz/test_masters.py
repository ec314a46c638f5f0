"""More seeds of the fuzzer than the quick tests have. See campaign.py."""

import os

import pytest

from tests.faults.fuzz.campaign import Campaign

FIRST = int(os.environ.get("JOBRUNNER_SEED", "3"))
SEEDS = int(os.environ.get("JOBRUNNER_SEEDS", "3"))


@pytest.mark.parametrize("mode", ["requests", "commands"])
@pytest.mark.parametrize("seed", range(FIRST, FIRST + SEEDS))
def test_no_value_makes_a_master_fail(seed: int, mode: str) -> None:
    Campaign(seed, validated=mode == "requests").run()
