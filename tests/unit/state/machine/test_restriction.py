"""A restricted VM's placement goes only to the nodes that its owner names, whatever other nodes write."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import msgspec
import pytest

from formation.core.event import (
    ClaimMade,
    ClaimReleased,
    ClaimTransferred,
    DelegationGiven,
    GrantGiven,
    RecordKind,
    VmClaimed,
    VmParked,
    VmRecovered,
    VmRequested,
    VmRestricted,
    VmSubmitted,
)
from formation.core.grants import Role
from formation.core.ids import vm_id_of
from formation.core.scaling import Scaling
from formation.core.spec import VolumeSpec
from formation.state.log.block import ValidatedOp
from formation.state.log.op import delegated_op, intent_op
from formation.state.machine import vms
from formation.state.machine.specs.vm_changes import read_spec
from tests.unit.state.machine.test_apply import BOB, REQUEST, Chain, judged, wish, word
from tests.unit.state.replicas import NOW_MS, USERS, make_signed_intent, node_id

FIRST, SECOND, INTRUDER = 0, 1, 2
NAMED = (node_id(FIRST), node_id(SECOND))
TTL_MS = 15_000
CLAIM = VmClaimed(why="it fits", ttl_ms=TTL_MS)


class Restricted:
    """A state with one restricted VM."""

    def __init__(self, **changes: Any) -> None:
        fields = msgspec.structs.asdict(REQUEST) | {"only_on": NAMED, "failover_s": 15} | changes
        self.request = VmSubmitted(**fields)
        self.vm_id = vm_id_of(make_signed_intent(self.request).digest)
        self.key = f"placement/{self.vm_id}"
        self.chain = Chain()
        self._nonce = 0
        # A claim at the same height finds the VM restricted already.
        created, claimed = self.chain.height(wish(self.request, self.vm_id), word(CLAIM, self.vm_id, author=INTRUDER))
        assert not created
        self.first_claim = claimed

    def write(self, event: Any, *, author: int, after_ms: int = 10) -> str:
        object_id = self.key if event.record is RecordKind.CLAIM else self.vm_id
        return self.chain.height(word(event, object_id, author=author), after_ms=after_ms)[0]

    def signed(self, event: Any, *, user: int = 0, at_ms: int = 1) -> ValidatedOp:
        self._nonce += 1
        intent = make_signed_intent(event, self.vm_id, user=user, at_ms=at_ms, nonce=self._nonce)
        return judged(event.topic.value, intent_op(intent, self.vm_id, op_class=event.op_class), at_ms=at_ms)

    def submit(self, event: Any, *, user: int = 0) -> str:
        return self.chain.height(self.signed(event, user=user))[0]

    @property
    def only_on(self) -> tuple[str, ...]:
        cell = self.chain.state.final_cell(RecordKind.VM, self.vm_id)
        assert cell is not None
        return read_spec(cell.fields[""]).only_on

    @property
    def holder(self) -> str:
        lease = self.chain.state.placement(self.vm_id)
        return "" if lease is None else lease.owner


def at_creation(vm: Restricted) -> str:
    return vm.first_claim


def after_expiry(vm: Restricted) -> str:
    vm.write(CLAIM, author=FIRST, after_ms=TTL_MS)
    return vm.write(CLAIM, author=INTRUDER, after_ms=TTL_MS)


def after_release(vm: Restricted) -> str:
    vm.write(CLAIM, author=FIRST, after_ms=TTL_MS)
    vm.write(ClaimReleased(), author=FIRST)
    return vm.write(CLAIM, author=INTRUDER)


def by_transfer(vm: Restricted) -> str:
    vm.write(CLAIM, author=FIRST, after_ms=TTL_MS)
    return vm.write(ClaimTransferred(to=node_id(INTRUDER)), author=FIRST)


def after_recovery(vm: Restricted) -> str:
    vm.submit(VmRecovered())
    return vm.write(CLAIM, author=INTRUDER)


def as_recovery_target(vm: Restricted) -> str:
    return vm.submit(VmRecovered(node_id=node_id(INTRUDER))) or vm.write(CLAIM, author=INTRUDER)


ATTEMPTS = (at_creation, after_expiry, after_release, by_transfer, after_recovery, as_recovery_target)


@pytest.mark.parametrize("attempt", ATTEMPTS)
def test_no_other_node_is_granted_the_placement(attempt: Callable[[Restricted], str]) -> None:
    vm = Restricted()
    assert "restricted it to other nodes" in attempt(vm)
    assert vm.holder != node_id(INTRUDER)


@pytest.mark.parametrize("attempt", ATTEMPTS)
def test_each_attempt_succeeds_without_the_rule(attempt: Callable[[Restricted], str], monkeypatch: pytest.MonkeyPatch) -> None:
    """This mutation shows that nothing else stops the attempts."""
    monkeypatch.setattr(vms, "void_holder", lambda *_: "")
    vm = Restricted()
    assert (attempt(vm), vm.holder) == ("", node_id(INTRUDER))


def test_named_nodes_take_the_vm_over_from_each_other() -> None:
    vm = Restricted()
    assert vm.write(CLAIM, author=FIRST) == vm.write(ClaimTransferred(to=NAMED[1]), author=FIRST) == ""
    assert (vm.write(CLAIM, author=FIRST, after_ms=TTL_MS), vm.holder) == ("", NAMED[0])


def test_only_the_owner_changes_the_restriction() -> None:
    """A manager may not, nor may a node to which the owner delegated the event."""
    vm, lift = Restricted(), VmRestricted(only_on=())
    assert vm.submit(GrantGiven(account=BOB, level=Role.MANAGER)) == ""
    assert "owner" in vm.submit(lift, user=1)
    given = DelegationGiven(node_id=node_id(INTRUDER), verbs=(lift.verb,), prefix="", expires_ms=NOW_MS + 60_000)
    vm.chain.height(wish(given, vm.chain.state.accounts.owner_of(vm.vm_id), nonce=99))
    delegated = judged("vm", delegated_op(lift, vm.vm_id, account=USERS[0]), author=INTRUDER, at_ms=1)
    assert "needs the account's own signature" in vm.chain.height(delegated)[0]
    assert vm.only_on == NAMED
    assert vm.submit(lift) == vm.write(CLAIM, author=INTRUDER) == ""


def test_a_withheld_request_does_not_undo_a_later_one() -> None:
    vm = Restricted()
    lift, again = vm.signed(VmRestricted(only_on=()), at_ms=1), vm.signed(VmRestricted(only_on=NAMED), at_ms=2)
    confirmed, withheld = vm.chain.height(again, lift)
    assert (confirmed, vm.only_on) == ("", NAMED)
    assert "set by a later request" in withheld


def test_a_restriction_cannot_exclude_the_node_with_the_disks() -> None:
    """That holds after its lease has expired too, and for the target of a recovery."""
    vm, narrow = Restricted(), VmRestricted(only_on=NAMED[1:])
    vm.write(CLAIM, author=FIRST)
    assert "move the vm first" in vm.submit(narrow)
    assert "move the vm first" in vm.chain.height(vm.signed(narrow), after_ms=TTL_MS)[0]
    assert vm.submit(VmRecovered(node_id=NAMED[0])) == ""
    assert "move the vm first" in vm.submit(narrow)
    assert vm.submit(VmRecovered(node_id=NAMED[1])) == vm.submit(narrow) == ""
    assert vm.only_on == NAMED[1:]


@pytest.mark.parametrize("volumes", [(), (VolumeSpec(name="data", size_gib=1, path="/data"),)])
def test_a_standby_replica_is_bound_to_its_node_only_by_volumes(volumes: tuple[VolumeSpec, ...]) -> None:
    vm = Restricted(replica=1, scaling=Scaling(service="web", replicas_min=1, replicas_max=2), volumes=volumes)
    for event in (CLAIM, VmParked(trace_id="t", generation=0), ClaimReleased()):
        assert vm.write(event, author=FIRST) == ""
    assert "restricted it" in vm.write(CLAIM, author=INTRUDER)
    assert bool(vm.submit(VmRestricted(only_on=NAMED[1:]))) == bool(volumes)


@pytest.mark.parametrize(
    ("only_on", "is_void"), [(None, True), ((), True), ((NAMED[0], node_id(INTRUDER)), True), (NAMED[:1], False)]
)
def test_a_clone_is_at_least_as_restricted_as_its_source(only_on: tuple[str, ...] | None, is_void: bool) -> None:
    vm = Restricted()
    fields = msgspec.structs.asdict(REQUEST) | {"name": "copy", "source": f"{vm.vm_id}/now"}
    clone = VmRequested(**fields) if only_on is None else VmSubmitted(**fields, only_on=only_on)
    (void,) = vm.chain.height(wish(clone, vm_id_of(make_signed_intent(clone).digest)))
    assert ("clone of a restricted vm" in void) == bool(void) == is_void


@pytest.mark.parametrize("only_on", [("n1",), NAMED * 2, ("1" * 52,)])
def test_an_invalid_restriction_is_void(only_on: tuple[str, ...]) -> None:
    assert "only_on" in Restricted().submit(VmRestricted(only_on=only_on))


@pytest.mark.parametrize("seed", range(10))
def test_the_holder_is_always_named_under_random_operations(seed: int) -> None:
    """Every node claims, transfers and releases at random, while the owner changes the restriction and recovers the VM."""
    rng, vm, holders = random.Random(seed), Restricted(), set()
    for _ in range(200):
        author, other = rng.randrange(4), node_id(rng.randrange(4))
        match rng.randrange(8):
            case 0:
                vm.submit(VmRestricted(only_on=tuple(map(node_id, rng.sample(range(4), rng.randint(1, 2))))))
            case 1:
                vm.submit(VmRecovered(node_id=rng.choice(("", other))))
            case _:
                events = (CLAIM, CLAIM, ClaimTransferred(to=other), ClaimReleased(), ClaimMade(ttl_ms=TTL_MS))
                vm.write(rng.choice(events), author=author)
        assert vm.holder in ("", *vm.only_on)
        holders.add(vm.holder)
    assert len(holders) > 2
