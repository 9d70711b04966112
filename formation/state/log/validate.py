"""Stateless validation of operations: form, signature, validity period and topic.

Validation looks only at an operation and its block, never at a clock or other operations, so every replica always gets the same
result. Checks that depend on state (roles, current keys, leases) happen later, in final order. An invalid operation is void and
carries the reason; its block stays valid.

Most busy blocks hold one value verb and no intents. `_validate_values` converts those in one call, at 1.0 µs
per operation instead of 1.9. Anything else goes through `_validate`, the only place that declares an operation void.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import cached_property, lru_cache
from typing import Any

import msgspec

from formation.core.clock import COUNTER_BITS, hlc_ms
from formation.core.codec import NATIVE, Verify, convert, has_defaults, sha256
from formation.core.errors import DecodeError, FormationError
from formation.core.event import (
    EVENT_BY_VERB,
    AccountRegistered,
    BackupImported,
    CopyReported,
    Event,
    ImageBuilt,
    NodeAdmitted,
    NodeAdvertised,
    NodeDismissed,
    NodeSharingSet,
    OpClass,
    PointNamed,
    PointRecorded,
    RecordKind,
    VmClaimed,
    VmDesired,
    VmLabelled,
    VmRequested,
    VmSubmitted,
    Writer,
    event_fields,
    parse_event,
)
from formation.core.event.sharing import SHARING_WRITER
from formation.core.event.vm_status import HolderEvent
from formation.core.ids import (
    PUBLIC_KEY_SIZE_BYTES,
    AccountId,
    NetworkId,
    account_id_of,
    check_digest,
    check_label,
    is_vm_id,
    node_id_of,
    public_key_of_node,
    vm_id_of,
)
from formation.core.intent import SignedIntent, is_intent_signature_valid, is_timely, parse_intent
from formation.core.linux.architecture import ARCHITECTURES
from formation.core.model.gpu import GPU_MODEL_COUNT_MAX, is_gpu_model
from formation.core.model.guest_path import check_guest_path
from formation.core.model.restriction import check_only_on
from formation.core.spec import Resources, VmSpec, VmStatus, check_distinct_guest_ports, check_single_line_env, check_vm_spec
from formation.state.crdt import INDEX_SIZE_BYTES, REMOVE_PAIR_COUNT_MAX, stamp_of
from formation.state.log.block import BLOCK_OP_COUNT_MAX, Block, Entry, ValidatedOp, lane_key
from formation.state.log.op import FIELD_COUNT as OP_FIELD_COUNT
from formation.state.log.op import check_cell_id, check_plain

# An intent can be retried for its lifetime of 10 minutes: 6,000 entries at 10 per second.
INTENT_CACHE_COUNT_MAX = 8192
# Cached account ids. Encoding base58 takes longer than applying an operation.
ACCOUNT_CACHE_COUNT_MAX = 16_384
# Far above any real machine, and keeps sums within 64 bits.
RESOURCE_MAX = 1 << 40
OBJECT_ID_LENGTH_MAX = 256
_INDEX_BYTES = tuple(index.to_bytes(INDEX_SIZE_BYTES, "big") for index in range(BLOCK_OP_COUNT_MAX))
"""Precomputed index suffixes for stamp ties."""
VALUE_KEY_LENGTH_MAX = 128
# Size limit of a node's event about itself or its VMs. Such events count against no quota, but every node stores them.
NODE_EVENT_SIZE_MAX_BYTES = 16 * 1024
_STATUS_FIELDS = frozenset(VmStatus.__struct_fields__)


class _Rule:
    """Precomputed validation data for one verb."""

    def __init__(self, cls: type[Event]) -> None:
        self.cls = cls
        self.list_type: Any = list[cls]  # type: ignore[valid-type] # made at run time: mypy sees no type in it
        self.keys = tuple(sorted(cls.__struct_fields__, key=lambda name: (len(name), name)))
        """Field names in deterministic CBOR order (shorter first). `convert` decides which are optional."""
        self.op_class = cls.op_class.value
        self.is_ordered = cls.op_class is OpClass.ORDERED
        self.topic = cls.topic.value
        self.is_delegable = cls.is_delegable
        self.is_mine = cls.writer is not Writer.ACCOUNT
        """Whether a node may write the event on its own behalf."""
        self.is_value = cls.record is RecordKind.VALUE

    @cached_property
    def later_keys(self) -> frozenset[str]:
        """The fields that a later release has added, which are encoded only if they are set. Listing them is slow."""
        return frozenset(each.name for each in msgspec.structs.fields(self.cls) if each.default is msgspec.UNSET)


class IntentVerifier:
    """Verifies intent signatures and caches the results."""

    __slots__ = ("_known", "_network_id", "_verify")

    def __init__(self, verify: Verify, *, network_id: NetworkId) -> None:
        self._verify = verify
        self._network_id = network_id
        self._known: OrderedDict[bytes, bool] = OrderedDict()

    def __call__(self, signed_intent: SignedIntent) -> bool:
        """Whether the intent is signed by the key that it names."""
        # Keyed by the whole signed bytes, not the payload digest, so that a forged copy cannot poison the genuine one.
        key = sha256(signed_intent.signed.raw)
        known = self._known.get(key)
        if known is None:
            known = self._known[key] = is_intent_signature_valid(self._verify, signed_intent, network_id=self._network_id)
            if len(self._known) > INTENT_CACHE_COUNT_MAX:
                self._known.popitem(last=False)
        return known


def object_id_of(signed_intent: SignedIntent) -> str:
    """Return the id of the object that an intent changes or creates.

    Raises:
      DecodeError: the intent names an object id that it may not choose.
    """
    intent = signed_intent.intent
    if intent.verb in (VmRequested.verb, VmSubmitted.verb):
        if intent.object_id:
            raise DecodeError("the id of a new VM is derived from its intent and cannot be chosen")
        return vm_id_of(signed_intent.digest)
    if intent.verb == AccountRegistered.verb:
        if intent.object_id not in ("", signed_intent.account_id):
            raise DecodeError("an account can only write its own record")
        return signed_intent.account_id
    return intent.object_id


def validate_block(entry: Entry, intent_holds: Callable[[SignedIntent], bool]) -> tuple[ValidatedOp, ...]:
    """Validate a block's operations. The result is cached on the entry."""
    if entry.judged is None:
        block = entry.block
        node_id = _node_of(lane_key(block.lane))
        # The common prefix of the block's stamp ties; each operation appends its index.
        tie = stamp_of(block.hlc, block.lane, block.seq, 0)[1][:-INDEX_SIZE_BYTES]
        entry.judged = _validate_values(block, node_id, tie) or tuple(
            [_validate(block, plain, index, node_id, tie, intent_holds) for index, plain in enumerate(block.ops)]
        )
    return entry.judged


