"""The parts of stored formats that the samples in tests/stored/ do not reach."""

import ast
import random
import tomllib
from collections import Counter
from types import SimpleNamespace

import msgspec
import pytest

from jobrunner.client.submission.job_keys import _digest, has_params_of
from jobrunner.protocol.rpc.tokens import refuse_other_format
from jobrunner.support.errors import Denied
from jobrunner.support.settings.cluster_file import dump_toml
from jobrunner.support.settings.loader import load_settings, named_settings, parse_settings
from jobrunner.support.settings.structs import Settings
from jobrunner.support.spec.job_key import JobKey
from jobrunner.support.spec.params import TaskParams, encode_param
from tests.support.stored.releases import ROOT


def shuffled_set(items, rng):
    return set(rng.sample(items, len(items)))


def test_sets_have_one_form_at_any_depth():
    # These numbers collide in a small table, so the order of a set depends on how it was built.
    first, second = ({"ids": [set(order)], "none": set()} for order in ([0, 8, 16], [16, 8, 0]))
    assert repr(first) != repr(second)
    text = encode_param("filter", first)
    assert text == encode_param("filter", second) == "{'ids': [{0, 16, 8}], 'none': set()}"
    assert TaskParams({"filter": text}).read("filter", {}) == first


def key_of_first_release(**params):
    texts = sorted((name, str(value)) for name, value in params.items())
    return JobKey("monday", inputs="", params=_digest([texts, 0]), code="")


def request_with(**params):
    return SimpleNamespace(params={name: encode_param(name, value) for name, value in params.items()}, limit=0)


@pytest.mark.parametrize("seed", range(5))
def test_key_of_first_release_matches_its_sets_in_any_order(seed):
    rng = random.Random(seed)
    ids = [0, 8, 16, 24]
    stored = key_of_first_release(
        ids=shuffled_set(ids, rng), nested={"a": shuffled_set([(1, "x"), "it's"], rng)}, on=True
    )
    nested = {"a": {(1, "x"), "it's"}}
    assert has_params_of(request_with(ids=set(ids), nested=nested, on=True), stored)
    assert not has_params_of(request_with(ids=set(ids[1:]), nested=nested, on=True), stored)
    assert not has_params_of(request_with(ids=set(ids), nested=nested, on=False), stored)


def test_key_of_first_release_matches_a_large_set_of_numbers():
    assert has_params_of(request_with(ids=set(range(500))), key_of_first_release(ids=set(range(500))))


def test_token_of_a_newer_format_is_refused_with_both_numbers():
    with pytest.raises(Denied, match=r"format 2, .* format 1"):
        refuse_other_format("jr2_view_ann_something_new")
    assert refuse_other_format("0123abcd") is None


def test_cluster_file_has_only_the_chosen_settings():
    sets = [f"cluster.masters={Settings().cluster.masters}", "raft.election_ms=777", "queues.etl.share=0.25"]
    settings = load_settings(None, sets)
    text = dump_toml(settings, named_settings(None, sets))
    assert tomllib.loads(text) == {
        "cluster": {"masters": 3},
        "raft": {"election_ms": 777},
        "queues": {"etl": {"share": 0.25}},
    }
    assert parse_settings(text, "cluster.toml") == settings
    assert tomllib.loads(dump_toml(Settings())) == {}
    assert msgspec.convert(tomllib.loads(dump_toml(settings)), Settings) == settings


def test_classes_of_datasets_have_distinct_names():
    """A fingerprint omits their modules, so `resume` would take one class for another of the same name."""
    trees = (ast.parse(path.read_text()) for path in (ROOT / "jobrunner/dataset").rglob("*.py"))
    names = Counter(node.name for tree in trees for node in tree.body if isinstance(node, ast.ClassDef))
    assert [name for name, count in names.items() if count > 1] == []
