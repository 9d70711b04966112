"""The journal record of a node that may have signed more than its store shows. Pure."""

from __future__ import annotations

import msgspec

from formation.core.codec import encode
from formation.state.replica.journal import JournalKind
from formation.state.store.interface import Record


class Abstention(msgspec.Struct, array_like=True, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """While this is in force, the replica signs no ack, vote, proposal or freeze. `state.sync.rejoin` ends it."""

    height: int
    """The highest height that the damaged store showed to be final."""
    blocks: tuple[bytes, ...] = ()
    """The blocks that followed the damage. They can join their lanes once a member has supplied the missing ones."""
    acks: tuple[bytes, ...] = ()
    peers: tuple[str, ...] = ()
    """The nodes in the address book, if the store's end is lost. Any of them may have become a member or voter by then."""

    def record(self) -> Record:
        """Return the record that puts it in force."""
        return Record(JournalKind.ABSTENTION, encode(self))
