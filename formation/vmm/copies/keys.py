"""Creates, rotates and distributes the keyrings of backup sets.

Rules:
1. A runner writes only with a key that it created itself. The keyring is durable here before it is used, and the copier
records it in the state, sealed to the owner's keys, before the first point that needs it. A VM that replaces another continues
with that one's key, so that the same data gives the same objects, which a target already has.
2. The runner adds a new key when someone who was given the current one may no longer have it: a former key of the account, a
former owner, or a node that can no longer be a standby. A node that has run a clone stays trusted while it is a member within
the VM's restriction, because a new key for each rehearsal would soon fill the set's boxes.
3. The runner gives its keyrings to a migration's target. It gives a standby those of the points that the standby holds for a
failover. Any node gives them to the final lease holder of a VM that starts from the set. A node that has no more use for them
deletes them, but never because the state lacks the set: the state may be damaged or old, and these may then be the only keys.
4. A node accepts a keyring from the VM's lease holder, and from anyone else only if the state has it. Sealing is deterministic,
so a keyring proves itself by reproducing a recorded box.
5. A node that has a recorded keyring seals it to each of the owner's keys that lacks it.

`/formation/copy-keys/1` has one `KeyRequest`. Keyrings travel as a CBOR array of byte strings, sealed to the recipient.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import lru_cache, reduce
from typing import Annotated

import msgspec
import structlog
import trio

from formation.backup.key_bundle import BUNDLE_SIZE_MAX_BYTES, KEYRING_COUNT_MAX, open_bundle, seal_bundle, without_subsumed
from formation.backup.keyring import SEALED_KEY_COUNT_MAX, Keyring, seal_keyring
from formation.core.codec import decode, encode
from formation.core.errors import DeniedError, FormationError, NotFoundError, UnavailableError
from formation.core.event import KeysSealed
from formation.core.event.copies import SEALED_COUNT_MAX
from formation.core.ids import NodeId
from formation.core.model.copies import BackupSet, SealedKeys
from formation.core.model.restriction import permits
from formation.core.own_names import own_name
from formation.core.spec import VmRecord
from formation.p2p.limits.rate import Rate
from formation.state.change_feed import Level
from formation.state.machine.copies.rules import BOXES_SIZE_MAX_BYTES, NODE_BOXES_SIZE_MAX_BYTES
from formation.state.machine.copies.sets import box_charge_of
from formation.vmm.copies.context import CopyContext
from formation.vmm.copies.key_files import KEYS_FOLDER, HeldKeys, KeyFiles
from formation.vmm.dependencies import StateView

log = structlog.get_logger(__name__)

PROTOCOL = "/formation/copy-keys/1"
MESSAGE_SIZE_MAX_BYTES = BUNDLE_SIZE_MAX_BYTES + 256
# One round trip and one small synchronous write.
REQUEST_TIMEOUT_S = 8.0
# A peer may see a new lease later than its holder does.
FETCH_ROUND_COUNT = 3
FETCH_PAUSE_S = 1.0
# The holders are asked first, and a former runner can be any node.
QUERIED_COUNT_MAX = 32
SWEEP_S = 5.0
# Delay before a sweep repeats a request or an operation that had no effect.
RETRY_PAUSE_S = 30.0
# Keys are sent ahead of a recovery or a migration, and the state of a node that has just started may be outdated.
KEEP_UNUSED_S = 600.0
KEEP_AFTER_START_S = 30.0
# Requests per minute. The limits are separate because anyone can create peers.
MEMBER_RATE_MAX, MEMBER_RATE_PER_NODE_MAX = 4096, 1024
PEER_RATE_MAX, PEER_RATE_PER_NODE_MAX = 32, 16
# A sweep compares every keyring with its boxes, and each seal is a scalar multiplication.
_SEALED_CACHE_COUNT_MAX = 4096
_FOR_CLONE = "clone:"
"""In `HeldKeys.known_to`, precedes a node that was given the keys for a clone."""

_Id = Annotated[str, msgspec.Meta(max_length=32)]


class KeyRequest(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """Delivers a set's keyrings, or requests them; array of three. The response is empty, or the sealed keyrings."""

    set_id: _Id
    vm_id: _Id
    """In a request for keyrings, the VM for which the caller needs them."""
    bundle: bytes
    """The delivered keyrings; empty in a request for them."""


