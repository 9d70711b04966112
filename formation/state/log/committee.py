"""The committee of one epoch.

Of its n voters, f may be Byzantine, and any two quorums share a correct voter (see `formation.core.quorum`). Each committee
change starts a new epoch, and the signatures of acks and votes cover the epoch number.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property

import msgspec

from formation.core import quorum
from formation.core.ids import NodeId, node_id_of


class Committee(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True, dict=True):
    """The voters of one epoch."""

    epoch: int
    """0 for the founders."""
    voters: tuple[bytes, ...]
    """32-byte Ed25519 keys. A voter's index is its position here."""

    @cached_property
    def fault_count_max(self) -> int:
        """f: the number of Byzantine voters tolerated. Any f+1 voters include a correct one."""
        return quorum.byzantine_count_max(len(self.voters))

    @cached_property
    def offline_count_max(self) -> int:
        """The number of voters that may be down (n - q), Byzantine ones included."""
        return quorum.offline_count_max(len(self.voters))

    @cached_property
    def quorum_size(self) -> int:
        """q: the number of voters that form a quorum."""
        return quorum.quorum_size(len(self.voters))

    @cached_property
    def index_of(self) -> Mapping[bytes, int]:
        """Key → voter index."""
        return {key: index for index, key in enumerate(self.voters)}

    @cached_property
    def node_ids(self) -> tuple[NodeId, ...]:
        """Node ids, in committee order."""
        return tuple(map(node_id_of, self.voters))

    def leader(self, view: int) -> int:
        """Return the index of the view's leader (round robin)."""
        return view % len(self.voters)
