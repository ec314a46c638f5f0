"""Stages under construction, and their conversion to the stages of a job.

A node compiles to *branches*: open stages whose outputs, in order, are its records. An operator without a shuffle is
appended to each branch. A branch is closed, and becomes a stage, at a shuffle, at a broadcast, at the output, and at a
node with several consumers, whose records are stored so that they are computed once.
"""

import re
from collections.abc import Callable, Container, Sequence

import msgspec
from msgspec.structs import replace

from jobrunner.client.job import Input
from jobrunner.data.formats.binary.whole_files import Files
from jobrunner.data.formats.registry import input_format
from jobrunner.data.formats.textual.jsonl import BuiltInJsonSource
from jobrunner.data.formats.values.items import Items
from jobrunner.dataset.operators.chain import ChunksByFile, Fused, FusedWithArrays, Head, Operator
from jobrunner.dataset.operators.fields import FieldStep
from jobrunner.dataset.operators.materialized import EncodeRecords
from jobrunner.dataset.operators.output import ToCount, ToLines, ToOutput
from jobrunner.dataset.operators.records.columns import ChunksToOutput, CopyRecords, Projector
from jobrunner.dataset.operators.records.known_types import ToKnownTypes
from jobrunner.dataset.plan.graph import CallSite
from jobrunner.dataset.plan.nodes import ReadNode
from jobrunner.dataset.scans.interface import PrunedSource
from jobrunner.engine.functions.total_order import TotalOrder
from jobrunner.engine.functions.traits import Takes
from jobrunner.engine.graph.builder import GraphBuilder
from jobrunner.engine.graph.limits import StepResources, stage_request
from jobrunner.engine.graph.stages import JobGraph
from jobrunner.protocol.client import EDGES_MAX
from jobrunner.protocol.values import ResourceRequest
from jobrunner.support.spec.error_policy import ErrorPolicy

# The limit per input of a stage, which has two inputs if it is a join.
BRANCHES_MAX = (EDGES_MAX - 1) // 2

# Dividing rows evenly takes another stage for each branch. With more branches, a job would have too many stages.
_EVEN_BRANCHES_MAX = 250

# A small input that may cause much work gets at most this many tasks, since each of them may read all of it.
USEFUL_TASKS_MAX = 64

_NAMED_CALLS_MAX = 4

# Leaves room for the suffixes of the stages that the graph adds.
_NAME_CHARS_MAX = 22


class ShuffleOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of the shuffle that feeds a reduce stage. See `GraphBuilder.reduce`."""

    partition: TotalOrder | None = None
    tasks: int = 0  # 0 means the run's number of reducers.
    sort_values: bool = False
    keeps_order: bool = False  # The parents have partitioned their batches by range, so they must not be regrouped.
    is_spread: bool = False
    input_bytes: int = 0  # If known, the stage gets enough tasks to avoid spilling.
    reads_headers: bool = False  # The stage reads only the parents' headers: rows that summarize their other rows.
    may_coalesce: bool = True  # One task may read several consecutive partitions if they are small.
    sides: tuple[tuple[int, ...], ...] = ()  # The join sides that may be divided among tasks, as indices of parents.


class Spread(msgspec.Struct, frozen=True):
    """The sending side of a redistribution of rows.

    The `senders` become stages only when the receiving branch does, because how they send their rows depends on the
    receiver's operators.
    """

    senders: Sequence["Branch"]
    call: CallSite
    is_automatic: bool  # The planner has added it for an expensive function, or for a join that multiplies rows.


class Branch(msgspec.Struct, frozen=True, eq=False):
    """A stage under construction, to which operators can still be appended.

    If `shuffle` is set, it becomes a reduce stage that reads the output of all `parents`. Otherwise it becomes a map
    stage that reads either `source` or its only parent.
    """

    source: Input | None = None
    read: ReadNode | None = None  # The plan node that reads `source`.
    scan: Callable[[Sequence[str]], PrunedSource] | None = None  # Selects columns of a source with a schema.
    text_columns: tuple[str, ...] = ()  # The string columns of a columnar source.
    is_rescan: bool = False  # See `FunctionTraits`.
    shares_splits_with: str = ""  # See `Source`.
    parents: tuple[str, ...] = ()
    shuffle: ShuffleOptions | None = None
    spread: Spread | None = None  # Stands for `parents` until the branch is closed.
    useful_tasks: int = 0  # See `Stage`.
    operators: tuple[Operator, ...] = ()
    depth: int = 0  # About as many operators are left once neighbouring projections have merged.
    calls: tuple[CallSite, ...] = ()
    broadcasts: tuple[str, ...] = ()  # The stages whose whole output each task receives.
    notes: tuple[str, ...] = ()  # Lines for `explain`.
    steps: tuple[FieldStep, ...] = ()  # How the operators change the field names. See `dataset/operators/fields.py`.
    tracks_fields: bool = False  # True if a later operation needs the field names that `steps` track.
    resources: tuple[StepResources, ...] = ()  # The distinct resource requests of its user functions.
    knows_splits: bool = False  # True if `task().split` still tells which input split a stored record came from.
    result_policy: ErrorPolicy | None = None  # See `FunctionTraits`.
    receives_kept_records: bool = False  # Each stage that it becomes would write them, so it must become only one.
    gives_arrays: bool = False  # See `FusedWithArrays`.

    def then(self, operator: Operator, call: CallSite | None = None) -> "Branch":
        earlier = self.operators
        if operator.takes == "records":
            earlier = _ending_on_records(earlier)
        if operator.takes == "records" and operator.functions and _share_values(earlier):
            earlier += (CopyRecords(),)

        depth = self.depth if earlier and _can_merge(earlier[-1], operator) else self.depth + 1
        return replace(self, operators=(*earlier, operator), depth=depth).with_call(call)

    def with_call(self, call: CallSite | None) -> "Branch":
        if call is None or call in self.calls[-1:]:
            return self
        return replace(self, calls=(*self.calls, call))

    def with_useful_tasks(self, tasks: int) -> "Branch":
        return replace(self, useful_tasks=min(max(tasks, self.useful_tasks), USEFUL_TASKS_MAX))

    def with_step(self, step: FieldStep) -> "Branch":
        return replace(self, steps=(*self.steps, step), tracks_fields=True)

    def head(self, count: int, call: CallSite | None = None, *, offset: int = 0) -> "Branch":
        """Return the branch with only the first records of each task."""
        if not self.gives_batches:
            return self.then(Head(count, offset), call)
        from jobrunner.dataset.operators.tables.columns import ProjectColumns
        from jobrunner.dataset.operators.tables.exchange import HeadRows

        position = len(self.operators)
        # Limit the rows before they are projected.
        while position and isinstance(self.operators[position - 1], ProjectColumns):
            position -= 1
        operators = (*self.operators[:position], HeadRows(count, offset), *self.operators[position:])
        return replace(self, operators=operators).with_call(call)

    @property
    def gives_parsed_json(self) -> bool:
        """True if the records come from a JSON reader, and have passed only through expressions."""
        is_json = self.scan is None and not self.broadcasts and not replace(self, operators=()).gives_single_records
        return is_json and all(step.takes == step.gives == "chunks" and not step.functions for step in self.operators)

    @property
    def gives_chunks(self) -> bool:
        return bool(self.operators) and self.operators[-1].gives == "chunks"

    @property
    def has_splits(self) -> bool:
        return self.source is not None or self.knows_splits

    @property
    def has_one_task(self) -> bool:
        return self.shuffle is not None and self.shuffle.tasks == 1

    @property
    def gives_batches(self) -> bool:
        if self.operators:
            return self.operators[-1].gives == "batches"
        return self.scan is not None

    @property
    def gives_single_records(self) -> bool:
        """True if the branch gives one record at a time, not batches, lists or chunks (records plus some columns)."""
        if self.operators:
            return self.operators[-1].gives == "records"
        return self.scan is None and not (
            self.source and isinstance(input_format(self.source.format).open_source(), BuiltInJsonSource)
        )


def _share_values(operators: Sequence[Operator]) -> bool:
    """Return whether the rows after these operators share values, and have not been copied."""
    for operator in reversed(operators):
        if operator.shares_values or isinstance(operator, CopyRecords):
            return operator.shares_values
        if isinstance(operator, ChunksByFile) and any(map(_share_values, operator.chains)):
            return True
    return False


def _can_merge(first: Operator, second: Operator) -> bool:
    return isinstance(first, Projector) and first.can_precede(second)


def _with_merged_projections(operators: Sequence[Operator]) -> tuple[Operator, ...]:
    runs: list[list[Operator]] = []
    for operator in operators:
        if runs and _can_merge(runs[-1][-1], operator):
            runs[-1].append(operator)
        else:
            runs.append([operator])
    return tuple(replace(first, following=tuple(others)) if others else first for first, *others in runs)


def _ending_on_records(operators: tuple[Operator, ...]) -> tuple[Operator, ...]:
    """Make the last operators work on records where they can, so that rows are converted to Python only once."""
    converted_tail: list[Operator] = []
    while operators and (on_records := operators[-1].on_records) is not None:
        converted_tail.insert(0, on_records)
        operators = operators[:-1]
    return (*operators, *converted_tail)


class Stages:
    """The stages of one job. Closing a branch adds it to `builder` as a stage, and returns the stage's name."""

    def __init__(self) -> None:
        self.builder = GraphBuilder()
        self.notes: dict[str, tuple[str, ...]] = {}  # The notes of the branch that became each stage.
        self.on_python_values = set[str]()  # The stages whose rows do not stay in Arrow.
        self._calls: dict[str, Sequence[CallSite]] = {}

    def operations(self, graph: JobGraph) -> dict[str, str]:
        """Map each stage to a summary of its calls. A helper stage (a sort's sampling) gets its consumer's summary."""
        operations = dict[str, str]()
        for stage in reversed(graph.stages):
            calls = self._calls.get(stage.name, ())
            # `step` is set only for a helper.
            main_calls = [call for call in calls if not call.step]
            if main_calls or stage.name not in operations:
                operations[stage.name] = _operation_name(main_calls or calls)
            operations.update(dict.fromkeys((*stage.parents, *stage.broadcasts), operations[stage.name]))
        return operations

    def running_any_of(self, graph: JobGraph, calls: Container[CallSite]) -> dict[str, str]:
        """Map each stage that runs one of these calls to a description of it."""
        names = (stage.name for stage in graph.stages)
        return {name: str(call) for name in names for call in self._calls.get(name, ()) if call in calls}

    def close(self, branch: Branch) -> str:
        if branch.spread is not None:
            branch = self._with_closed_senders(branch, branch.spread)

        name = self._add(branch)
        if branch.useful_tasks:
            self.builder.prefer_tasks(name, branch.useful_tasks)
        if branch.resources:
            self.builder.request(name, branch.resources)
            if requested := str(stage_request(branch.resources, ResourceRequest())):
                self.notes[name] += (f"each task: {requested}",)
        return name

    def _add(self, branch: Branch) -> str:
        name = _stage_name(len(self.notes) + 1, branch.calls)
        self.notes[name] = branch.notes
        self._calls[name] = branch.calls
        all_operators = (*branch.operators, *getattr(branch.operators[0], "chain", ()))
        if any(operator.takes in ("records", "chunks") for operator in all_operators):
            self.on_python_values.add(name)

        label = " -> ".join(map(str, branch.calls)) or "copying"
        broadcasts = branch.broadcasts
        gives = branch.operators[-1].gives
        assert gives != "chunks"

        operators = branch.operators
        last_limit = max((position for position, operator in enumerate(operators) if operator.stops_early), default=0)
        # Operators before a limit start with small batches, because the limit may need only a few records.
        operators = (*(operator.before_limit() for operator in operators[:last_limit]), *operators[last_limit:])
        if branch.text_columns:
            from jobrunner.dataset.operators.tables.dictionaries import with_late_decoding

            # Keep dictionary encoding where possible.
            operators = with_late_decoding(operators, branch.text_columns)

        function = (FusedWithArrays if branch.gives_arrays else Fused)(
            _with_merged_projections(operators),
            _input_form(branch),
            gives,
            branch.steps,
            branch.is_rescan,
            branch.result_policy,
        )
        if branch.source is not None:
            assert branch.read is not None
            format = input_format(branch.source.format)
            source = format.open_source()
            if function.takes == "lists" and isinstance(source, BuiltInJsonSource):
                format = source.with_long_lists()
            return self.builder.read(
                name,
                branch.source.urls,
                function,
                format=format,
                incremental=branch.read.incremental,
                on_error=branch.read.source.on_error,
                is_for_checks=branch.read.is_for_checks,
                origin=branch.read.origin,
                shares_splits_with=branch.shares_splits_with,
                broadcasts=broadcasts,
                label=label,
            )

        shuffle = branch.shuffle
        if shuffle is None:
            return self.builder.map(name, function, *branch.parents, broadcasts=broadcasts, label=label)
        options = msgspec.structs.asdict(shuffle)
        return self.builder.reduce(name, function, *branch.parents, broadcasts=broadcasts, label=label, **options)

    def close_all(self, branches: Sequence[Branch], last: Operator, call: CallSite | None = None) -> tuple[str, ...]:
        """Append the operator `last` to each branch, close the branches, and return the names of their stages."""
        ended = [branch.then(last.for_branch(position), call) for position, branch in enumerate(branches)]
        return tuple(map(self.close, ended))

    def shared(self, branches: Sequence[Branch], *, with_splits: bool = False) -> list[Branch]:
        """Store the records of a node with several consumers. `with_splits` keeps the `task().split` of a source."""
        if not with_splits:
            # Merge branches first, because each later union of two consumers doubles the number of branches.
            return list(map(self.stored, self.limit_fan_in(branches)))
        return list(map(self._stored_with_splits, branches))

    def for_resources(self, branch: Branch, resources: StepResources) -> Branch:
        """Return a branch for a function that needs `resources`. Start a new stage if `branch` has other needs."""
        if branch.resources in ((), (resources,)):
            return branch
        return self._stored_with_splits(branch) if branch.has_splits else self.stored(branch)

    def stored_results(self, branch: Branch) -> Branch:
        """End a stage with its expensive function. The next stage gets the results, their places and kept records."""
        from jobrunner.dataset.operators.spreading import SendKeptRecords
        from jobrunner.dataset.operators.tables.exchange import StoreBatches

        (sender,) = sending([branch], keeps_splits=branch.has_splits, keeps_places=True)
        parents = self.close_all([sender.then(SendKeptRecords())], StoreBatches())
        return receiving(Branch(parents=parents, knows_splits=branch.has_splits, receives_kept_records=True), [branch])

    def _stored_with_splits(self, branch: Branch) -> Branch:
        return replace(self._stored(branch, keeps_splits=True), knows_splits=True)

    def stored(self, branch: Branch) -> Branch:
        """Store a branch's records, and return a branch that loads them, which several consumers can extend."""
        return branch if _only_loads(branch) else self._stored(branch)

    def _stored(self, branch: Branch, store: Operator | None = None, *, keeps_splits: bool = False) -> Branch:
        from jobrunner.dataset.operators.tables.exchange import LoadBatches, StoreBatches

        store = store or StoreBatches()
        if branch.gives_batches and not keeps_splits:
            # Field names are not sent along with plain batches, so keep the steps that track them.
            parents = self.close_all([branch], store)
            return replace(
                Branch(parents=parents).then(LoadBatches()), steps=branch.steps, tracks_fields=branch.tracks_fields
            )

        senders = sending([branch], keeps_splits=keeps_splits)
        return receiving(Branch(parents=self.close_all(senders, store)), [branch])

    def with_broadcasts(self, branch: Branch, stages: Sequence[str]) -> tuple[Branch, tuple[int, ...]]:
        """Return a branch that receives these stages, and their positions among its broadcast edges.

        Operators refer to an edge by its position, because they hold no stage names.
        """
        parents = min(len(branch.spread.senders), BRANCHES_MAX) if branch.spread else len(branch.parents)
        if parents + len({*branch.broadcasts, *stages}) > EDGES_MAX:
            branch = self.stored(branch)
        broadcasts = tuple(dict.fromkeys((*branch.broadcasts, *stages)))
        return replace(branch, broadcasts=broadcasts), tuple(map(broadcasts.index, stages))

    def limit_fan_in(self, branches: Sequence[Branch], *, tasks: int = 0) -> Sequence[Branch]:
        """Merge branches until a single stage can read them all. See `gather` for `tasks`."""
        size = EDGES_MAX - 1
        while len(branches) > BRANCHES_MAX:
            is_even = len(branches) <= _EVEN_BRANCHES_MAX
            groups = [branches[start : start + size] for start in range(0, len(branches), size)]
            branches = [self.gather(group, tasks=tasks, is_even=is_even) for group in groups]
        return branches

    def _with_closed_senders(self, branch: Branch, spread: Spread) -> Branch:
        """Add the stages that feed a result of `spread_branch`. See `dataset/operators/spreading.py`."""
        from jobrunner.dataset.operators.spreading import receiver

        receive, *following = _with_merged_projections(branch.operators)
        chain = _chain_for_any_task(following) if spread.is_automatic else ()
        rest = following[len(chain) :]
        sends_places_on = any(getattr(operator, "keeps_places", False) for operator in following)
        keeps_places = spread.is_automatic or sends_places_on or any(operator.policies for operator in following)

        senders = sending(spread.senders, keeps_splits=True, keeps_places=keeps_places)
        if spread.is_automatic:
            senders = [sender.with_useful_tasks(USEFUL_TASKS_MAX) for sender in senders]

        parents = self._in_even_ranges(self.limit_fan_in(senders), replace(spread.call, step="ranges"))
        return replace(branch, parents=parents, operators=(receiver(receive.gives, chain), *rest))

    def _in_even_ranges(self, branches: Sequence[Branch], call: CallSite | None) -> tuple[str, ...]:
        from jobrunner.dataset.operators.tables.exchange import EvenRanges

        numbered = self.numbered(branches, lambda _, edge, position: EvenRanges(edge, position), call)
        return tuple(map(self.close, numbered))

    def gather(self, branches: Sequence[Branch], *, tasks: int = 0, is_even: bool = True) -> Branch:
        """Concatenate branches into one, in order. Unless `tasks` is given, it has one task per reducer.

        Without `is_even`, it has one task per branch instead.
        """
        from jobrunner.dataset.operators.tables.exchange import ByBranch, LoadBatches, StoreBatches

        if not all(branch.gives_batches for branch in branches):
            return receiving(self.gather(sending(branches), tasks=tasks, is_even=is_even), branches)

        if tasks == 1:
            parents = self.close_all(branches, StoreBatches())
        elif is_even:
            parents = self._in_even_ranges(branches, None)
        else:
            parents = self.close_all(branches, ByBranch())
            tasks = len(branches)
        return Branch(parents=parents, shuffle=ShuffleOptions(tasks=tasks, keeps_order=True)).then(LoadBatches())

    def numbered(
        self,
        branches: Sequence[Branch],
        make_operator: Callable[[Branch, int, int], Operator],
        call: CallSite | None,
        *,
        rescan: Callable[[Branch], Branch | None] = lambda branch: None,
    ) -> list[Branch]:
        """Broadcast each task's row count, so `make_operator(branch, counts_edge, branch_index)` can number rows.

        A branch is stored, unless `rescan` returns another one that reads as many rows from each of its splits.
        """
        from jobrunner.dataset.operators.tables import exchange

        rescans = list(map(rescan, branches))
        uses_headers = not any(rescans) and not any(map(_only_loads, branches))
        count_stages = list[str]()
        counted = []
        for branch, repeated in zip(branches, rescans, strict=True):
            count = exchange.CountRows() if branch.gives_batches else exchange.CountRecords()
            if uses_headers:
                counted.append(self._stored(branch, exchange.StoreAndCount()))
                count_stages += counted[-1].parents
            elif repeated is None:
                counted.append(self.stored(branch))
                count_stages.append(self.close(counted[-1].then(count, call)))
            else:
                count_stages.append(self.close(repeated.then(count, call and replace(call, step="count"))))
                counted.append(replace(branch, shares_splits_with=count_stages[-1]))

        gathering = Branch(parents=tuple(count_stages), shuffle=ShuffleOptions(tasks=1, reads_headers=uses_headers))
        counts = self.close(gathering.then(exchange.GatherCounts(), call and replace(call, step="offsets")))

        numbered = []
        for position, branch in enumerate(counted):
            receiver, (edge,) = self.with_broadcasts(branch, [counts])
            numbered.append(receiver.then(make_operator(branch, edge, position), call))
        return numbered


