"""The recipe "Add an optimizer rule" of docs/extending.md, for a rule that merges two limits."""

import pyarrow as pa
import pytest
from msgspec.structs import replace

import jobrunner as jr
from jobrunner.dataset.plan.graph import Node, rewritten
from jobrunner.dataset.plan.nodes import LimitNode
from jobrunner.dataset.plan.schemas import ResolvedPlan
from jobrunner.dataset.rules import optimizer
from jobrunner.dataset.rules.used_columns import prune_columns

ROWS = jr.from_arrow(pa.table({"id": range(100)}))


def merge_limits(plan: ResolvedPlan) -> Node:
    def rewrite(node: Node, inputs: tuple[Node, ...]) -> Node:
        if isinstance(node, LimitNode) and isinstance(first := inputs[0], LimitNode) and not node.offset:
            return plan.add(LimitNode(node.call, first.inputs, min(first.count, node.count), first.offset))
        return plan.with_inputs(node, inputs)

    return rewritten(plan.root, rewrite)


@pytest.mark.parametrize("position", [0, len(optimizer.REWRITES)])
def test_rewrite_keeps_the_decisions_wherever_it_is_placed(position: int, monkeypatch: pytest.MonkeyPatch) -> None:
    names = jr.from_arrow(pa.table({"id": [1, 7], "name": ["one", "seven"]}))
    joined = ROWS.limit(9).limit(5).join(names, on="id").select("name")
    assert "limit(9)" in joined.explain()

    rewrites = list(optimizer.REWRITES)
    rewrites.insert(position, merge_limits)
    monkeypatch.setattr(optimizer, "REWRITES", rewrites)

    assert "limit(9)" not in joined.explain()
    assert "broadcast" in joined.explain()
    assert joined.collect(inline=True) == [{"name": "one"}]


@pytest.mark.parametrize(
    ("rules", "rule", "right_place"),
    [
        ("DECISIONS", merge_limits, "REWRITES"),
        ("DECISIONS", lambda plan: replace(plan, root=merge_limits(plan)), "REWRITES"),
        ("REWRITES", prune_columns, "DECISIONS"),
    ],
)
def test_rule_in_the_wrong_list_fails(
    rules: str, rule: object, right_place: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(optimizer, rules, [*getattr(optimizer, rules), rule])
    with pytest.raises(AssertionError, match=f"belongs in {right_place}"):
        ROWS.limit(9).limit(5).explain()
