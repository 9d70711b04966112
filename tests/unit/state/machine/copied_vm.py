"""A state machine with one placed VM and its backup set, for the tests of the copy rules."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import msgspec

from formation.core.codec import sha256
from formation.core.event import CopiesPlanned, PointRecorded, RecordKind, VmClaimed, VmRequested, VmSubmitted
from formation.core.event.copies import Receipt, sign_receipt
from formation.core.ids import vm_id_of
from formation.core.model.copies import BackupSet, CopyPolicy, SealedKeys
from formation.core.spec import VmSpec
from formation.state.log.op import intent_op
from formation.state.machine.specs.vm_changes import read_spec
from tests.unit.state.machine.test_apply import REQUEST, Chain, judged, word
from tests.unit.state.replicas import KEYS, NOW_MS, USERS, make_signed_intent, node_id, signer, verify

RUNNER, HOLDER, OTHER = 0, 1, 2
DAY_S = 86_400
CLAIM = VmClaimed(why="it fits", ttl_ms=DAY_S * 1000)


def box(content: bytes = b"keys", *, user: int = 0) -> SealedKeys:
    return SealedKeys(USERS[user], content)


def receipt_of(holder: int, set_id: str, root: bytes, *, is_verified: bool = False) -> Receipt:
    key: Any = SimpleNamespace(node_id=node_id(holder), sign=signer(KEYS[holder]))
    return sign_receipt(key, set_id, root, is_verified=is_verified)


class CopiedVm:
    """Each method applies one height, and returns the void reason."""

    def __init__(self, chain: Chain | None = None, *, is_planned: bool = True, **changes: Any) -> None:
        self.chain = chain or Chain(verify)
        self.state = self.chain.state
        defaults = {"failover_s": DAY_S, "copies": CopyPolicy()}
        self.vm_id = ""
        self.created = self.submit(VmSubmitted(**msgspec.structs.asdict(REQUEST) | defaults | changes))
        if not self.created:
            assert not self.write(CLAIM)
        if is_planned and not self.created:
            assert not self.write(CopiesPlanned(fence=self.fence, holders=(node_id(HOLDER),), sealed_keys=(box(),)))

    def write(self, event: Any, *, author: int = RUNNER, after_ms: int = 10, object_id: str = "") -> str:
        own = f"placement/{self.vm_id}" if event.record is RecordKind.CLAIM else self.vm_id
        return self.chain.height(word(event, object_id or own, author=author), after_ms=after_ms)[0]

    def submit(self, event: Any, *, user: int = 0, object_id: str = "") -> str:
        object_id, at_ms = object_id or self.vm_id, max(1, self.state.time_ms - NOW_MS)
        intent = make_signed_intent(event, object_id, user=user, at_ms=at_ms)
        if isinstance(event, VmRequested):
            object_id = self.vm_id = vm_id_of(intent.digest)
        return self.chain.height(judged(event.topic.value, intent_op(intent, object_id, op_class=event.op_class), at_ms=at_ms))[
            0
        ]

    def receipt(self, root: bytes, holder: int = HOLDER, *, is_verified: bool = False) -> Receipt:
        return receipt_of(holder, self.vm_id, root, is_verified=is_verified)

    def point(self, holder: int = HOLDER, *, is_verified: bool = False, **changes: Any) -> PointRecorded:
        root = changes.get("root") or sha256(b"%d" % self.state.height)
        receipts = (self.receipt(root, holder, is_verified=is_verified),)
        fields = {"root": root, "taken_ms": self.state.time_ms, "size_bytes": 1, "image": REQUEST.image, "receipts": receipts}
        return PointRecorded(**{"fence": self.fence} | fields | changes)

    def record(self, holder: int = HOLDER, *, author: int = RUNNER, after_ms: int = 10, **changes: Any) -> str:
        return self.write(self.point(holder, **changes), author=author, after_ms=after_ms)

    def wait(self, seconds: int) -> None:
        """Let time pass, and take a checkpoint."""
        self.chain.height(after_ms=seconds * 1000)
        self.state.note_checkpoint()

    @property
    def fence(self) -> tuple[int, int]:
        lease = self.state.placement(self.vm_id)
        return (0, 0) if lease is None else lease.fence

    @property
    def backups(self) -> BackupSet:
        found = self.state.backups.get(self.vm_id)
        assert found is not None
        return found

    @property
    def numbers(self) -> list[int]:
        return [point.number for point in self.backups.points]

    @property
    def spec(self) -> VmSpec:
        cell = self.state.final_cell(RecordKind.VM, self.vm_id)
        assert cell is not None
        return read_spec(cell.fields[""])
