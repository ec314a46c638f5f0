"""Global test configuration and failure reporting: daemon logs, and a final summary of failure reasons."""

import contextlib
import fnmatch
import gc
import os
import signal
import sys
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import hypothesis
import pytest

# Tests in these directories share one cluster.
_SHARING = [("integration", name) for name in ("browser", "ray", "web")]

# These share one JVM.
_ON_HDFS = ("test_committers.py", "test_hdfs.py")

# Its two thousand seeds share nothing, and would keep one process busy long after the others have finished.
_UNGROUPED = Path(__file__).parent / "contract" / "test_datasets.py"

_SIMULATION = Path(__file__).parent / "simulation"
# These run before other tests have started threads: one forks pytest, and one observes the reads of all threads.
_BEFORE_THREADS = ("test_committer_failpoints.py", "test_reuse.py")

# These fork it too, in another process.
_WORKER = Path(__file__).parent / "integration" / "worker"

_STORES = Path(__file__).parent / "integration" / "stores"
# Each job in integration/stores would import some of these. None starts a thread or reads credentials on import.
_STORE_LIBRARIES = (
    "azure.identity.aio",
    "azure.storage.blob.aio",
    "botocore.session",
    "google.cloud.storage",
    "psycopg",
    "pyarrow.parquet",
    "pyiceberg.table",
    "sqlalchemy.orm",
)
# The tests in these directories run thousands of tiny inline tasks.

_DOWNLOADS = ("jobrunner-tests", "jobrunner-benchmarks", "huggingface", "pip", "uv")  # In the user's cache directory.

# Longer than a session, because several may run at once.
_KEPT_MS = 3 * 3_600_000

# Some extended property tests compute for minutes on a slow machine. The timeout must only end a test that hangs.
_EXTENDED_TIMEOUT_S = 1_200

_REASON_LINES, _REASON_CHARS = 15, 2_000  # Per failure in the summary.


def pytest_configure() -> None:
    """Normalize the state that processes started by tests inherit.

    Shell background jobs ignore SIGINT. If bytecode caching is disabled, as in many containers, each of thousands of
    daemons would recompile jobrunner, at half a second of CPU time each. Each would also spend a tenth of a second on
    the system's CA bundle, which aiohttp loads twice on import. OpenSSL still finds certificates in its CA directory.
    """
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    sys.dont_write_bytecode = False
    os.environ["SSL_CERT_FILE"] = os.devnull
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)

    # Workers inherit the variable.
    if "PYTEST_XDIST_WORKER" not in os.environ:
        with contextlib.suppress(OSError):
            _use_own_cache()
    # Hypothesis would otherwise fail a correct test because the machine is slow or busy.
    hypothesis.settings.register_profile(
        "untimed", hypothesis.settings(), deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
    )
    hypothesis.settings.load_profile("untimed")
    if "CI" in os.environ:
        _fix_examples()


def _fix_examples() -> None:
    """Make Hypothesis try the same examples in every CI run.

    In CI it fixes its seeds, but it also draws constants from all modules imported so far, which depend on the tests
    that ran earlier in the process. It has no setting for this.
    """
    # Older versions draw no constants.
    with contextlib.suppress(ImportError):
        from hypothesis.internal.conjecture import providers

        providers.is_local_module_file = lambda path: False  # type: ignore[attr-defined]


