"""The cell directory in a root cell: name → manifest, committee and servers.

A *cell* is an ordinary cluster with its own manifest, committee, lanes and spine. A *root cell* is a cluster that records other
cells. It needs only these records, accounts and names, so an operation's cost does not depend on the number of cells.

Rules, applied in final order:

1. A name is a DNS label. The first `cell.recorded` for a free name gets it, with a fence, and its account owns the object
   `cell/NAME`. Only the owner can update, remove or transfer it. It is not a claim because a claim's note is too small.
2. The manifest's form, committee size and founder signatures are verified. A record never changes to another cluster: the
   owner must remove it first, and the new record gets a new fence.
3. The record holds the newest proven committee, and `links` advance it (`verify_links`). Readers start from that committee,
   so after an update the keys of former voters cannot deceive them. Links below the recorded epoch are skipped, so concurrent
   updates do not conflict.
4. `servers` are unverified hints. Their responses carry proofs.

The root does not guarantee that a cell's voters are honest. If more than f are Byzantine, they can show readers any state for
that cell.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from formation.core.codec import Verify
from formation.core.errors import DecodeError
from formation.core.event import CellRecorded
from formation.core.event.state import Seat
from formation.core.ids import NetworkId
from formation.core.manifest import Manifest, parse_manifest
from formation.state.consensus.links import parse_link, verify_links
from formation.state.consensus.membership import dump_seats, load_seats
from formation.state.log.committee import Committee
from formation.state.machine.claims import Fence

# At 4 KiB per record, the directory takes 64 MiB of the root's state.
CELL_COUNT_MAX = 16_384


@dataclass(frozen=True, slots=True, kw_only=True)
class CellRecord:
    """The root's record of a cell."""

    fence: Fence
    """(height, index) at which the name was granted."""
    manifest_raw: bytes
    """CBOR of the cell's SignedGenesis."""
    network_id: NetworkId
    committee: Committee
    """The newest proven committee."""
    servers: tuple[Seat, ...]
    charged: int
    """Bytes charged to the owner's quota."""


class RecordedCell:
    """A named cell record with a lazily parsed manifest."""

    def __init__(self, name: str, record: CellRecord) -> None:
        self.name = name
        self.record = record

    @cached_property
    def manifest(self) -> Manifest:
        """The cell's manifest. Its signatures were verified when it was recorded."""
        return parse_manifest(self.record.manifest_raw, verify=lambda *_: True)

    @property
    def servers(self) -> tuple[Seat, ...]:
        """The servers to query: the recorded ones, or else the founders."""
        founders = (Seat(voter.name, voter.public_key, voter.addresses) for voter in self.manifest.voters)
        return self.record.servers or tuple(founders)


def check_servers(servers: Iterable[Seat]) -> None:
    """Check that server names are printable and addresses look like multiaddrs.

    Raises:
      DecodeError: a server is invalid.
    """
    for seat in servers:
        if not seat.name.isprintable() or not all(
            a.startswith("/") and a.isascii() and a.isprintable() and " " not in a for a in seat.addresses
        ):
            raise DecodeError(f"server {seat.name[:63]!r}: the name is not printable, or an address is not a multiaddr")


def newer_committee(known: Committee, links: Iterable[bytes], *, verify: Verify, network_id: NetworkId) -> Committee:
    """Follow links from a known committee to the newest, skipping older links.

    Raises:
      DecodeError: a link is malformed, out of sequence, or not signed by a quorum.
    """
    fresh = [link for link in map(parse_link, links) if link.epoch >= known.epoch]
    return verify_links(known, fresh, verify=verify, network_id=network_id)


def make_record(event: CellRecorded, before: CellRecord | None, *, fence: Fence, verify: Verify) -> CellRecord:
    """Create or update a record from an event.

    Raises:
      DecodeError: the manifest is invalid or belongs to another cluster, or a link is invalid.
    """
    if before is None or event.manifest != before.manifest_raw:
        manifest = parse_manifest(event.manifest, verify=verify)
        network_id = manifest.network_id
        known = Committee(0, tuple(voter.public_key for voter in manifest.voters))
    if before is not None:
        if event.manifest != before.manifest_raw and network_id != before.network_id:
            raise DecodeError("the name belongs to another cluster: remove that record first")
        network_id, known, fence = before.network_id, before.committee, before.fence
    check_servers(event.servers)
    committee = newer_committee(known, event.links, verify=verify, network_id=network_id)
    return CellRecord(
        fence=fence,
        manifest_raw=event.manifest,
        network_id=network_id,
        committee=committee,
        servers=event.servers,
        charged=1024 + len(event.manifest) + 40 * len(committee.voters) + 512 * len(event.servers),
    )


class NetworkCells:
    """Final-state section with all cell records, by name."""

    __slots__ = ("_records", "dirty")

    name = "cells"

    def __init__(self) -> None:
        self.dirty: set[str] = set()
        """Names changed since the caller last cleared this set."""
        self._records: dict[str, CellRecord] = {}

    def get(self, name: str) -> CellRecord | None:
        """Return a cell's record."""
        return self._records.get(name)

    def put(self, name: str, record: CellRecord) -> None:
        """Store a record from `make_record`."""
        self._records[name] = record
        self.dirty.add(name)

    def remove(self, name: str) -> CellRecord | None:
        """Remove and return a cell's record."""
        record = self._records.pop(name, None)
        if record is not None:
            self.dirty.add(name)
        return record

    @property
    def is_full(self) -> bool:
        """Whether the limit on cells is reached."""
        return len(self._records) >= CELL_COUNT_MAX

    def ids(self) -> Iterable[str]:
        """Return all names."""
        return self._records.keys()

    def dump(self, identity: str) -> list[Any] | None:
        """Return [height, index, manifest, [epoch, [key…]], [seat…], bytes charged], or None for an unknown name."""
        record = self._records.get(identity)
        return None if record is None else dump_record(record)

    def load(self, identity: str, value: list[Any]) -> None:
        """Load a value produced by `dump`."""
        self.put(identity, load_record(value))


def dump_record(record: CellRecord) -> list[Any]:
    """Return a record in the format of `NetworkCells.dump`."""
    committee = [record.committee.epoch, list(record.committee.voters)]
    return [*record.fence, record.manifest_raw, committee, dump_seats(record.servers), record.charged]


def load_record(value: list[Any]) -> CellRecord:
    """Load a value produced by `dump_record`. It must come from a trusted state, since no signatures are verified.

    Raises:
      DecodeError: the format is unknown, so the root runs another version.
    """
    try:
        height, index, raw, (epoch, voters), servers, charged = value
        return CellRecord(
            fence=(height, index),
            manifest_raw=raw,
            network_id=parse_manifest(raw, verify=lambda *_: True).network_id,
            committee=Committee(epoch, tuple(voters)),
            servers=load_seats(servers),
            charged=charged,
        )
    except (AttributeError, TypeError, ValueError) as exc:
        raise DecodeError("invalid cell record: the root cell may run a different version") from exc
