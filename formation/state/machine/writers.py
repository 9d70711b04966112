"""Which node keys may write: voters and admitted nodes, unless they are banned. Part of the final state. Pure."""

from __future__ import annotations

from formation.core.errors import UsageError
from formation.core.ids import node_id_of, public_key_of_account, public_key_of_node
from formation.state.consensus.membership import CommitteeState
from formation.state.log.block import ValidatedOp
from formation.state.machine.object_table import Item

_ADMITTED, _DISMISSED, _BANNED = "admitted", "dismissed", "banned"
BANNED_VOID = "the node's key is banned for signing conflicting messages"
# More writers than one committee can serve. Larger deployments federate cells (see docs/internals/protocol.md).
ADMITTED_COUNT_MAX = 1024
# Dismissals are remembered so that the nodes' lanes can be closed. That takes seconds, in which no honest operator dismisses
# this many.
DISMISSED_COUNT_MAX = 256


class Writers:
    """Admissions, dismissals and bans. Each change adds its item to `dirty`."""

    def __init__(self, committee: CommitteeState, dirty: set[Item]) -> None:
        self._committee = committee
        self._dirty = dirty
        self.admitted: dict[bytes, str] = {}
        """Key of an admitted node → the NodeId of the voter that admitted it."""
        self.dismissed: dict[bytes, int] = {}
        """Key of a recently dismissed node → the height of its dismissal."""
        self._ended: list[bytes] = []
        """Keys banned or dismissed since the last `take_ended`."""
        self.banned: dict[bytes, tuple[int, bytes]] = {}
        """Key that equivocated in consensus → (height, CBOR of the Equivocation)."""

    def may_write(self, public_key: bytes) -> bool:
        """Whether the key belongs to a member that is not banned."""
        return self.is_member(public_key) and public_key not in self.banned

    def may_vote(self, public_key: bytes) -> bool:
        """Whether the key is in the committee and not banned."""
        return public_key in self._committee.committee.index_of and public_key not in self.banned

    def is_member(self, public_key: bytes) -> bool:
        """Whether the key belongs to a voter or an admitted node."""
        return public_key in self._committee.committee.index_of or public_key in self.admitted

    def is_banned(self, public_key: bytes) -> bool:
        """Whether the final order has banned the key."""
        return public_key in self.banned

    def has_written(self, public_key: bytes) -> bool:
        """Whether the key was banned or recently dismissed."""
        return public_key in self.banned or public_key in self.dismissed

    def host_of(self, public_key: bytes) -> str:
        """Return the NodeId of the voter that admitted a node; "" if there is none or it no longer votes, so any voter may
        act.
        """
        host = self.admitted.get(public_key, "")
        return host if host and self.may_vote(public_key_of_node(host)) else ""

    def may_hold(self, actor: str) -> bool:
        """Whether the id names a writing node or a well-formed account. Invented ids would evade the per-holder limits."""
        try:
            return (
                self.may_write(public_key_of_node(actor))
                if not actor.startswith("did:key:")
                else bool(public_key_of_account(actor))
            )
        except UsageError:
            return False

    def admit(self, op: ValidatedOp) -> str:
        """Apply `node.admitted`; return the void reason, if any."""
        return self.admit_key(public_key_of_node(op.object_id), host=op.node_id)

    def void_admission(self, key: bytes) -> str:
        """Return why the key cannot be admitted now, or ""."""
        if self.is_banned(key):
            return BANNED_VOID
        if len(self.admitted) >= ADMITTED_COUNT_MAX:
            return f"the limit of {ADMITTED_COUNT_MAX} admitted nodes is reached"
        return "the node is already admitted" if self.host_of(key) else ""

    def admit_key(self, key: bytes, *, host: str) -> str:
        """Admit a node in the name of the voter `host`; return the void reason, if any."""
        if void := self.void_admission(key):
            return void
        self.admitted[key] = host
        self._dirty.add((_ADMITTED, node_id_of(key)))
        if self.dismissed.pop(key, None) is not None:
            self._dirty.add((_DISMISSED, node_id_of(key)))
        return ""

    def dismiss(self, op: ValidatedOp, height: int) -> str:
        """Apply `node.dismissed`; return the void reason, if any."""
        key = public_key_of_node(op.object_id)
        if self.host_of(key) not in ("", op.node_id):
            # Otherwise one Byzantine voter could dismiss every node, and so stop their VMs.
            return "only the voter that admitted the node can dismiss it"
        return self.end_admission(key, height)

    def leave(self, op: ValidatedOp, height: int) -> str:
        """Apply `node.left`; return the void reason, if any."""
        key, decision = public_key_of_node(op.node_id), self._committee.decision
        if any(seat.public_key == key for seat in (*self._committee.seats, *(decision.seats if decision else ()))):
            return "a voter must give up its seat first"
        return self.end_admission(key, height)

    def end_admission(self, key: bytes, height: int) -> str:
        """Dismiss an admitted node, on whatever authority; return the void reason, if any."""
        if self.admitted.pop(key, None) is None:
            return "the node is not admitted"
        self._dirty.add((_ADMITTED, node_id_of(key)))
        self._ended.append(key)
        self.dismissed[key] = height
        self._dirty.add((_DISMISSED, node_id_of(key)))
        if len(self.dismissed) > DISMISSED_COUNT_MAX:
            oldest = min(self.dismissed, key=lambda each: (self.dismissed[each], each))
            del self.dismissed[oldest]
            self._dirty.add((_DISMISSED, node_id_of(oldest)))
        return ""

    def ban(self, public_key: bytes, evidence: bytes, height: int) -> bool:
        """Ban a member that equivocated from writing. Return False if the key is not a member or is already banned."""
        if not self.is_member(public_key) or self.is_banned(public_key):
            return False
        self.banned[public_key] = (height, evidence)
        self._dirty.add((_BANNED, public_key.hex()))
        self._ended.append(public_key)
        return True

    def take_ended(self) -> tuple[bytes, ...]:
        """Return the keys that lost the right to write since the last call."""
        ended, self._ended = tuple(key for key in self._ended if not self.may_write(key)), []
        return ended
