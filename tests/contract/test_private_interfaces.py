"""Every private or undocumented interface of another library that jobrunner uses, and what we expect of it.

A new release may change any of them without notice. Each test names the modules that would then need a change.
`ruff check --preview --select SLF001,PLC2701 jobrunner` finds most new uses.
"""

import abc
import asyncio
import codecs
import enum
import importlib
import inspect
import io
import json
import pickle
import random
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from concurrent.futures import thread as thread_pools
from datetime import timedelta

import cloudpickle
import numpy as np
import pyarrow as pa
import pydantic
import pytest


def find(path):
    """Return `module:attribute`. Only a missing library skips the test, not a missing module of it."""
    module, _, attributes = path.partition(":")
    pytest.importorskip(module.partition(".")[0])
    found = importlib.import_module(module)
    for attribute in attributes.split("."):
        found = getattr(found, attribute)
    return found


# --- functions that need a server: the integration tests call them ----------------------------------------------------

# The function, the number of positional arguments that we pass, including self, and our keywords.
CALLS = [
    # data.storage.filesystem
    ("fsspec:AbstractFileSystem._get_kwargs_from_urls", 1, []),
    ("fsspec.config:apply_config", 3, []),
    # data.storage.gcs, hdfs and native_hdfs
    ("gcsfs:GCSFileSystem.call", 4, ["json"]),
    ("fsspec.implementations.webhdfs:WebHDFS._call", 2, ["method", "path", "destination"]),
    ("fsspec.implementations.arrow:HadoopFileSystem._strip_protocol", 1, []),
    # connectors.iceberg.catalog and trust
    ("pyiceberg.table:Transaction._apply", 2, []),
    ("pyiceberg.catalog:Catalog._load_file_io", 1, ["properties", "location"]),
    # cluster.ray.head
    (
        "ray._private.authentication.authentication_token_setup:ensure_token_if_auth_enabled",
        0,
        ["create_token_if_missing"],
    ),
    ("ray._private.utils:get_ray_address_file", 1, []),
    ("ray._private.utils:read_ray_address", 1, []),
    ("ray._private.state:available_resources_per_node", 0, []),
    ("ray._private.state:total_resources_per_node", 0, []),
    ("ray._private.state:state.get_draining_nodes", 0, []),
]


@pytest.mark.parametrize(("path", "positional", "keywords"), CALLS, ids=[call[0] for call in CALLS])
def test_function_accepts_our_arguments(path, positional, keywords):
    function = find(path)
    inspect.signature(function).bind(*range(positional), **dict.fromkeys(keywords))
    assert not inspect.iscoroutinefunction(function)


def test_shutdown_of_ray_waits_for_its_lock():
    """cluster.ray.head. The integration tests cover `global_worker.gcs_client`, which needs a connection."""
    worker = pytest.importorskip("ray._private.worker")
    shutdown = threading.Thread(target=worker.shutdown)
    with worker._connect_or_shutdown_lock:
        shutdown.start()
        shutdown.join(0.5)
        assert shutdown.is_alive()
    shutdown.join()


def test_cursor_of_pymysql_has_a_result_that_can_be_abandoned():
    """data.formats.database.driver"""
    pymysql = pytest.importorskip("pymysql")
    assert pymysql.cursors.SSCursor(None)._result is None
    assert pymysql.connections.MySQLResult(None).unbuffered_active is False


# --- the standard library ---------------------------------------------------------------------------------------------


def test_frames_of_all_threads_are_visible():
    """support.system.portability, engine.program.top_level, and whatever names the line of its caller."""
    assert sys._current_frames()[threading.get_ident()] is sys._getframe()


def test_thread_pool_runs_work_items_in_its_workers(monkeypatch):
    """engine.functions.background"""
    threads = []

    class Work(thread_pools._WorkItem):
        def run(self, *arguments):
            threads.append((self.future, threading.current_thread()._target))
            super().run(*arguments)

    monkeypatch.setattr(thread_pools, "_WorkItem", Work)
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(int)
    assert threads == [(future, thread_pools._worker)]