class Keys:
    """The keyrings on this node."""

    def __init__(self, context: CopyContext) -> None:
        self._context = context
        self._node_id = context.node_id
        self._files = KeyFiles(context.folder.with_name(KEYS_FOLDER))
        self._lock = trio.Lock()
        self._box = lru_cache(_SEALED_CACHE_COUNT_MAX)(seal_keyring)
        self._shared: dict[str, dict[str, Keyring]] = {}
        """Set id -> node -> the newest keyring that it accepted from this process."""
        self._fetched: dict[tuple[str, str], tuple[SealedKeys, ...]] = {}
        """(set id, VM id) -> the set's sealed keys when this node, as that VM's standby, last fetched the keyrings."""
        self._keep_until_s: dict[str, float] = {}
        self._retry_at_s: dict[tuple[str, str], float] = {}
        """(set id, action) -> the time on trio's clock before which a sweep does not repeat the action."""
        self._member_rate = Rate(count_max=MEMBER_RATE_MAX, per_key_max=MEMBER_RATE_PER_NODE_MAX)
        self._peer_rate = Rate(count_max=PEER_RATE_MAX, per_key_max=PEER_RATE_PER_NODE_MAX)
        context.streams.serve_requests(PROTOCOL, self._serve, request_size_max_bytes=MESSAGE_SIZE_MAX_BYTES)

    async def local(self, set_id: str) -> Keyring | None:
        """Return all keys of a set that this node has, for reading."""
        keyrings = (await self._files.get(set_id)).keyrings
        return reduce(Keyring.merged, reversed(keyrings)) if keyrings else None

    async def for_runner(self, record: VmRecord) -> Keyring:
        """Return the keyring for a VM's next point. If no node provides the set's keys, it opens none of the earlier points.

        Raises:
          HostError: a new keyring cannot be stored.
        """
        set_id, view = record.vm_id, self._context.state.view
        backup_set = view.backup_set(set_id)
        if backup_set is not None and backup_set.points and not (await self._files.get(set_id)).keyrings:
            await self.fetch(set_id, set_id)
        async with self._lock:
            held = await self._files.get(set_id)
            recipients = {self._node_id, *(key.hex() for key in view.account_keys(record.owner))}
            if not held.keyrings and (replaced := self._replaced_by(record)) is not None:
                former = await self._files.get(replaced.set_id)
                if self._may_continue(record, former, recipients):
                    held = HeldKeys(keyrings=former.keyrings[-1:], known_to=former.known_to)
            if self._may_continue(record, held, recipients):
                keyring, held = held.keyrings[-1], HeldKeys(keyrings=held.keyrings, known_to=held.known_to | recipients)
            else:
                previous = held.keyrings[-1] if held.keyrings else None
                keyring = Keyring.generate() if previous is None else _rotated(held.keyrings)
                if previous is not None and not self._has_room(backup_set, keyring) and self._is_trusted(set_id, previous):
                    # Copies under an old key are better than none.
                    if self._is_due(set_id, "warn"):
                        log.warning("copies.key_not_rotated", set_id=set_id, fix="its owner must run: formation account reseal")
                    return previous
                held = HeldKeys(keyrings=self._needed(set_id, (*held.keyrings, keyring)), known_to=frozenset(recipients))
                log.info("copies.key_created", set_id=set_id, is_rotation=previous is not None)
            if held != await self._files.get(set_id):
                await self._files.put(set_id, held)
            return keyring

    def _may_continue(self, record: VmRecord, held: HeldKeys, recipients: set[str]) -> bool:
        return bool(held.known_to) and all(self._may_keep_key(record, other) for other in held.known_to - recipients)

    def _replaced_by(self, record: VmRecord) -> BackupSet | None:
        """Return the set of the last deleted VM with this one's name and one of its named volumes, whose keys are here.

        Its restriction must be the same, because whoever gets the keys of the new VM can decrypt its points too.
        """
        spec, view = record.spec, self._context.state.view
        former = (
            each
            for each in filter(None, map(view.backup_set, self._files.set_ids()))
            if (each.owner, each.name, each.only_on) == (record.owner, spec.name, spec.only_on)
            and each.deleted_ms
            and each.former_volumes
            and each.volumes_added.keys() & set(spec.named_volumes)
        )
        return max(former, key=lambda each: each.deleted_ms, default=None)

    def sealed_for(self, owner: str, keyring: Keyring) -> tuple[SealedKeys, ...]:
        """Seal a keyring to the account's signing key and recovery key."""
        return tuple(self._box(keyring, key) for key in self._context.state.view.account_keys(owner))

    def is_recorded(self, set_id: str, keyring: Keyring) -> bool:
        """Whether the final state has the keyring, sealed to each of the owner's current keys."""
        backup_set = self._context.state.view.backup_set(set_id, Level.FINAL)
        return backup_set is not None and set(self.sealed_for(backup_set.owner, keyring)) <= set(backup_set.sealed_keys)

    async def has_last_of(self, backup_set: BackupSet, runner: str) -> bool:
        """Whether this node has the last keyring that a runner recorded, and so the keys of that runner's newest point."""
        boxes = [box for box, by in zip(backup_set.sealed_keys, backup_set.sealed_by, strict=True) if by == runner]
        keyrings = (await self._files.get(backup_set.set_id)).keyrings
        return any(self._box(keyring, box.recipient) == box for box in boxes[-1:] for keyring in keyrings)

    async def share(self, set_id: str, node_id: NodeId) -> None:
        """Give a set's keys to a node if it may be a standby. After a failure, which is only logged, it fetches them itself."""
        record, keyrings = self._context.state.view.vm(set_id), (await self._files.get(set_id)).keyrings
        if record is None or not keyrings or node_id == self._node_id or not self._may_be_standby(record, node_id):
            return
        if self._shared.get(set_id, {}).get(node_id) != keyrings[-1]:
            try:
                await self.hand_over(set_id, node_id)
            except FormationError as exc:
                log.info("copies.keys_not_shared", set_id=set_id, to=node_id, reason=exc.message)
            else:
                self._shared.setdefault(set_id, {})[node_id] = keyrings[-1]

    async def hand_over(self, set_id: str, node_id: NodeId) -> None:
        """Give a set's keys, if there are any, to the VM's next node. Raises `FormationError` if it does not accept them."""
        backup_set = self._context.state.view.backup_set(set_id)
        if backup_set is not None and (bundle := await self._disclose(backup_set, node_id)):
            await self.deliver(set_id, node_id, bundle)

    async def deliver(self, set_id: str, node_id: NodeId, bundle: bytes) -> None:
        """Pass on keyrings that are sealed to a node, which may be this one. Raises `FormationError` if it rejects them."""
        if node_id == self._node_id:
            await self._accept(set_id, bundle, sender="")
        else:
            await self._request(node_id, KeyRequest(set_id, "", bundle))

    async def fetch(self, set_id: str, vm_id: str) -> None:
        """Collect a set's keyrings from the reachable nodes, for a VM whose lease this node holds."""
        view, has_response = self._context.state.view, False

        async def query(node_id: NodeId) -> None:
            nonlocal has_response
            has_response = await self._fetch_from(node_id, set_id, vm_id) or has_response

        for number in range(FETCH_ROUND_COUNT):
            backup_set = view.backup_set(set_id)
            if backup_set is None or has_response:
                return
            await trio.sleep(FETCH_PAUSE_S if number else 0)
            nodes = dict.fromkeys((*_holders_of(backup_set), *(node.node_id for node in view.nodes())))
            live = [NodeId(one) for one in nodes if one != self._node_id and self._context.is_live(NodeId(one))]
            async with trio.open_nursery() as nursery:
                for node_id in live[:QUERIED_COUNT_MAX]:
                    nursery.start_soon(query, node_id)

    async def run(self) -> None:
        """Keep this node's keyrings and their sealed copies up to date, until cancelled."""
        self._keep_until_s |= dict.fromkeys(self._files.set_ids(), trio.current_time() + KEEP_AFTER_START_S)
        while True:
            await trio.sleep(SWEEP_S)
            now_s = trio.current_time()
            self._retry_at_s = {key: at_s for key, at_s in self._retry_at_s.items() if at_s > now_s}
            self._keep_until_s = {key: at_s for key, at_s in self._keep_until_s.items() if at_s > now_s}
            sets = {one.set_id: one for one in self._context.state.view.backup_sets()}
            vm_ids = [record.vm_id for record in self._context.state.view.vms()]
            standing_by = [(set_id, vm_id) for vm_id in vm_ids for set_id in self._failover_sets(vm_id, self._node_id)]
            self._fetched = {each: self._fetched[each] for each in standing_by if each in self._fetched}
            wanted = {set_id for set_id, _ in standing_by} | self._wanted_by_vms(sets.values())
            async with trio.open_nursery() as nursery:
                for set_id in self._files.set_ids():
                    nursery.start_soon(self._maintain, set_id, sets.get(set_id), set_id in wanted)
                for set_id, vm_id in standing_by:
                    nursery.start_soon(self._refresh, sets[set_id], vm_id)

    # --- maintenance ---

    async def _maintain(self, set_id: str, backup_set: BackupSet | None, is_wanted: bool) -> None:
        try:
            view = self._context.state.view
            if backup_set is None and not (view.backup_set_is_removed(set_id) or view.vm_is_deleted(set_id, Level.FINAL)):
                return
            is_sealed = backup_set is None or await self._seal_to_new_keys(backup_set)
            if is_sealed and not is_wanted:
                await self._delete(set_id)
        except FormationError as exc:
            log.warning("copies.keys_not_maintained", set_id=set_id, reason=exc.message)

    def _wanted_by_vms(self, sets: Collection[BackupSet]) -> set[str]:
        """Return the sets whose keys are needed here by a restore, a VM, or one that has not started on its next node yet."""
        view, wanted = self._context.state.view, set(self._context.ledger.vm_ids())
        held = set(self._files.set_ids())
        # An update deletes a VM to put its data back, and may then need the former standby.
        updating = {each.owner for each in view.workflows() if each.is_changing}
        for backup_set in sets:
            record = view.vm(backup_set.set_id)
            if record is None and backup_set.owner in updating:
                wanted.add(backup_set.set_id)
            if record is None or not permits(record.spec.only_on, self._node_id):
                continue
            if record.placement is None or record.placement.node_id == self._node_id or record.status.has is None:
                wanted |= {backup_set.set_id, backup_set.head.set_id if backup_set.head else ""}
        for record in view.vms():
            is_ours = record.placement is None or record.placement.node_id == self._node_id
            if is_ours and record.vm_id not in held and record.spec.named_volumes and (replaced := self._replaced_by(record)):
                wanted.add(replaced.set_id)
        for volume in view.volumes():
            placement = view.claim(volume.vm_id) if volume.taken_ms else None
            if volume.point is not None and (volume.node_id if placement is None else placement.node_id) == self._node_id:
                wanted.add(volume.point.set_id)
        needed = ((each.owner, one) for each in view.workflows() for one in each.scope.points if one.node_id == self._node_id)
        owners = {backup_set.set_id: backup_set.owner for backup_set in sets}
        return wanted | {one.point.set_id for owner, one in needed if owners.get(one.point.set_id) == owner}

    async def _seal_to_new_keys(self, backup_set: BackupSet) -> bool:
        """Record the boxes that the owner's keys lack. Returns whether the owner has no need of this node's keyrings."""
        set_id = backup_set.set_id
        recorded = without_subsumed([one for one in (await self._files.get(set_id)).keyrings if self._is_known(set_id, one)])
        boxes = [box for keyring in recorded for box in self.sealed_for(backup_set.owner, keyring)]
        missing = tuple(box for box in boxes if box not in backup_set.sealed_keys)
        if missing and self._has_room(backup_set, recorded[-1]) and self._is_due(set_id, "seal"):
            with trio.move_on_after(REQUEST_TIMEOUT_S):
                await self._context.state.append_event(KeysSealed(sealed_keys=missing[-SEALED_COUNT_MAX:]), set_id)
        return {box.recipient for box in missing} <= {box.recipient for box in backup_set.sealed_keys}

    async def _refresh(self, backup_set: BackupSet, vm_id: str) -> None:
        """As a VM's standby, fetch a set's keyrings from the VM's runner, once after each change of the sealed keys."""
        set_id, placement = backup_set.set_id, self._context.state.view.claim(vm_id)
        is_current = self._fetched.get((set_id, vm_id)) == backup_set.sealed_keys
        if is_current or placement is None or placement.node_id == self._node_id:
            return
        runner, action = NodeId(placement.node_id), f"fetch for {vm_id}"
        if self._context.is_live(runner) and self._is_due(set_id, action) and await self._fetch_from(runner, set_id, vm_id):
            self._fetched[set_id, vm_id] = backup_set.sealed_keys
            self._retry_at_s.pop((set_id, action), None)

    async def _delete(self, set_id: str) -> None:
        async with self._lock:
            if set_id in self._keep_until_s or set_id in self._context.ledger:
                return
            await self._files.put(set_id, HeldKeys())
        self._shared.pop(set_id, None)
        log.info("copies.keys_deleted", set_id=set_id)

    def _is_due(self, set_id: str, action: str) -> bool:
        is_due = (set_id, action) not in self._retry_at_s
        self._retry_at_s.setdefault((set_id, action), trio.current_time() + RETRY_PAUSE_S)
        return is_due

    # --- who may have which keys ---

    def _may_be_standby(self, record: VmRecord, node_id: str) -> bool:
        return bool(record.spec.failover_s) and self._is_permitted(record, node_id)

    def _failover_sets(self, vm_id: str, node_id: str) -> set[str]:
        """Return the sets whose keys a node needs to take a VM over from the points that it holds.

        A failover goes back to an older point if the holders of the newer ones are lost. A named volume's newest point may be
        that of a former VM. A clone only borrows its points, so its standbys get no keys of the original.
        """
        view = self._context.state.view
        record, own = view.vm(vm_id), view.backup_set(vm_id)
        if record is None or not self._may_be_standby(record, node_id):
            return set()
        held = [(vm_id, own.holders), *((vm_id, point.holders) for point in own.points)] if own else []
        volumes = (volume for volume in view.volumes_of(vm_id) if volume.vm_id == vm_id and not volume.source_name)
        held += [(each.point.set_id, point.holders) for each in volumes if each.point and (point := view.volume_point(each))]
        return {set_id for set_id, holders in held if node_id in holders}

    def _may_keep_key(self, record: VmRecord, recipient: str) -> bool:
        if recipient.startswith(_FOR_CLONE):
            return self._is_permitted(record, recipient.removeprefix(_FOR_CLONE))
        return self._may_be_standby(record, recipient)

    def _is_permitted(self, record: VmRecord, node_id: str) -> bool:
        view = self._context.state.view
        return permits(record.spec.only_on, node_id) and view.node(node_id) is not None and view.may_write(node_id)

    def is_standby(self, backup_set: BackupSet, node_id: str) -> bool:
        """Whether a node holds the current copies of a VM that may fail over to it."""
        record = self._context.state.view.vm(backup_set.set_id)
        return record is not None and node_id in _holders_of(backup_set) and self._may_be_standby(record, node_id)

    def _holds_lease(self, vm_id: str, node_id: str) -> bool:
        record = self._context.state.view.vm(vm_id, Level.FINAL)
        placement = None if record is None else record.placement
        return placement is not None and placement.node_id == node_id and placement.expires_ms > 0

    def _may_fetch(self, backup_set: BackupSet, vm_id: str, caller: str) -> bool:
        if self._holds_lease(vm_id, self._node_id) and backup_set.set_id in self._failover_sets(vm_id, caller):
            return True
        if vm_id == backup_set.set_id or is_volume_source(self._context.state.view, backup_set, vm_id):
            return self._holds_lease(vm_id, caller)
        own = self._context.state.view.backup_set(vm_id, Level.FINAL)
        is_source = own is not None and own.head is not None and own.head.set_id == backup_set.set_id
        return is_source and own is not None and own.owner == backup_set.owner and self._holds_lease(vm_id, caller)

    def _is_known(self, set_id: str, keyring: Keyring) -> bool:
        """Whether the state has this keyring, sealed to any key."""
        backup_set = self._context.state.view.backup_set(set_id)
        return backup_set is not None and any(self._box(keyring, box.recipient) == box for box in backup_set.sealed_keys)

    def _is_trusted(self, set_id: str, keyring: Keyring) -> bool:
        """Whether the owner or the last runner recorded this keyring. Any holder can record one of its own."""
        backup_set = self._context.state.view.backup_set(set_id)
        if backup_set is None or not self.is_recorded(set_id, keyring):
            return False
        authors = {"", self._node_id, *(point.runner for point in backup_set.points[-1:])}
        boxes = zip(backup_set.sealed_keys, backup_set.sealed_by, strict=True)
        return any(by in authors and self._box(keyring, box.recipient) == box for box, by in boxes)

    def _has_room(self, backup_set: BackupSet | None, keyring: Keyring) -> bool:
        """Whether the state would accept a new keyring from this node. It limits the size of a set's sealed keys."""
        if backup_set is None:
            return True
        boxes = [*zip(backup_set.sealed_keys, backup_set.sealed_by, strict=True)]
        boxes += [(box, self._node_id) for box in self.sealed_for(backup_set.owner, keyring)]
        own_bytes = sum(box_charge_of(box) for box, by in boxes if by == self._node_id)
        return (
            own_bytes <= NODE_BOXES_SIZE_MAX_BYTES
            and sum(box_charge_of(box) for box, by in boxes if by) <= BOXES_SIZE_MAX_BYTES
        )

    def _needed(self, set_id: str, keyrings: Sequence[Keyring]) -> tuple[Keyring, ...]:
        """Return the newest keyring, and the recorded ones that no other recorded one contains."""
        recorded = without_subsumed([keyring for keyring in keyrings if self._is_known(set_id, keyring)])
        return (*(keyring for keyring in recorded if keyring != keyrings[-1]), keyrings[-1])[-KEYRING_COUNT_MAX:]

    # --- other nodes ---

    async def _serve(self, caller: NodeId, payload: bytes) -> bytes:
        view = self._context.state.view
        if not (self._member_rate if view.may_write(caller) else self._peer_rate).take(caller, now_s=trio.current_time()):
            raise UnavailableError("rate limit for backup keys exceeded", hint="try again in a minute")
        request = decode(payload, KeyRequest)
        if request.bundle:
            await self._accept(request.set_id, request.bundle, sender=caller)
            return b""
        backup_set = view.backup_set(request.set_id, Level.FINAL)
        # Authorize first, so that an unauthorized caller cannot learn whether the keys are here.
        if backup_set is None or not self._may_fetch(backup_set, request.vm_id, caller):
            raise DeniedError("the caller may not have these keys in this node's state", hint="try again in a moment")
        if not (bundle := await self._disclose(backup_set, caller, user=view.vm(request.vm_id))):
            raise NotFoundError("this node does not have the keys")
        return bundle

    async def _disclose(self, backup_set: BackupSet, node_id: NodeId, *, user: VmRecord | None = None) -> bytes:
        """Seal the keyrings to a node, after recording that it knows them; empty if there are none.

        Args:
          user: the VM for which the node needs them.
        """
        if not permits(backup_set.only_on, node_id):
            raise DeniedError(
                f"{own_name(backup_set.name)} is restricted to other nodes", hint=f"formation vm show {backup_set.name}"
            )
        recipient = _FOR_CLONE + node_id if user and user.spec.clone_of else node_id
        async with self._lock:
            keyrings = (await self._files.get(backup_set.set_id)).keyrings
            # Another VM may have continued with this set's key.
            for set_id, held in await self._files.readable():
                if held.known_to and recipient not in held.known_to and held.keyrings[-1] in keyrings:
                    await self._files.put(set_id, HeldKeys(keyrings=held.keyrings, known_to=held.known_to | {recipient}))
        return seal_bundle(keyrings, node_id) if keyrings else b""

    async def _accept(self, set_id: str, bundle: bytes, *, sender: str, vm_id: str = "") -> None:
        """Store received keyrings. Unless this node is the runner already, it then creates a key before it writes.

        Args:
          vm_id: the VM for which this node requested them, if it did.
        """
        if self._context.state.view.backup_set(set_id) is None:
            # A restore sends the keys right after it has imported the set through another node.
            await self._context.state.catch_up()
        if (backup_set := self._context.state.view.backup_set(set_id)) is None:
            raise NotFoundError("the node does not know these backups", hint="try again in a moment")
        if not permits(backup_set.only_on, self._node_id):
            raise DeniedError(f"{own_name(backup_set.name)} is restricted to other nodes", hint="choose one of those nodes")
        is_runner = self._holds_lease(set_id, sender)
        keyrings = [one for one in open_bundle(bundle, self._context.key) if is_runner or self._is_known(set_id, one)]
        if not keyrings:
            raise DeniedError(f"these are not the keys of {own_name(backup_set.name)}", hint="try again in a moment")
        async with self._lock:
            # Keys that are delivered to the holder of an older point are for a move, which may outlast that point.
            if not (self.is_standby(backup_set, self._node_id) or set_id in self._failover_sets(vm_id, self._node_id)):
                self._keep_until_s[set_id] = trio.current_time() + KEEP_UNUSED_S
            held = await self._files.get(set_id)
            if not (new := [keyring for keyring in keyrings if keyring not in held.keyrings]):
                return
            is_writer = all(point.runner == self._node_id for point in backup_set.points[-1:])
            if held.known_to and is_writer and self._holds_lease(set_id, self._node_id):
                own_last = self._needed(set_id, (*new, *held.keyrings))
                await self._files.put(set_id, HeldKeys(keyrings=own_last, known_to=held.known_to))
                return
            # The runner sends its current keyring last. The generation tells which of those from others is the newest.
            ordered = [*(one for one in held.keyrings if one not in keyrings), *keyrings]
            if not is_runner:
                ordered.sort(key=lambda one: one.generation)
            await self._files.put(set_id, HeldKeys(keyrings=self._needed(set_id, ordered)))
        log.info("copies.keys_received", set_id=set_id, sender=sender or "the owner")

    async def _fetch_from(self, node_id: NodeId, set_id: str, vm_id: str) -> bool:
        try:
            bundle = await self._request(node_id, KeyRequest(set_id, vm_id, b""))
            await self._accept(set_id, bundle, sender=node_id, vm_id=vm_id)
        except FormationError as exc:
            log.debug("copies.keys_not_given", set_id=set_id, by=node_id, reason=exc.message)
            return False
        return True

    async def _request(self, node_id: NodeId, request: KeyRequest) -> bytes:
        with trio.move_on_after(REQUEST_TIMEOUT_S):
            streams, payload = self._context.streams, encode(request)
            return await streams.request(node_id, PROTOCOL, payload, response_size_max_bytes=MESSAGE_SIZE_MAX_BYTES)
        raise UnavailableError("the node did not respond in time", hint="formation node list")


def is_volume_source(view: StateView, backup_set: BackupSet, vm_id: str) -> bool:
    """Whether a set has the newest point of one of a VM's named volumes."""
    return any(
        volume.point is not None
        and (volume.vm_id, volume.owner, volume.point.set_id) == (vm_id, backup_set.owner, backup_set.set_id)
        for volume in view.volumes_of(vm_id)
    )


def _rotated(keyrings: Sequence[Keyring]) -> Keyring:
    """Add a key to the union of the keyrings, so that any point can be the next base; or to the last, if that is too large."""
    union = reduce(Keyring.merged, keyrings)
    return (union if len(union.keys) < SEALED_KEY_COUNT_MAX else keyrings[-1]).rotated()


def _holders_of(backup_set: BackupSet) -> tuple[str, ...]:
    """Return the chosen holders, and those of the newest point, which may be the only ones that have it yet."""
    return (*backup_set.holders, *(backup_set.points[-1].holders if backup_set.points else ()))
