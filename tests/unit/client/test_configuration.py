"""`configure`, and the keywords that every source and writer shares."""

import asyncio
import gzip
import traceback
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import jobrunner as jr
from jobrunner.protocol import default_options
from jobrunner.protocol.default_options import configured_options, with_defaults
from jobrunner.protocol.run_options import CollectOptions


@pytest.fixture(autouse=True)
def fresh_program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(default_options, "_program_layers", set())


def test_places_replace_each_other_and_call_wins() -> None:
    jr.configure(ray=True, workers=4, queue="a", settings={"input.split_bytes": 5, "input.bad_records": "skip"})
    with jr.configure(inline=True, settings=None):
        assert configured_options() == {"inline": True, "queue": "a"}
    own = {"cluster": "host:1", "queue": "b", "settings": {"input.split_bytes": 7}}
    merged = {"input.split_bytes": 7, "input.bad_records": "skip"}
    assert with_defaults(CollectOptions, own) == {**own, "settings": merged}
    jr.configure(ray=False, settings=None, queue=None)
    assert configured_options() == {"workers": 4}


def test_block_affects_only_its_thread() -> None:
    jr.configure(queue="program")
    with ThreadPoolExecutor(1) as pool:
        block = jr.configure(queue="block")
        early = pool.submit(configured_options)
        with block:
            assert early.result() == pool.submit(configured_options).result() == {"queue": "program"}


def test_block_affects_only_its_task() -> None:
    async def queue_in_block(name: str) -> str:
        with jr.configure(queue=name):
            await asyncio.sleep(0)
            return configured_options()["queue"]

    async def both() -> list[str]:
        return list(await asyncio.gather(queue_in_block("a"), queue_in_block("b")))

    assert asyncio.run(both()) == ["a", "b"]


@pytest.mark.parametrize(
    "options", [{"job_id": "a"}, {"mode": "overwrite"}, {"min_rows": 1}, {"slots": 0}, {"ray": True, "inline": True}]
)
def test_refused_options_change_nothing(options: dict[str, Any]) -> None:
    with pytest.raises(jr.SpecError, match=f"{next(iter(options))}="):
        jr.configure(**options)
    assert not configured_options()


def test_job_and_dataset_get_default_files_unless_they_have_their_own() -> None:
    def read(_: object) -> list[dict[str, str]]:
        return [{"text": Path("side").read_text()}]

    for name in ("default", "own"):
        Path(name).write_text(name)
    jr.configure(inline=True, files=["default#side"])
    for text, own in (("default", {}), ("own", {"files": ["own#side"]})):
        assert jr.from_items([1]).flat_map(read).collect(**own) == [{"text": text}]
        result = jr.Job(map=read, output_format="jsonl", **own).run(items=[1], output="out", mode="overwrite")
        assert list(jr.open_output(result.output)) == [{"text": text}]


def test_each_source_has_its_own_policy_for_bad_records() -> None:
    for name in "ab":
        Path(name).write_text(f"n,m\n1,2\n{name},has,three\n")
    jr.configure(inline=True, settings={"input.bad_records": "skip"})
    jr.read_csv("a").union(jr.read_csv("b", on_error="keep")).write_csv("out", compression="gzip", header=False)
    assert b"".join(gzip.decompress(part.read_bytes()) for part in Path("out").glob("*.csv.gz")) == b"1,2\n1,2\n"
    assert [kept["record"] for kept in jr.open_output("out", name="bad_records")] == ["b,has,three"]
    with pytest.raises(jr.JobrunnerError, match="has,three"):
        jr.read_csv("a").union(jr.read_csv("a", on_error="fail")).collect()


def test_mode_applies_to_every_output() -> None:
    jr.configure(inline=True)
    rows = jr.from_items([{"n": 1}])
    with pytest.raises(jr.SpecError, match='mode="append" needs a Delta'):
        rows.write_json("files", mode="append")
    with pytest.raises(TypeError, match="'mode'; it does not apply"):
        rows.count(mode="overwrite")
    pytest.importorskip("deltalake")
    for mode, count in (("append", 1), ("append", 2), ("overwrite", 1)):
        rows.to_job("delta", checks={"negative": rows.filter(jr.col("n") < 0)}).run(output="table", mode=mode)
        assert jr.read_delta("table").count() == count


@pytest.mark.parametrize(("url", "column"), [("missing.csv", "n"), ("in.csv", "typo")])
def test_traceback_of_mistake_is_short_and_names_public_error(url: str, column: str) -> None:
    Path("in.csv").write_text("n\n1\n")
    with pytest.raises(jr.SpecError) as caught:
        jr.read_csv(url).filter(jr.col(column) > 1).write_parquet("out", inline=True)
    text = "".join(traceback.format_exception(caught.value))
    assert text.count('  File "') <= 2, text
    assert "\njobrunner.SpecError: " in text


def test_defaults_do_not_stop_calls_that_cannot_use_them() -> None:
    jr.configure(checkpoint="kept", settings={"output.compression": "gzip"})
    jr.from_items([{"n": 1}]).write_parquet("out", inline=True)
    assert [part.suffix for part in Path("out").glob("part-*")] == [".parquet"]
    assert jr.read_parquet("out").collect(inline=True) == [{"n": 1}]
    assert jr.read_parquet("out").count(inline=True) == 1


@pytest.mark.parametrize(
    ("keyword", "advice"), [("if_exists", "use mode="), ("inlin", "inline"), ("compresion", "mean compression")]
)
def test_unknown_option_gets_advice_and_short_traceback(keyword: str, advice: str) -> None:
    with pytest.raises(TypeError, match=advice) as caught:
        jr.from_items([1]).write_json("out", **{keyword: True})
    assert len(caught.traceback) <= 3


def test_missing_output_is_a_plain_spec_error() -> None:
    with pytest.raises(jr.SpecError) as caught:
        jr.open_output("missing")
    assert caught.type is jr.SpecError
    assert len(caught.traceback) <= 2


def test_argument_of_job_wins_even_with_the_usual_value() -> None:
    usual = jr.Job(map=str.split)
    explicit = jr.Job(map=str.split, files=(), gpus=None, check_versions=True, reuse_processes=False)
    jr.configure(files=["side"], gpus=1, check_versions=False, reuse_processes=True)
    for name in ("files", "resources", "check_versions", "reuse_processes"):
        assert getattr(explicit._with_defaults()._graph, name) == getattr(usual._graph, name)
        assert getattr(replace(usual, name="copy")._with_defaults()._graph, name) != getattr(usual._graph, name)


def test_repeated_calls_keep_only_the_layers_that_have_an_effect() -> None:
    jr.configure(workers=2, settings={"input.bad_records": "skip"})
    jr.configure(inline=True)
    for size in range(1, 21):
        jr.configure(inline=False, settings={"input.split_bytes": size})
        with jr.configure(inline=True, settings={"input.split_bytes": 99}):
            jr.configure(queue="a")
    assert len(default_options._program_layers) <= 5
    assert configured_options() == {"queue": "a", "settings": {"input.bad_records": "skip", "input.split_bytes": 20}}