def _validate_values(block: Block, node_id: str, tie: bytes) -> tuple[ValidatedOp, ...]:
    """Fast path for a block of valid value operations with one verb, under delegations. Returns () for any other block."""
    ops = block.ops
    # Untrusted input: the operations are only known to be plain CBOR values.
    first = ops[0]
    if type(first) is not list or len(first) != OP_FIELD_COUNT or type(first[1]) is not str:
        return ()
    verb = first[1]
    rule = _RULES.get(verb)
    if rule is None or not rule.is_value or has_defaults(rule.cls) or rule.topic != block.kind or not rule.is_delegable:
        return ()
    op_class, keys, is_ordered, hlc = rule.op_class, rule.keys, rule.is_ordered, block.hlc
    bodies, accounts = [], []
    for plain in ops:
        if type(plain) is not list or len(plain) != OP_FIELD_COUNT:
            return ()
        plain_class, plain_verb, object_id, body, account_key, intent = plain
        if type(account_key) is not bytes or len(account_key) != PUBLIC_KEY_SIZE_BYTES:
            return ()
        account = account_of(account_key)
        if (
            plain_class != op_class
            or plain_verb != verb
            or type(object_id) is not str
            or type(body) is not dict
            or tuple(body) != keys
            or intent is not None
            or not object_id.startswith(account + "/")
            or not 0 < len(object_id) - len(account) - 1 <= VALUE_KEY_LENGTH_MAX
            or not object_id.isprintable()
        ):
            return ()
        bodies.append(body)
        accounts.append(account)
    try:
        events = msgspec.convert(bodies, rule.list_type, builtin_types=NATIVE)
    except msgspec.ValidationError:
        return ()
    return tuple(
        [
            ValidatedOp(block, index, node_id, verb, plain[2], event, account, b"", b"", 0, (hlc, tie + end), is_ordered, "")
            for index, (plain, event, account, end) in enumerate(zip(ops, events, accounts, _INDEX_BYTES, strict=False))
        ]
    )


