"""The workload: users compete for names, write values, and create, move and delete VMs, while nodes compete for leases.

Users call the API of correct nodes only, and send each intent once. Each `step` performs one action and then pauses.
"""

from __future__ import annotations

import contextlib
import re
import socket
import time
from base64 import urlsafe_b64encode
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from random import Random
from typing import Any

from formation.cli.demo.local_network import LocalNode
from formation.client.intents import build_signed_intent
from formation.client.keystore import Signer
from formation.client.vm_request import request_of
from formation.core.codec import encode
from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError, FormationError, NotFoundError
from formation.core.event import ClaimMade, ClaimReleased, Event, ValuePut, VmDeleted, event_body
from formation.core.ids import vm_id_of
from formation.core.intent import SignedIntent
from formation.core.model.copies import CopyPolicy
from formation.core.spec import VolumeSpec
from formation.node.features.state.bulk import SOCKET_NAME
from formation.p2p.wire.frames import encode_frame
from tests.chaos import witness
from tests.chaos.history import FAILOVER_OFF, Call, Lease, Outcome, Point, Recorder, Rest, Verb
from tests.chaos.lab import WITNESS_ADDRESS, WITNESS_PORT, Lab, Machine

# Names and accounts change this often, so the checker's search stays small and a long run reaches no quota.
ERA_S = 30
LEASE_TTL_MS = 5_000
LEASE_KEYS = tuple(f"address/100.64.0.{number}" for number in range(1, 7))
# A guest counts as running if its last beat is this recent.
_FRESH_S = 2.0
VOLUME = VolumeSpec(name="data", size_gib=1, path="/data")
# Two copies, because one holder may be Byzantine.
COPIES = CopyPolicy(count=2, every_s=10)
_LOCK_REFUSAL = re.compile("held by|nobody holds")


@dataclass(slots=True)
class Desk:
    """State and operations that all users share."""

    lab: Lab
    recorder: Recorder
    accounts: list[str] = field(default_factory=list)

    def new_account(self) -> Signer:
        key = KeyPair.generate()
        self.accounts.append(key.account_id)
        return Signer(account_id=key.account_id, key=key)

    def sign(self, user: Signer, event: Event, key: str = "") -> SignedIntent:
        return build_signed_intent(
            user, self.lab.network.manifest.network_id, verb=event.verb, body=event_body(event), object_id=key
        )

    def send(self, at: Machine, verb: Verb, intent: SignedIntent, value: str = "") -> bool:
        key = intent.intent.object_id or vm_id_of(intent.digest)
        return self.call(
            at, verb, lambda: at.node.client.post_intent(intent.signed.raw), user=intent.account_id, key=key, value=value
        )

    def call(self, at: Machine, verb: Verb, ask: Callable[[], object], *, user: str, key: str, value: str) -> bool:
        """Make a request, record its outcome, and return whether it was acknowledged."""
        begin_s, why = self.recorder.now_s(), ""
        outcome: Outcome = "ok"
        try:
            ask()
        except FormationError as exc:
            is_refused = isinstance(exc, NotFoundError) or (
                isinstance(exc, ConflictError) and _LOCK_REFUSAL.search(exc.message)
            )
            outcome, why = "refused" if is_refused else "unknown", exc.message
        end_s = self.recorder.now_s()
        self.recorder.note(
            Call(
                user=user, node=at.name, verb=verb, key=key, value=value, begin_s=begin_s, end_s=end_s, outcome=outcome, why=why
            )
        )
        return outcome == "ok"

    def rest_of(self, machine: Machine) -> Rest:
        """Read a node's final state. Raises FormationError if the node does not respond."""
        rows = machine.node.client.rows
        values = [row for account in self.accounts for row in rows("/v1/values", "values", {"account": account})]
        return Rest(
            node=machine.name,
            names={row["id"]: row["owner"] for row in rows("/v1/claims", "claims", {"space": "name"})},
            values={f"{row['account']}/{row['key']}": row["text"] for row in values},
            vms={row["vm_id"]: row["node"] for row in rows("/v1/vms", "vms")},
            running=tuple(each.vm_id for each in witness.hypervisors(machine)),
        )