def _use_own_cache() -> None:
    """Keep the finished work of failed test jobs out of the user's cache, but share the downloads in it."""
    from jobrunner.engine.resume.retention import cache_store, expire
    from jobrunner.support.settings.structs import ResumeSection

    users = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache").absolute()
    own = users / "jobrunner-tests-home"
    own.mkdir(parents=True, exist_ok=True)
    for name in _DOWNLOADS:
        (users / name).mkdir(exist_ok=True)
        with contextlib.suppress(FileExistsError):
            (own / name).symlink_to(users / name)
    os.environ["XDG_CACHE_HOME"] = str(own)
    expire(cache_store().url, ResumeSection(expiry_ms=_KEPT_MS))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Any:
    """Keep the garbage collector from traversing all modules and tests, which live as long as the process.

    Collect less often too: with the default threshold, collections take a tenth of the time of in-process tests.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000)
        gc.enable()


def _is_quick_run(config: pytest.Config) -> bool:
    return config.args_source is config.ArgsSource.TESTPATHS and not config.option.keyword


def _quick_tests(items: list[pytest.Item]) -> list[pytest.Item]:
    """Return the first case of each test, leaving out property tests and those marked `long`."""
    first_cases: dict[str, pytest.Item] = {}
    for item in items:
        is_property_test = getattr(getattr(item, "obj", None), "is_hypothesis_test", False)
        if not is_property_test and not item.get_closest_marker("long"):
            first_cases.setdefault(item.nodeid.partition("[")[0], item)
    return list(first_cases.values())


def _mark_further_cases(items: list[pytest.Item], *, has_all_cases: bool) -> None:
    """In a test marked `ci_cases`, mark the cases whose ids match none of its glob patterns as `extended`."""
    cases_by_test: dict[str, list[pytest.Item]] = {}
    for item in items:
        if item.get_closest_marker("ci_cases"):
            cases_by_test.setdefault(item.nodeid.partition("[")[0], []).append(item)
    for test, cases in cases_by_test.items():
        candidates = [case.callspec.id for case in cases if not case.get_closest_marker("extended")]
        chosen: set[str] = set()
        for pattern in cases[0].get_closest_marker("ci_cases").args:
            matches = fnmatch.filter(candidates, pattern)
            # Renaming a case must not silently remove it from CI.
            if has_all_cases and not matches:
                raise pytest.UsageError(f"{test}: {pattern!r} of ci_cases matches none of {candidates}")
            chosen.update(matches)
        for case in cases:
            if case.callspec.id not in chosen:
                case.add_marker(pytest.mark.extended)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """With `-n`, keep the tests of each file, and of some directories, in one process so that they share fixtures.

    The directories that share a cluster start early, so that the run does not end with one process working through
    them. The simulations come last: they are short and never wait, so they use the CPUs while the other tests end.
    """

    def is_first(item: pytest.Item) -> bool:
        return item.path.name in _BEFORE_THREADS

    def order(item: pytest.Item) -> tuple[bool, ...]:
        directory = item.path.parent
        is_last = directory.is_relative_to(_SIMULATION)
        return not is_first(item), directory != _WORKER, directory.parts[-2:] not in _SHARING, is_last

    names_cases = config.getoption("lf", default=False) or any("[" in argument for argument in config.args)
    _mark_further_cases(items, has_all_cases=not names_cases)
    if _is_quick_run(config):
        items[:] = _quick_tests(items)
    items.sort(key=order)
    for item in items:
        group = item.path.parent if item.path.parent.parts[-2:] in _SHARING else item.path
        if is_first(item):
            group = "before threads"
        elif item.path.parent == _WORKER:
            group = _WORKER
        elif item.path.name in _ON_HDFS:
            group = "hdfs"
        if item.path != _UNGROUPED:
            item.add_marker(pytest.mark.xdist_group(str(group)))
        if item.get_closest_marker("extended") and not item.get_closest_marker("timeout"):
            item.add_marker(pytest.mark.timeout(_EXTENDED_TIMEOUT_S))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Any:
    """Fork the daemons and commands of the long tests and their fixtures. The quick tests start them as users do."""
    directories = item.path.relative_to(Path(__file__).parents[1]).parts[:2]
    if {"examples", "unit", "smoke"}.intersection(directories) or item.get_closest_marker("fresh_interpreters"):
        return (yield)
    from tests.support.preloading.client import forked_starts

    with forked_starts(_STORE_LIBRARIES if item.path.is_relative_to(_STORES) else ()):
        return (yield)


def pytest_runtest_teardown() -> None:
    """Stop the cluster that a test's `Job.run` has kept, whose threads and processes the next test would see."""
    if idle := sys.modules.get("jobrunner.cluster.idle_cluster"):
        idle.cluster_cache.stop()


@pytest.fixture(scope="session")
def hdfs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """A real HDFS cluster, which takes several seconds to start."""
    from tests.support.stores.mini_hdfs import mini_hdfs

    with mini_hdfs(tmp_path_factory.mktemp("hdfs")) as cluster:
        yield cluster


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Any:
    """Attach the daemon logs to a test that failed on a cluster that outlives it."""
    report = yield
    if report.failed:
        fixtures = getattr(item, "funcargs", {}).values()
        for logs in dict.fromkeys(logs for value in fixtures if callable(logs := _logs_of(value))):
            try:
                report.sections.append(("logs of the daemons", logs()))
            except OSError as error:
                # The log has since been deleted.
                report.sections.append(("logs of the daemons", str(error)))
    return report


def _logs_of(value: object) -> Any:
    """Return the `logs` attribute of a cluster, or of an object's `cluster` attribute."""
    return getattr(value, "logs", None) or getattr(getattr(value, "cluster", None), "logs", None)


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """Summarize each failure in a few lines, for readers who see only the end of a long output."""
    failed = [each for kind in ("failed", "error") for each in terminalreporter.stats.get(kind, [])]
    if failed:
        terminalreporter.section("reasons")
    for report in failed:
        terminalreporter.write_line(
            f"{report.nodeid} ({getattr(report, 'when', 'import')}, {getattr(report, 'duration', 0):.0f} s)"
        )
        for line in _reason(report.longrepr):
            terminalreporter.write_line(f"    {line}")


def _reason(longrepr: Any) -> Iterator[str]:
    crash = getattr(longrepr, "reprcrash", None)
    if crash is None:
        yield from str(longrepr)[-_REASON_CHARS:].splitlines()[-_REASON_LINES:]
        return
    yield from crash.message[:_REASON_CHARS].splitlines()[:_REASON_LINES]
    places = [getattr(entry, "reprfileloc", None) for entry in longrepr.reprtraceback.reprentries]
    yield "at " + " > ".join(f"{place.path}:{place.lineno}" for place in places if place is not None)


@pytest.fixture
def unawaited_coroutines() -> Iterator[None]:
    """Let a test drop coroutines. Free them afterwards, since an inline task fails if they are freed while it runs."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        yield
        gc.collect()