def _only_loads(branch: Branch) -> bool:
    """Return whether a branch gives what its parent has stored, and nothing else."""
    from jobrunner.dataset.operators.spreading import Receive
    from jobrunner.dataset.operators.tables.exchange import LoadBatches

    loads = list(map(type, branch.operators)) in ([LoadBatches], [Receive])
    has_more = branch.broadcasts or branch.knows_splits or branch.receives_kept_records
    return loads and branch.shuffle is None and not has_more


def sending(
    branches: Sequence[Branch], *, keeps_splits: bool = False, keeps_places: bool = False, as_records: bool = False
) -> list[Branch]:
    """Turn the rows of each branch into batches for `receiving`, followed by the field names that it has seen."""
    from jobrunner.dataset.operators.spreading import Send, SendJson, SendRecords, SendRows, SendSummary

    are_batches = not as_records and all(branch.gives_batches for branch in branches)
    senders = []
    for branch in branches:
        send: type[Send] = SendJson if branch.gives_parsed_json else SendRecords
        sender = branch.then((SendRows if are_batches else send)(keeps_splits, keeps_places))
        senders.append(sender.then(SendSummary(sender.steps)) if sender.tracks_fields else sender)
    return senders


def receiving(branch: Branch, senders: Sequence[Branch]) -> Branch:
    """Make a new branch start with the rows and field names that `sending` has made of the `senders`."""
    from jobrunner.dataset.operators.spreading import receiver

    return replace(
        branch,
        operators=(receiver("batches" if all(sender.gives_batches for sender in senders) else "records"),),
        steps=(FieldStep(),),  # For the field names that it receives.
        tracks_fields=any(sender.tracks_fields for sender in senders),
    )