def test_threads_have_their_flag_handle_and_pending_work():
    """engine.functions.background, engine.functions.event_loop"""
    assert vars(threading.Thread(daemon=True))["_daemonic"] is True
    assert callable(vars(threading.main_thread())["_os_thread_handle"]._set_done)
    assert "self.pending_work_items =" in inspect.getsource(find("concurrent.futures.process:_ExecutorManagerThread"))


@pytest.mark.parametrize("package", ["multiprocessing", "joblib.externals.loky.backend"])
def test_new_process_gets_the_original_directory_and_a_tracker(package):
    """engine.runtime.pool_children, support.system.resource_trackers"""
    assert "orig_dir=process.ORIGINAL_DIR" in inspect.getsource(find(f"{package}.spawn:get_preparation_data"))
    tracker = inspect.getsource(inspect.getmodule(find(f"{package}.resource_tracker:main")))
    assert "util.spawnv_passfds(" in tracker and " import main;" in tracker


def test_multiprocessing_has_one_directory_for_sockets():
    """engine.runtime.temporary_files"""
    assert "util.get_temp_dir()" in inspect.getsource(find("multiprocessing.connection:arbitrary_address"))


def test_running_loop_is_none_outside_of_one():
    """cluster.local, engine.runtime.user_code"""

    async def main():
        assert asyncio._get_running_loop() is asyncio.get_running_loop()

    asyncio.run(main())
    assert asyncio._get_running_loop() is None


def test_codec_knows_whether_it_decodes_text():
    """data.formats.detection"""
    assert codecs.lookup("latin-1")._is_text_encoding
    assert not codecs.lookup("hex")._is_text_encoding


def test_module_knows_that_its_import_is_running(tmp_path, monkeypatch):
    """engine.program.top_level"""
    (tmp_path / "being_imported.py").write_text("during = __spec__._initializing")
    monkeypatch.syspath_prepend(tmp_path)
    importlib.import_module("being_imported")
    module = sys.modules.pop("being_imported")
    assert module.during and not module.__spec__._initializing


def test_classes_have_the_attributes_that_snapshots_omit():
    """engine.program.classes"""
    assert "_abc_impl" in vars(abc.ABC)
    assert "_new_member_" in vars(enum.Enum("Color", "RED"))


def test_picklers_can_do_without_their_memo():
    """engine.functions.pickling"""

    class ForgetfulPickler(pickle._Pickler):
        def memoize(self, value):
            pass

    file = io.BytesIO()
    fast = pickle.Pickler(file)
    fast.fast = True
    for pickler in (fast, ForgetfulPickler(file)):
        pickler.dump(["same"] * 2)
    assert file.getvalue().count(b"same") == 4


def test_json_scanner_and_encoder_can_be_called_directly():
    """compat.mrjob_tasks"""
    assert json.JSONDecoder().scan_once("1\t[2]", 2) == ([2], 5)
    quote = json.encoder.encode_basestring_ascii
    encode = json.encoder.c_make_encoder(None, json.JSONEncoder().default, quote, None, ": ", ", ", False, False, True)
    value = {"é": [1.5, None]}
    assert "".join(encode(value, 0)) == json.dumps(value)


# --- other libraries --------------------------------------------------------------------------------------------------


def test_global_random_functions_use_known_generators():
    """engine.functions.random_numbers"""
    assert random.random.__self__ is random._inst
    assert np.random.random_sample.__self__ is np.random.mtrand._rand
    bits = np.random.PCG64(1)
    assert np.random.RandomState(bits)._bit_generator is np.random.Generator(bits)._bit_generator is bits


def test_cloudpickle_separates_class_from_its_attributes():
    """engine.program.classes, engine.shipping.packing.snapshot"""
    original = type("Point", (), {"x": 1})
    make, arguments, (attributes, _), *_ = cloudpickle.cloudpickle._dynamic_class_reduce(original)
    skeleton = make(*arguments[:-2], None, None)
    assert skeleton.__name__ == "Point" and not hasattr(skeleton, "x")
    assert attributes["x"] == 1