class NameUser:
    """Claims names and writes values through one fixed node, so that both sides of a partition get requests."""

    def __init__(self, desk: Desk, at: Machine, rng: Random) -> None:
        self._desk, self._at, self._rng = desk, at, rng
        self._era, self._user = 0, desk.new_account()

    def step(self) -> None:
        desk, rng = self._desk, self._rng
        if (era := int(desk.recorder.now_s() / ERA_S)) != self._era:
            self._era, self._user = era, desk.new_account()
        name, value = f"name/{rng.choice('ab')}{era}", rng.randbytes(8).hex()
        match rng.randrange(3):
            case 0:
                desk.send(self._at, "claim", desk.sign(self._user, ClaimMade(ttl_ms=0, note="dns=192.0.2.1"), name))
            case 1:
                desk.send(self._at, "release", desk.sign(self._user, ClaimReleased(), name))
            case _:
                key = f"{self._user.account_id}/{value}"
                desk.send(self._at, "put", desk.sign(self._user, ValuePut(value=value.encode()), key), value)
        time.sleep(rng.uniform(0, 0.6))


class LeaseUser:
    """Makes one node claim addresses without ever releasing them, and records all leases that the node reports."""

    def __init__(self, desk: Desk, at: Machine, rng: Random) -> None:
        self._recorder, self._at, self._rng = desk.recorder, at, rng
        self._shown: dict[str, object] = {}

    def step(self) -> None:
        with contextlib.suppress(OSError):
            self._claim()
        with contextlib.suppress(FormationError):
            self._look("address")
            self._look("placement")
        time.sleep(self._rng.uniform(0.5, 1.5))

    def _claim(self) -> None:
        op = [ClaimMade.verb, self._rng.choice(LEASE_KEYS), event_body(ClaimMade(ttl_ms=LEASE_TTL_MS))]
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(LEASE_TTL_MS / 1000)
            connection.connect(str(self._at.node.folder / SOCKET_NAME))
            connection.sendall(encode_frame(encode([1, "write", 2, [op]])))
            connection.recv(4096)

    def _look(self, space: str) -> None:
        life = self._at.life
        for row in self._at.node.client.rows("/v1/claims", "claims", {"space": space}):
            shown = (row["owner"], row["fence"], row["expires_ms"])
            if life == self._at.life and self._shown.get(row["id"]) != shown:
                self._shown[row["id"]] = shown
                lease = Lease(
                    at_s=self._recorder.now_s(),
                    node=self._at.name,
                    life=life,
                    key=row["id"],
                    holder=row["owner"],
                    fence=tuple(row["fence"]),
                    granted_ms=row["granted_ms"],
                    expires_ms=row["expires_ms"],
                    may_yield=space == "placement",
                )
                self._recorder.note(lease)


def copies_seen_by(node: LocalNode) -> Iterator[tuple[str, dict[str, Any], set[str]]]:
    """Yield the VM, the record and the other holders of each point that is not only on the node that took it."""
    for backups in node.client.rows("/v1/backups", "backups"):
        for point in backups["points"]:
            if holders := set(point["holders"]) - {point["runner"]}:
                yield backups["set_id"], point, holders


class PointWatcher:
    """Records each point that a correct node other than the VM's own holds."""

    def __init__(self, desk: Desk, rng: Random) -> None:
        self.newest: dict[str, Point] = {}
        self._desk, self._rng = desk, rng
        self._noted: set[tuple[str, int]] = set()

    def step(self) -> None:
        recorder, correct = self._desk.recorder, {machine.node.key.node_id for machine in self._desk.lab.correct}
        with contextlib.suppress(FormationError):
            for vm_id, row, holders in copies_seen_by(self._rng.choice(self._desk.lab.correct).node):
                if (vm_id, row["number"]) not in self._noted and correct & holders:
                    self._noted.add((vm_id, row["number"]))
                    taken_s = recorder.now_s() - (time.time() - row["taken_ms"] / 1000)
                    self.newest[vm_id] = Point(vm=vm_id, number=row["number"], taken_s=taken_s)
                    recorder.note(self.newest[vm_id])
        time.sleep(1)