def spread_branch(spread: Spread, *, tasks: int = 0) -> Branch:
    """Return a branch whose tasks get equally many of the senders' rows, in order. By default, it fills the slots."""
    branch = Branch(
        spread=spread,
        shuffle=ShuffleOptions(tasks=tasks, keeps_order=True, is_spread=True, may_coalesce=spread.is_automatic),
        calls=() if spread.is_automatic else (spread.call,),
        knows_splits=all(sender.has_splits for sender in spread.senders),
    )
    return receiving(branch, spread.senders)


def _chain_for_any_task(operators: Sequence[Operator]) -> tuple[Operator, ...]:
    """Return the first operators of a stage that may run in any task, up to the last one that needs whole records."""
    end = 0
    for position, operator in enumerate(operators):
        needs_own_task = operator.stops_early or operator.gives == "partitioned" or hasattr(operator, "branch")
        if needs_own_task or isinstance(operator, ToOutput | ToLines | ChunksToOutput | EncodeRecords | ToKnownTypes):
            break
        extracts_fields = operator.takes != "batches" and operator.gives != "records"
        if operator.functions or extracts_fields or isinstance(operator, ToCount):
            end = position + 1
    return tuple(operators[:end])


def _input_form(branch: Branch) -> Takes:
    takes = branch.operators[0].takes
    if branch.source is None:
        if takes == "stored":
            return "stored"
        return "records"
    if branch.scan is not None:
        return "batches"
    format = input_format(branch.source.format)
    if isinstance(format, Items | Files):
        return "records"
    if takes != "chunks":
        return takes
    # `jr.apply` needs small chunks, as a limit may follow.
    has_apply = any(operator.functions for operator in branch.operators if operator.takes == "chunks")
    if isinstance(format.open_source(), BuiltInJsonSource) and not has_apply:
        return "lists"
    return "records"