def _validate(
    block: Block, plain: Any, index: int, node_id: str, tie: bytes, intent_holds: Callable[[SignedIntent], bool]
) -> ValidatedOp:
    verb, object_id, account, key, digest, void, expires_ms = "", "", "", b"", b"", "", 0
    event: Event | None = None
    is_ordered = False
    stamp = (block.hlc, tie + index.to_bytes(INDEX_SIZE_BYTES, "big"))
    try:
        op_class, verb, object_id, body, account_key, intent = check_plain(plain)
        rule = _RULES.get(verb)
        if rule is None:
            raise DecodeError(f"unknown verb {verb[:40]!r}")
        if intent is None:
            if body is None or tuple(body) != tuple(key for key in rule.keys if key in body or key not in rule.later_keys):
                raise DecodeError(f"{verb}: fields are missing or not in deterministic order")
            event = (
                convert(body, rule.cls, what=verb)
                if has_defaults(rule.cls)
                else msgspec.convert(body, rule.cls, builtin_types=NATIVE)
            )
            if account_key is not None:
                account = account_of(account_key)
                if not rule.is_delegable:
                    raise DecodeError(f"{verb}: needs the account's own signature")
            elif not rule.is_mine:
                raise DecodeError("needs the signed intent of an account")
        else:
            signed_intent = parse_intent(intent)
            account, digest, stamp = account_of(signed_intent.intent.account), signed_intent.digest, signed_intent.stamp
            key, expires_ms = signed_intent.intent.key, signed_intent.intent.expires_ms
            event = validate_intent(signed_intent, at_ms=hlc_ms(block.hlc), intent_holds=intent_holds)
            if verb != signed_intent.intent.verb or object_id != object_id_of(signed_intent):
                raise DecodeError("the operation and its intent differ")
        is_ordered = rule.is_ordered
        if op_class != rule.op_class:
            raise DecodeError(f"{verb} is of class {rule.op_class}")
        if rule.topic != block.kind:
            raise DecodeError(f"{verb} in a block of kind {block.kind}")
        if rule.is_value:
            _check_value_id(object_id, account)
        else:
            check_event(event, object_id=object_id, node_id=node_id, account=account)
    # Whatever error untrusted input causes in these checks, every replica treats the operation as void.
    except (FormationError, msgspec.ValidationError, ValueError, AssertionError) as exc:
        void = str(exc)[:200] or type(exc).__name__
        verb, object_id = verb[:64], object_id[:OBJECT_ID_LENGTH_MAX]
    return ValidatedOp(block, index, node_id, verb, object_id, event, account, key, digest, expires_ms, stamp, is_ordered, void)


_node_of = lru_cache(maxsize=ACCOUNT_CACHE_COUNT_MAX)(node_id_of)


@lru_cache(maxsize=ACCOUNT_CACHE_COUNT_MAX)
def account_of(public_key: bytes) -> AccountId:
    """Return the AccountId of a 32-byte key."""
    return account_id_of(public_key)


def validate_intent(signed_intent: SignedIntent, *, at_ms: int, intent_holds: Callable[[SignedIntent], bool]) -> Event:
    """Validate an intent in a block dated `at_ms` (Unix milliseconds), and return its event.

    Raises:
      DecodeError: the intent is forged or outside its validity period, or accounts may not write the event.
    """
    if not is_timely(signed_intent.intent, at_ms=at_ms):
        raise DecodeError("the intent had expired, or is dated in the future")
    event = parse_event(signed_intent.intent.verb, signed_intent.intent.body)
    if event.writer not in (Writer.ACCOUNT, Writer.ANY):
        raise DecodeError("only a node can write this event, not an account")
    if not intent_holds(signed_intent):
        raise DecodeError("the intent's signature is invalid")
    return event