def test_cloudpickle_lets_a_subclass_reduce_functions():
    """engine.shipping.bundle"""

    class Replacing(cloudpickle.Pickler):
        def _dynamic_function_reduce(self, function):
            return super()._dynamic_function_reduce(lambda: "replaced")

    file = io.BytesIO()
    Replacing(file).dump(lambda: "original")
    assert cloudpickle.loads(file.getvalue())() == "replaced"


def test_pickle_of_arrow_array_has_null_count_third():
    """engine.program.libraries"""
    make, (parts,) = pa.array([1, None, None]).__reduce__()
    assert (make.__module__, make.__name__) == ("pyarrow.lib", "_restore_array")
    assert len(parts) == 7 and parts[:4] == (pa.int64(), 3, 2, 0)


def test_arrow_has_acero_and_zones_in_its_extension_modules():
    """data.columns.arrow"""
    for name in ("AggregateNodeOptions", "Declaration", "TableSourceNodeOptions"):
        assert find(f"pyarrow._acero:{name}") is find(f"pyarrow.acero:{name}")
    assert pa.lib.string_to_tzinfo("+05:30").utcoffset(None) == timedelta(hours=5.5)


def test_validators_and_defaults_keep_their_definitions():
    """engine.program.libraries"""
    adapter = pydantic.TypeAdapter(int, config={"strict": True})
    assert (adapter._type, adapter._config) == (int, {"strict": True})
    assert {"func", "info"} <= find("pydantic._internal._decorators:Decorator.__dataclass_fields__").keys()
    assert "function" in find("pydantic._internal._validate_call:ValidateCallWrapper.__slots__")
    assert find("msgspec._core:Factory")(list).factory is list


def test_connections_of_botocore_share_a_tls_context():
    """data.storage.s3_access"""
    pytest.importorskip("botocore")
    client = find("jobrunner.data.storage.s3_access:S3Access")({"anon": True}).client()
    pool = client._endpoint.http_session._manager.connection_from_url("https://store")
    assert hasattr(pool.conn_kw["ssl_context"].load_verify_locations, "cache_info")


def test_pydantic_model_lists_its_fields():
    """engine.program.libraries, dataset.keys"""
    assert list(pydantic.create_model("Point", x=(int, 0)).__pydantic_fields__) == ["x"]


def test_mrjob_runner_resolves_options_and_steps():
    """compat.mrjob_jobs, compat.mrjob_tasks"""

    class Echo(find("mrjob.job:MRJob")):
        def mapper(self, key, line):
            yield key, line

    class Runner(find("mrjob.runner:MRJobRunner")):
        OPT_NAMES = frozenset(find("mrjob.options:_RUNNER_OPTS"))
        _STEP_TYPES = frozenset({"streaming"})

    job = Echo(["--no-conf", "--cmdenv", "A=1", "-D", "b=2"])
    options = job._non_option_kwargs() | job._kwargs_from_switches(Runner.OPT_NAMES) | job._job_kwargs()
    runner = Runner(steps=job._steps_desc(), **options)
    assert runner._num_steps() == 1 and "mapper" in runner._get_step(0)
    assert runner._cmdenv() == runner._opts["cmdenv"] == {"A": "1"}
    assert runner._jobconf_for_step(0) == {"b": "2"}
    assert runner._default_opts().keys() <= Runner.OPT_NAMES
    assert runner._mr_job_extra_args() == [] and not runner._uses_input_manifest()
    assert runner._working_dir_mgr.name_to_path("archive") == {}
    overridable = (runner._dir_archive_path, runner._sort_values_jobconf, job._wrap_protocols, job._read_input)
    assert all(map(callable, overridable))
    assert isinstance(job.internal_protocol(), find("mrjob.protocol:_KeyCachingProtocol"))


def test_polars_describes_its_expressions():
    """dataset/expressions/polars_expressions.py; test_polars_expressions.py covers each name that it looks for."""
    column = find("polars:col")("a")
    schema = {"a": find("polars:Int64")}
    assert column.meta.serialize(format="json") == '{"Column":"a"}'
    assert column.meta.is_row_separable(schema=schema) and not column.shift().meta.is_row_separable(schema=schema)
