"""The idle time in a VM's spec, and the sleep flag in its status."""

import itertools

import pytest
from msgspec.structs import replace

from formation.core.errors import UsageError
from formation.core.event import RecordKind, VmBooted, VmClaimed, VmReady, VmRedefined, VmSleepSet, VmSlept
from formation.core.model.workload.sleep import is_sleeping
from formation.core.share import ShareSpec
from formation.core.spec import definition_of
from formation.state.log.op import event_op
from formation.state.machine.specs.vm_changes import changed_spec
from formation.state.view import View
from tests.unit.state.machine.test_apply import CREATE, VM_ID, Chain, judged, word
from tests.unit.state.machine.test_redefinition import SPEC

SHARES = (ShareSpec(name="media", path="/media"),)


def test_the_idle_time_changes_nothing_else():
    assert changed_spec(SPEC, VmSleepSet(sleep_after_s=60)) == replace(SPEC, sleep_after_s=60)


def test_sleep_and_shared_directories_exclude_each_other_in_either_order():
    sharing = replace(SPEC, shares=SHARES)
    with pytest.raises(UsageError, match="it has shared host directories"):
        changed_spec(sharing, VmSleepSet(sleep_after_s=60))
    with pytest.raises(UsageError, match="it has shared host directories"):
        changed_spec(replace(SPEC, sleep_after_s=60), VmRedefined(definition=definition_of(sharing)))
    assert changed_spec(replace(sharing, sleep_after_s=60), VmSleepSet(sleep_after_s=0)) == sharing


def test_the_flag_keeps_the_reason_and_ends_with_the_next_phase():
    chain = Chain()
    assert chain.height(CREATE, word(VmClaimed(why="it fits", ttl_ms=15_000))) == ["", ""]
    said, times_ms = {"trace_id": "", "generation": 0}, itertools.count(2)
    ready = VmReady(**said, reason="a note", address="", ports=(), boot_ms=1)
    slept = VmSlept(**said, is_asleep=True, reserved_percent=25)

    def report(event):
        at = next(times_ms)
        chain.height(judged(event.topic.value, event_op(event, VM_ID), author=1, at_ms=at, seq=at, prev=bytes(32)))
        return View(chain.state, None).vm(VM_ID)

    report(ready)
    cell = chain.state.final_cell(RecordKind.VM, VM_ID)
    # A cluster that does not use sleep stores what version 0.1.0 stores.
    assert not {"sleep_after_s", "is_asleep"} & {name for fields in cell.fields.values() for name in fields.read()}
    asleep = report(slept)
    assert (is_sleeping(asleep), asleep.status.reserved_percent, asleep.status.reason) == (True, 25, "a note")
    for event in (VmBooted(**said), slept, ready):
        status = report(event).status
        assert (status.is_asleep, status.reserved_percent) == (False, 100)
    assert is_sleeping(report(slept))
    assert not is_sleeping(report(replace(slept, is_asleep=False)))