def _operation_name(calls: Sequence[CallSite]) -> str:
    """Return a name such as "read_csv -> map(parse)". If there are many calls, the user's functions are preferred."""
    if len(calls) > _NAMED_CALLS_MAX:
        with_functions = [call for call in calls[1:-1] if call.function]
        calls = [calls[0], *with_functions[: _NAMED_CALLS_MAX - 2], calls[-1]]
    words = [f"{call.method}({call.function:.40})" if call.function else call.method for call in calls]
    return " -> ".join(dict.fromkeys(words)) or "write"


def _stage_name(number: int, calls: Sequence[CallSite]) -> str:
    """Return a name such as "2-parse-is_paid". If not everything fits, the user's own functions are preferred."""
    all_words = [call.word for call in calls] or ["copy"]
    function_words = [call.word for call in calls if call.function or call.step] or all_words
    for words in (all_words, function_words):
        name = re.sub(r"[^A-Za-z0-9_-]", "", "-".join([str(number), *dict.fromkeys(words)]))
        if len(name) <= _NAME_CHARS_MAX:
            return name
    # Keep one extra character, to see whether the cut falls between two words.
    name = name[: _NAME_CHARS_MAX + 1]
    if name.count("-") > 1:
        return name.rpartition("-")[0]
    return name[:-1]
