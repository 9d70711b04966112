"""What `drain` says about a VM that restarts, given the states that it happens to poll."""

from types import SimpleNamespace

import pytest

from formation.api.vms import LIST_VMS
from formation.cli.node.cordon import drain
from formation.core.errors import ConflictError, QuorumError
from formation.core.failover import HANDED_OVER
from formation.core.model.workload.reasons import NO_TARGET_YET

MOVING = "it moves to n2 with a restart: another CPU"


def remarks_of(*states, timeout_s=60):
    """Drain n1, whose running VM then has these (node, phase, reason)."""
    left, remarks = [("n1", "running", ""), *states], []

    def fetch(operation):
        if operation is not LIST_VMS:
            return {"node": {"id": "n1", "name": "n1"}}
        node, phase, reason = left.pop(0)
        vm = {"vm_id": "vm-a", "spec": {"name": "db", "desired": "running"}, "stays": "", "node": node}
        return [vm | {"phase": phase, "reason": reason, "placement": {"node_id": node, "why": HANDED_OVER}}]

    client = SimpleNamespace(fetch=fetch, post=lambda *_, **__: None)
    assert drain(SimpleNamespace(client=client, out=SimpleNamespace(remark=remarks.append)), timeout_s=timeout_s) == (1, {})
    assert not left
    return remarks


def test_a_restart_is_reported_and_awaited_even_if_its_reason_was_missed():
    assert remarks_of(("n2", "running", "")) == ["db is moving"]
    assert remarks_of(("n2", "stopping", MOVING), ("n2", "running", "")) == ["db is moving", f"db: {MOVING}"]
    assert remarks_of(("n2", "booting", ""), ("n2", "running", "")) == ["db is moving", "db: it restarts on n2"]


def test_a_drain_fails_if_the_vm_does_not_start_again():
    with pytest.raises(ConflictError, match="did not start there: port 80 is taken"):
        remarks_of(("n1", "stopping", MOVING), ("n2", "failed", "port 80 is taken"))
    with pytest.raises(QuorumError, match="have not started on their new nodes"):
        remarks_of(("n2", "fetching", ""), timeout_s=0)


def test_a_vm_without_a_target_is_not_said_to_move():
    waiting = ("n1", "running", f"{NO_TARGET_YET}no node has room")
    assert remarks_of(waiting, waiting, ("n2", "running", "")) == [f"db: {waiting[2]}", "db is moving"]