def check_event(event: Event, *, object_id: str, node_id: str, account: str) -> None:
    """Check the constraints that an event's types do not express.

    Raises:
      DecodeError, UsageError: the event is void.
    """
    if not 0 < len(object_id) <= OBJECT_ID_LENGTH_MAX:
        raise DecodeError("the object's id is empty or too long")
    writer = event.writer
    if writer is Writer.SELF and object_id != node_id:
        raise DecodeError("a node can only write its own record")
    if account and writer not in (Writer.ACCOUNT, Writer.ANY):
        raise DecodeError("only a node can write this event, not an account")
    record = event.record
    if record is RecordKind.VALUE:
        _check_value_id(object_id, account)
        return
    if record is RecordKind.VM and not is_vm_id(object_id):
        raise DecodeError("not a VM id")
    if record is RecordKind.IMAGE:
        check_digest(object_id)
    if record is RecordKind.CELL:
        check_cell_id(object_id)
    if isinstance(event, HolderEvent | VmRequested | VmDesired | VmClaimed | ImageBuilt | NodeAdvertised):
        size_bytes = _size_of(event_fields(event))
        if size_bytes > NODE_EVENT_SIZE_MAX_BYTES and isinstance(event, HolderEvent | VmClaimed | NodeAdvertised):
            raise DecodeError(f"the event has {size_bytes} bytes, the limit is {NODE_EVENT_SIZE_MAX_BYTES}")
    match event:
        case VmRequested():
            check_vm_spec(msgspec.convert(event_fields(event), VmSpec))
            if not isinstance(event, VmSubmitted):
                check_single_line_env(event.env)
                check_distinct_guest_ports(event.publish)
                for volume in event.volumes:
                    check_guest_path(volume.path, what=f"volume {volume.name}")
        case ImageBuilt():
            _check_resources(event.resources)
            if event.architecture not in (msgspec.UNSET, *(each.name for each in ARCHITECTURES)):
                raise DecodeError("the architecture is not supported")
            if event.built_by != node_id:
                raise DecodeError("built_by is another node")
        case NodeAdvertised():
            _check_resources(event.capacity)
            check_label(event.name, what="a node's name")
        case NodeAdmitted() | NodeDismissed():
            public_key_of_node(object_id)
        case PointRecorded():
            check_digest(event.image)
        case PointNamed() if event.name:
            check_label(event.name, what="a point's name")
        case BackupImported():
            check_label(event.name, what="a backup's name")
            check_digest(event.image)
            check_only_on(event.only_on)
        case VmLabelled():
            if len(event.remove) * len(event.seen) > REMOVE_PAIR_COUNT_MAX:
                raise DecodeError(f"removes more than {REMOVE_PAIR_COUNT_MAX} pairs of a label and an addition")
        case _:
            pass


def _check_value_id(object_id: str, account: str) -> None:
    # An account id contains no slash.
    start = len(account) + 1
    if not account or not object_id.startswith(account) or object_id[start - 1 : start] != "/":
        raise DecodeError("an account can only write values whose id begins with its own account id")
    if not 0 < len(object_id) - start <= VALUE_KEY_LENGTH_MAX or not object_id.isprintable():
        raise DecodeError("the value's key is empty, too long, or not printable")


def _size_of(value: Any) -> int:
    """Return the approximate size of plain values.

    Raises:
      DecodeError: an integer does not fit in 64 signed bits. CBOR allows that, but SQLite and JSON writers do not.
    """
    if isinstance(value, int):
        if not -(1 << 63) <= value < 1 << 63:
            raise DecodeError("a number is out of bounds")
    elif isinstance(value, str):
        return 1 + len(value.encode())
    elif isinstance(value, bytes):
        return 1 + len(value)
    elif isinstance(value, dict):
        return 1 + sum(map(_size_of, value)) + sum(map(_size_of, value.values()))
    elif isinstance(value, (list, tuple)):
        return 1 + sum(map(_size_of, value))
    return 1


def _check_resources(resources: Resources) -> None:
    amounts = (resources.vcpus, resources.memory_mib, resources.disk_gib, resources.pinned_cpus, *resources.gpus.values())
    if not all(0 <= amount < RESOURCE_MAX for amount in amounts):
        raise DecodeError("resources are out of bounds")
    if len(resources.gpus) > GPU_MODEL_COUNT_MAX or not all(map(is_gpu_model, resources.gpus)):
        raise DecodeError("resources list too many GPU models, or an invalid model name")


def written_fields(op: ValidatedOp) -> tuple[str, dict[str, Any]]:
    """Return (writer, fields) of a PUT or SET. The writer is a NodeId, `SHARING_WRITER`, or "" for the record's own fields."""
    event = op.event
    assert event is not None
    fields = event_fields(event)
    if not isinstance(event, HolderEvent):
        return SHARING_WRITER if isinstance(event, NodeSharingSet) else "", fields
    if isinstance(event, CopyReported):
        return op.node_id, {"copy": fields["status"]}
    kept = {name: value for name, value in fields.items() if name in _STATUS_FIELDS}
    if event.phase is None:
        # An event without a phase must not overwrite the phase's reason or the observed generation.
        del kept["generation"], kept["reason"]
    else:
        kept |= {"phase": event.phase.value, "since_ms": op.hlc >> COUNTER_BITS}
    return op.node_id, kept


_RULES = {verb: _Rule(cls) for verb, cls in EVENT_BY_VERB.items()}