class VmUser:
    """Keeps one VM, through any correct node. An unanswered intent may create a second VM, which is then deleted."""

    def __init__(self, desk: Desk, ears: witness.Witness, image: dict[str, Any], rng: Random, *, failover_s: int) -> None:
        self._desk, self._witness, self._image, self._rng = desk, ears, image, rng
        self._user, self._failover_s = desk.new_account(), failover_s

    def step(self) -> None:
        with contextlib.suppress(FormationError):
            at, vms = self._look()
            if not vms:
                self._create(at)
            elif len(vms) > 1 or (self._failover_s and self._rng.random() < 0.07):
                self._delete(at, vms[-1])
            elif self._is_heard(vms[0]) and self._rng.random() < 0.4:
                self._move(at, vms[0])
        time.sleep(self._rng.uniform(2, 6))

    def have_running(self) -> bool:
        """Try once to get a VM that sends beats. Like all `have_*` methods, raises FormationError if the node is down."""
        at, vms = self._look()
        if not vms:
            self._create(at)
        for vm in vms:
            # A VM whose boot hit a fault stays failed until its owner acts. One on a Byzantine node must recover by itself.
            if vm["status"]["phase"] == "failed" and vm["node"] in (machine.name for machine in self._desk.lab.correct):
                self._delete(at, vm)
        return bool(vms) and all(map(self._is_heard, vms))

    def holder(self) -> Machine:
        """The machine that runs the VM."""
        _, (vm, *_) = self._look()
        return next(machine for machine in self._desk.lab.machines if machine.name == vm["node"])

    def vm_id(self) -> str:
        _, (vm, *_) = self._look()
        return str(vm["vm_id"])

    def have_moved(self) -> bool:
        at, vms = self._look()
        return any(self._is_heard(vm) and self._move(at, vm) for vm in vms)

    def have_none(self) -> bool:
        at, vms = self._look()
        for vm in vms:
            self._delete(at, vm)
        return not vms

    def _look(self) -> tuple[Machine, list[dict[str, Any]]]:
        at = self._rng.choice(self._desk.lab.correct)
        return at, [vm for vm in at.node.client.rows("/v1/vms", "vms") if vm["owner"] == self._user.account_id]

    def _is_heard(self, vm: dict[str, Any]) -> bool:
        beat = self._witness.last_beats.get(vm["vm_id"])
        is_there = beat is not None and beat.node == vm["node"] and beat.at_s > self._desk.recorder.now_s() - _FRESH_S
        return is_there and vm["phase"] == "running"

    def _create(self, at: Machine) -> None:
        name = f"beat-{self._rng.randbytes(4).hex()}"
        env = {"NAME": name, "WITNESS": f"{WITNESS_ADDRESS}:{WITNESS_PORT}"}
        request = request_of(self._image, name=name, env=env, failover_s=self._failover_s, volumes=(VOLUME,), copies=COPIES)
        intent = self._desk.sign(self._user, request)
        self._witness.vm_ids[name] = vm_id_of(intent.digest)
        self._desk.send(at, "create", intent, "" if self._failover_s else FAILOVER_OFF)

    def _delete(self, at: Machine, vm: dict[str, Any]) -> None:
        self._desk.send(at, "delete", self._desk.sign(self._user, VmDeleted(), vm["vm_id"]), f"{vm['phase']} {vm['reason']}")

    def _move(self, at: Machine, vm: dict[str, Any]) -> bool:
        lab, vm_id = self._desk.lab, vm["vm_id"]
        to = self._rng.choice([machine for machine in lab.correct if machine.name != vm["node"]])
        way = encode({"from_node": vm["placement"]["node_id"], "to_node": to.node.key.node_id})
        permit = build_signed_intent(self._user, lab.network.manifest.network_id, verb="vm.migrate", body=way, object_id=vm_id)
        body = {"to": to.name, "permit": urlsafe_b64encode(permit.signed.raw).decode()}

        def ask() -> None:
            at.node.client.post_json(f"/v1/vms/{vm_id}/migrate", body)

        return self._desk.call(at, "move", ask, user=self._user.account_id, key=vm_id, value=to.name)
