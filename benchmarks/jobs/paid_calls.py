"""A week of work with a paid service: the calls that each system pays for, and what a stored answer costs."""

import json
import os
import random
import tempfile
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, nullcontext
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.runner import peers
from benchmarks.runner.definition import Benchmark, BenchmarkError, Figures, Launch, Samples, Side, Table, Trial

_SLOTS = 2
_CALLS_IN_FLIGHT = 8
_RAY_TASKS = 80
_CALL_S = 0.02
_SLOW_CALL_S = 1.0
_SLOW_BEFORE_KILL_S = 3.5
_POLL_S = 0.01
_TEXTS_PER_DOCUMENT = 0.65  # Random draws then give about half as many distinct texts as documents.
_HITS_PER_DOCUMENT = 500
_FAILING_ONE_IN = 150

# The files through which the benchmark controls the service, and counts its calls.
_LEDGER, _OUTAGE, _SLOW = "ledger", "outage", "slow"
_DOCUMENTS, _PROGRAM, _TRANSACTION = "documents.parquet", "program.json", "transaction"

_LEAST = "Least possible"
_WEEK = "The whole week"
_CPU = "CPU time, µs"
_ELAPSED = "Elapsed time, µs"
_CPU_IN_TRANSACTION = "CPU time in one transaction, µs"


class Program(NamedTuple):
    """The parts of the user's program that change during the week."""

    prompt: str = "Classify"
    parser: str = "lower"

    def parse(self, answer: str) -> str:
        return getattr(answer, self.parser)()


def answer_to(question: str) -> str:
    return f"Kind {zlib.crc32(question.encode())}"


def fails_in_outage(question: str) -> bool:
    return zlib.crc32(question.encode()) % _FAILING_ONE_IN == 0


def ask(service: Path, question: str) -> str:
    """The paid call. It is billed when it begins, unless it fails."""
    if fails_in_outage(question) and (service / _OUTAGE).exists():
        raise ConnectionError("the service is overloaded")
    with open(service / _LEDGER, "a") as ledger:
        ledger.write(".")
    time.sleep(_SLOW_CALL_S if (service / _SLOW).exists() else _CALL_S)
    return answer_to(question)


def _program() -> Program:
    return Program(*json.loads(Path(_PROGRAM).read_text()))


def _or_none(call: Callable[[str], str], question: str) -> str | None:
    try:
        return call(question)
    except ConnectionError:
        return None


def _write_labels(trial: Trial, labels: dict[int, str]) -> None:
    # A colleague has an output of their own.
    trial.output.with_name(f"labels-{os.getpid()}.json").write_text(json.dumps(sorted(labels.items())))


