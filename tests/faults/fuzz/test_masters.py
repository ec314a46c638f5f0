"""Fuzzer seeds beyond those of test_validation.py. See campaign.py."""

import os

import pytest

from tests.faults.fuzz.campaign import Campaign

FIRST = int(os.environ.get("JOBRUNNER_SEED", "3"))
SEEDS = int(os.environ.get("JOBRUNNER_SEEDS", "1"))


@pytest.mark.parametrize("mode", ["requests", "commands"])
@pytest.mark.parametrize("seed", range(FIRST, FIRST + SEEDS))
@pytest.mark.extended
def test_extreme_values_do_not_crash_master(seed: int, mode: str) -> None:
    Campaign(seed, validated=mode == "requests").run()
