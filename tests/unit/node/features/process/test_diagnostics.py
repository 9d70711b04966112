"""A feature whose reports fail hides neither its earlier problems nor the other features' reports."""

from formation.node.feature import Feature
from formation.node.owner.problem import Problem
from tests.unit.node.nodes import running


async def test_a_failing_feature_is_reported_beside_the_others(tmp_path, autojump_clock, task_faults):
    fail = [[Problem(kind="disk", text="it rattles", hint="")]].pop
    async with running(tmp_path) as nodes:
        node, diagnostics = nodes[0], nodes[0].diagnostics
        node.add(Feature(name="toy", problems=[fail], advice=[fail], checks=[fail], metrics=[fail]))
        with node.faults.collecting():
            diagnostics.warnings()
            texts = [warning["text"] for warning in diagnostics.warnings()]
            findings, metrics = diagnostics.check(), diagnostics.metrics_text()
    assert texts[:2] == ["the task 'toy (advice)' failed once with an internal error (IndexError)", "it rattles"]
    assert [findings[name].mark for name in ("quorum", "toy", "tasks")] == ["ok", "warn", "warn"]
    assert "formation_task_failures_total 4.0" in metrics
    assert len(task_faults.readlines()) == 5