def with_jobrunner(trial: Trial) -> None:
    import jobrunner as jr

    documents = jr.read_parquet(_DOCUMENTS)
    if trial.workload == "hits":
        answers = documents.select("id", answer=jr.apply(answer_to, "text", type="string", cache="answers"))
        answers.write_parquet(trial.output, mode="overwrite", slots=_SLOTS)
        return

    program = _program()
    options = {"type": "string", "cache": "answers", "concurrency": _CALLS_IN_FLIGHT // _SLOTS, "on_error": "skip"}
    answer = jr.apply(partial(ask, trial.output.parent), f"{program.prompt}: " + jr.col("text"), **options)
    rows = documents.with_columns(answer=answer).map(lambda row: (row["id"], program.parse(row["answer"])))
    _write_labels(trial, dict(rows.collect(slots=_SLOTS)))


def _classify(trial: Trial, ask_all: Callable[[list[str]], Sequence[str | None]]) -> None:
    import pyarrow.parquet as pq

    program = _program()
    documents = pq.read_table(_DOCUMENTS).to_pydict()
    # Two threads would otherwise pay for one text at the same time.
    texts = list(dict.fromkeys(documents["text"]))
    answers = dict(zip(texts, ask_all([f"{program.prompt}: {text}" for text in texts]), strict=True))
    pairs = zip(documents["id"], documents["text"], strict=True)
    _write_labels(trial, {id: program.parse(answers[text]) for id, text in pairs if answers[text] is not None})


def with_diskcache(trial: Trial) -> None:
    from concurrent.futures import ThreadPoolExecutor

    import diskcache
    import pyarrow as pa
    import pyarrow.parquet as pq

    cache = diskcache.Cache("answers")
    if trial.workload == "hits":
        documents = pq.read_table(_DOCUMENTS)
        with cache.transact() if Path(_TRANSACTION).exists() else nullcontext():
            answers = list(map(cache.memoize()(answer_to), documents["text"].to_pylist()))
        trial.output.mkdir(exist_ok=True)
        pq.write_table(pa.table({"id": documents["id"], "answer": answers}), trial.output / "answers.parquet")
        return

    call = partial(_or_none, partial(cache.memoize()(ask), trial.output.parent))
    with ThreadPoolExecutor(_CALLS_IN_FLIGHT) as pool:
        _classify(trial, lambda questions: list(pool.map(call, questions)))


def with_joblib(trial: Trial) -> None:
    from joblib import Memory, Parallel, delayed

    call = partial(_or_none, partial(Memory("answers", verbose=0).cache(ask), trial.output.parent))
    parallel = Parallel(n_jobs=_CALLS_IN_FLIGHT, prefer="threads")
    _classify(trial, lambda questions: parallel(map(delayed(call), questions)))


def with_ray_data(trial: Trial) -> None:
    """The checkpoint skips the rows that are in the output. So the output has raw answers, which are parsed later."""
    import pyarrow.parquet as pq

    program = _program()
    service = trial.output.parent
    answers = service / f"answers-{program.prompt}"

    def answer_row(row: dict) -> list[dict]:
        answer = _or_none(partial(ask, service), f"{program.prompt}: {row['text']}")
        return [] if answer is None else [{"revision": row["revision"], "answer": answer}]

    with peers.ray_data(_CALLS_IN_FLIGHT) as data:
        from ray.data.checkpoint import CheckpointConfig

        checkpoints = str(service / f"checkpoints-{program.prompt}")
        config = CheckpointConfig("revision", checkpoints, delete_checkpoint_on_success=False)
        data.DataContext.get_current().checkpoint_config = config
        rows = data.read_parquet(str(service / _DOCUMENTS))
        # This kind of repartition needs no shuffle, which the checkpoint could not follow.
        blocks = rows.repartition(target_num_rows_per_block=max(1, trial.size // _RAY_TASKS))
        blocks.flat_map(answer_row).write_parquet(str(answers))

    stored = {row["revision"]: row["answer"] for row in pq.read_table(answers).to_pylist()}
    documents = [row for row in pq.read_table(_DOCUMENTS).to_pylist() if row["revision"] in stored]
    _write_labels(trial, {row["id"]: program.parse(stored[row["revision"]]) for row in documents})


class Session:
    """Runs one side's program again and again in one directory. It checks each output, and counts the calls."""

    def __init__(self, trial: Trial, launch: Launch, scratch: str) -> None:
        from benchmarks.faults.injection import Run

        self.directory = trial.output.parent
        self._start = partial(Run, launch, scratch)
        self._answered: set[str] = set()
        (self.directory / _LEDGER).touch()

    @property
    def billed(self) -> int:
        return (self.directory / _LEDGER).stat().st_size

    @property
    def needed(self) -> int:
        return len(self._answered)

    def prepare(self, texts: Sequence[str], program: Program) -> None:
        import pyarrow as pa
        import pyarrow.parquet as pq

        # Ray Data's checkpoint needs an id that is unique, and that changes with the text.
        revisions = [id << 32 | zlib.crc32(text.encode()) for id, text in enumerate(texts)]
        documents = pa.table({"id": range(len(texts)), "text": texts, "revision": revisions})
        pq.write_table(documents, self.directory / _DOCUMENTS)
        (self.directory / _PROGRAM).write_text(json.dumps(program))

    def run(self, users: int = 1) -> None:
        with ExitStack() as stack:
            for run in [stack.enter_context(self._start()) for _ in range(users)]:
                if status := run.wait():
                    raise BenchmarkError(f"status {status}")

    def classify(self, texts: Sequence[str], program: Program, *, users: int = 1) -> None:
        self.prepare(texts, program)
        self.run(users)

        questions = {id: f"{program.prompt}: {text}" for id, text in enumerate(texts)}
        if (self.directory / _OUTAGE).exists():
            questions = {id: question for id, question in questions.items() if not fails_in_outage(question)}
        self._answered.update(questions.values())
        expected = [[id, program.parse(answer_to(question))] for id, question in questions.items()]
        outputs = list(self.directory.glob("labels-*.json"))
        if [json.loads(output.read_text()) for output in outputs] != [expected] * users:
            raise BenchmarkError("the labels are wrong")
        for output in outputs:
            output.unlink()

    def kill_halfway(self, texts: Sequence[str], program: Program, *, is_slow: bool) -> None:
        """Only the last calls before a kill decide what it costs, so only those take as long as a real service's."""
        self.prepare(texts, program)
        halfway = self.billed + (len(set(texts)) - self.needed) // 2
        with self._start() as run:
            while self.billed < halfway and not run.has_ended():
                time.sleep(_POLL_S)
            if is_slow:
                (self.directory / _SLOW).touch()
                time.sleep(_SLOW_BEFORE_KILL_S)
            if run.has_ended():
                raise BenchmarkError("the program has ended before the kill")
        (self.directory / _SLOW).unlink(missing_ok=True)


def _week(session: Session, texts: list[str]) -> Iterator[str]:
    """Take the steps of the week, and yield the title of each."""
    (session.directory / _OUTAGE).touch()
    tenth = texts[: len(texts) // 10]
    session.classify(tenth[: len(tenth) // 10], Program())
    session.classify(tenth, Program())
    yield "1% of the documents, then 10%"

    session.kill_halfway(texts, Program(), is_slow=True)
    session.classify(texts, Program())
    yield "All, killed halfway, and again"

    (session.directory / _OUTAGE).unlink()
    session.classify(texts, Program())
    yield "Again, for the failed calls"

    program = Program(parser="upper")
    session.classify(texts, program)
    yield "A new parser"

    session.classify(tenth, program._replace(prompt="Sort"))
    yield "Another prompt, on 10%"

    edited = [f"{text}, revised" if id % 100 == 0 else text for id, text in enumerate(texts)]
    session.classify(edited + _texts(len(texts) // 20, "new entry"), program)
    yield "5% new documents, and 1% changed"


def _fast_kill(session: Session, texts: list[str]) -> Iterator[str]:
    session.kill_halfway(texts, Program(), is_slow=False)
    session.classify(texts, Program())
    yield "A kill while calls take 20 ms"


def _colleague(session: Session, texts: list[str]) -> Iterator[str]:
    session.classify(texts, Program(), users=2)
    yield "Two users who start together"


def _texts(count: int, kind: str) -> list[str]:
    numbers = random.Random(count).choices(range(int(count * _TEXTS_PER_DOCUMENT)), k=count)
    return [f"The {kind} with the number {number}" for number in numbers]


def _time_run(session: Session) -> tuple[float, float]:
    """Return the CPU and the elapsed seconds of a run. The machine's CPU time includes every process of a side."""
    import psutil

    def cpu_s() -> float:
        times = psutil.cpu_times()
        return times.user + times.system - time.process_time()

    earlier_cpu_s = cpu_s()
    started = time.perf_counter()
    session.run()
    return cpu_s() - earlier_cpu_s, time.perf_counter() - started


def _time_hits(side: Side, session: Session, trial: Trial) -> Figures:
    import pyarrow.parquet as pq

    texts = [f"The entry with the number {number}" for number in range(_HITS_PER_DOCUMENT * trial.size)]
    session.prepare(texts, Program())
    # diskcache would take minutes to fill without a transaction.
    (session.directory / _TRANSACTION).touch()
    session.run()

    seconds = {}
    if side.run is with_diskcache:
        seconds[_CPU_IN_TRANSACTION], _ = _time_run(session)
    (session.directory / _TRANSACTION).unlink()
    seconds[_CPU], seconds[_ELAPSED] = _time_run(session)

    if pq.read_table(trial.output).sort_by("id")["answer"].to_pylist() != list(map(answer_to, texts)):
        raise BenchmarkError("the answers are wrong")
    return {label: 1e6 * value / len(texts) for label, value in seconds.items()}


_STORIES = {"week": _week, "fast-kill": _fast_kill, "colleague": _colleague}


def supervise(side: Side, trial: Trial, launch: Launch) -> Figures:
    # Not within the trial's directory, where the paths of Ray's sockets would be too long.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        session = Session(trial, launch, scratch)
        if trial.workload == "hits":
            return _time_hits(side, session, trial)

        figures = {}
        billed = needed = 0
        for title in _STORIES[trial.workload](session, _texts(trial.size, "entry")):
            figures[title] = session.billed - billed
            figures[f"{_LEAST}: {title}"] = session.needed - needed
            billed, needed = session.billed, session.needed
        if trial.workload == "week":
            figures |= {_WEEK: billed, f"{_LEAST}: {_WEEK}": needed}
        return figures


def tabulate(samples: Samples, sides: Sequence[str]) -> list[Table]:
    from statistics import median

    def cells(label: str, sides: Sequence[str]) -> list[str]:
        return [f"{median(samples[label][side]):,.0f}" if side in samples[label] else "" for side in sides]

    tables = []
    if titles := [title for title in samples if f"{_LEAST}: {title}" in samples]:
        counted = list(samples[titles[0]])
        calls = [[title, *cells(f"{_LEAST}: {title}", sides[:1]), *cells(title, counted)] for title in titles]
        tables.append([["Calls billed", _LEAST, *counted], *calls])
    if _CPU in samples:
        timed = list(samples[_CPU])
        labels = [label for label in (_ELAPSED, _CPU, _CPU_IN_TRANSACTION) if label in samples]
        tables.append([["For each hit", *timed], *([label, *cells(label, timed)] for label in labels)])
    return tables


BENCHMARK = Benchmark(
    workloads=[*_STORIES, "hits"],
    sides=[
        Side("jobrunner", with_jobrunner),
        Side("diskcache", with_diskcache, peers.DISKCACHE),
        Side("joblib", with_joblib, peers.JOBLIB, workloads=list(_STORIES)),
        # Two jobs cannot share a checkpoint.
        Side("Ray Data", with_ray_data, peers.RAY, workloads=["week", "fast-kill"]),
    ],
    unit="documents",
    size=2_000,
    tiny_size=400,
    rounds=1,
    supervise=supervise,
    tabulate=tabulate,
)
