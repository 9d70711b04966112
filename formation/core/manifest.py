"""The cluster manifest, which names a cluster and its founding voters (see docs/internals/protocol.md).

The cluster id is the SHA-256 of the genesis in deterministic CBOR, and every signature in the cluster covers it. The file is
TOML and includes the founders' signatures. A `Draft` has no keys yet; `formation demo` or `formation init` completes it. A
`Founding` has all keys but may lack signatures, and only `formation cluster` commands accept it.

New clusters sign no addresses: each founder's entry has the placeholder `/p2p/NODE_ID`, which keeps the genesis valid for the
cells and exports of 0.1.0. A file of format 2 has *hints* instead, which no signature covers and anyone may edit.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any

import msgspec

from formation.core import quorum
from formation.core.codec import Context, Verify, decode, encode, sha256, sign_value, signed_bytes, verify_ed25519
from formation.core.crypto.keys import KeyPair
from formation.core.errors import DecodeError, NotFoundError, UsageError
from formation.core.files.user_file import MissingFileError, read_user_toml
from formation.core.ids import PUBLIC_KEY_SIZE_BYTES, NetworkId, NodeId, check_label, node_id_of, public_key_of_node

FORMAT = 1
"""The format version of the genesis, and of manifest files without hints."""
HINTED_FORMAT = 2
# Larger deployments should be split into cells.
VOTER_COUNT_MAX = 31
FILE_SIZE_MAX_BYTES = 64 * 1024
# Recoveries in a row. Each adds 32 bytes to the genesis.
ANCESTOR_COUNT_MAX = 64
_COPY_HINT = "get a new copy of the manifest from a cluster member"
_FORMAT_HINT = "see peers/README.md for the format"
_FOUNDED_MS_MAX = (1 << 48) - 1
# Printable ASCII without space, quote or backslash, so that it needs no escaping in TOML, logs or tables.
_MULTIADDR = re.compile(r"/[!#-\[\]-~]+")


class Voter(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A founding member of the committee."""

    name: str
    public_key: bytes
    addresses: tuple[str, ...]
    """The voter's addresses as they were signed. Use `Manifest.addresses_of` to dial."""

    @property
    def node_id(self) -> NodeId:
        """The voter's PeerId."""
        return node_id_of(self.public_key)


class Genesis(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The part of the manifest that the founders sign."""

    format: int
    name: str
    founded_ms: int
    voters: tuple[Voter, ...]


_Hash = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
_Height = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]


class Predecessor(msgspec.Struct, array_like=True, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What a cluster that was founded by `formation cluster recover` continues."""

    ancestors: Annotated[tuple[_Hash, ...], msgspec.Meta(min_length=1, max_length=ANCESTOR_COUNT_MAX)]
    """The ids of all earlier clusters, oldest first. The last one is the predecessor."""
    last_height: _Height
    """The predecessor's newest final height that a survivor had."""
    height: _Height
    """The height of the successor's initial state."""
    root: _Hash
    """The root of that state."""


class SuccessorGenesis(Genesis, frozen=True):
    """The genesis of a cluster that starts from the state of another."""

    predecessor: Predecessor


class Signature(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """One founder's signature over the genesis."""

    public_key: bytes
    signature: bytes


class SignedGenesis(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """The manifest's wire format."""

    genesis: Genesis
    signatures: tuple[Signature, ...]


class _SignedSuccessorGenesis(SignedGenesis, frozen=True):
    genesis: SuccessorGenesis


class TrustedCommittee(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A later committee that the cluster's history must include. The keys of earlier voters cannot forge such a history."""

    epoch: Annotated[int, msgspec.Meta(ge=1, le=1 << 62)]
    hash: _Hash
    """SHA-256 of the committee's CBOR."""


@dataclass(frozen=True, slots=True)
class Hints:
    """The unsigned part of a manifest file."""

    addresses: Mapping[bytes, tuple[str, ...]] = field(default_factory=dict)
    """Founder's key → multiaddrs, which replace the signed ones."""
    trusted: TrustedCommittee | None = None

    def addresses_of(self, voter: Voter) -> tuple[str, ...]:
        """Return where a founder may be reached, if that is known."""
        return self.addresses.get(voter.public_key, without_placeholders(voter.addresses))


NO_HINTS = Hints()


def unknown_address(node_id: str) -> str:
    """Return the placeholder for a voter that must be found by its id. Founders and seats need at least one address."""
    return f"/p2p/{node_id}"


def without_placeholders(addresses: Sequence[str]) -> tuple[str, ...]:
    """Return the addresses that can be dialled."""
    return tuple(address for address in addresses if not address.startswith("/p2p/"))


def move_addresses_to_hints(voters: Sequence[Voter]) -> tuple[tuple[Voter, ...], Hints]:
    """Return the founders as a new cluster signs them, and their addresses as hints. Raises UsageError for a bad address."""
    for voter in voters:
        if not all(_MULTIADDR.fullmatch(address) for address in voter.addresses):
            raise UsageError(
                f"voter {voter.name[:63]}: addresses must be multiaddrs", hint="write it like /ip4/192.0.2.1/tcp/4700"
            )
    signed = tuple(Voter(voter.name, voter.public_key, (unknown_address(voter.node_id),)) for voter in voters)
    return signed, Hints({voter.public_key: voter.addresses for voter in voters})


class Manifest:
    """An immutable genesis with valid signatures from all its voters."""

    def __init__(
        self, genesis: Genesis, signatures: Sequence[Signature], *, verify: Verify = verify_ed25519, hints: Hints = NO_HINTS
    ) -> None:
        """Validate the genesis and its signatures, or raise UsageError."""
        _check_genesis(genesis)
        self.genesis = genesis
        self.signatures = tuple(signatures)
        self.hints = hints
        message = signed_bytes(Context.MANIFEST, network_id=self.network_id, payload=encode(genesis))
        signed = {s.public_key for s in signatures if verify(s.public_key, message, s.signature)}
        missing = [v.name for v in genesis.voters if v.public_key not in signed]
        if missing:
            raise UsageError(
                f"manifest {genesis.name!r}: no valid signature from {', '.join(missing)}",
                hint="every founding voter must sign, and must sign again after the file is edited",
            )

    @cached_property
    def network_id(self) -> NetworkId:
        """SHA-256 of the genesis."""
        return NetworkId(sha256(encode(self.genesis)))

    @property
    def predecessor(self) -> Predecessor | None:
        """What this cluster continues; None if it started empty."""
        return self.genesis.predecessor if isinstance(self.genesis, SuccessorGenesis) else None

    @property
    def ancestors(self) -> tuple[bytes, ...]:
        """The ids of the clusters that this one continues, oldest first."""
        return () if self.predecessor is None else self.predecessor.ancestors

    @property
    def mesh_id(self) -> NetworkId:
        """The id from which mesh addresses are derived. A successor keeps it, because running guests keep their addresses."""
        return NetworkId(self.ancestors[0]) if self.ancestors else self.network_id

    @property
    def protocol_suffix(self) -> str:
        """Appended to the names of the replication protocols, so that a successor and its ancestors exchange no frames."""
        return f"/{self.network_id[:8].hex()}" if self.ancestors else ""

    @property
    def name(self) -> str:
        """The cluster's display name."""
        return self.genesis.name

    @property
    def voters(self) -> tuple[Voter, ...]:
        """The founding committee, in order."""
        return self.genesis.voters

    def addresses_of(self, voter: Voter) -> tuple[str, ...]:
        """Return where a founder may be reached, if that is known."""
        return self.hints.addresses_of(voter)

    @property
    def fault_count_max(self) -> int:
        """f: the number of Byzantine voters that the founding committee tolerates."""
        return quorum.byzantine_count_max(len(self.voters))

    @property
    def offline_count_max(self) -> int:
        """The number of founding voters that may be down."""
        return quorum.offline_count_max(len(self.voters))

    @property
    def quorum_size(self) -> int:
        """The number of founding voters that form a quorum."""
        return quorum.quorum_size(len(self.voters))

    def to_toml(self) -> str:
        """Format the manifest as a file for `read_manifest`."""
        return _to_toml(self.genesis, {s.public_key: s.signature for s in self.signatures}, self.hints)

    def to_cbor(self) -> bytes:
        """Encode the manifest for `parse_manifest`."""
        return encode(SignedGenesis(self.genesis, self.signatures))


def parse_manifest(raw: bytes, *, verify: Verify = verify_ed25519) -> Manifest:
    """Decode a manifest received from a peer and verify all its signatures, or raise DecodeError."""
    # The array of a successor's genesis has a fifth element.
    is_successor = raw.startswith(b"\x82\x85")
    value = decode(raw, _SignedSuccessorGenesis if is_successor else SignedGenesis, what="manifest")
    if len(value.signatures) > VOTER_COUNT_MAX or any(len(s.signature) != 64 for s in value.signatures):
        raise DecodeError("manifest: too many signatures, or one has the wrong size")
    try:
        return Manifest(value.genesis, value.signatures, verify=verify)
    except UsageError as exc:
        raise DecodeError(exc.message) from exc


class Founding:
    """An immutable genesis that some founders may not have signed yet."""

    def __init__(self, genesis: Genesis, signatures: Sequence[Signature] = (), *, hints: Hints = NO_HINTS) -> None:
        """Validate the genesis, or raise UsageError, and classify the signatures."""
        _check_genesis(genesis)
        self.genesis = genesis
        self.hints = hints
        message = signed_bytes(Context.MANIFEST, network_id=self.network_id, payload=encode(genesis))
        self.signatures = tuple(s for s in signatures if verify_ed25519(s.public_key, message, s.signature))
        """The valid signatures."""
        good = {s.public_key for s in self.signatures}
        given = {s.public_key for s in signatures}
        self.missing = tuple(v.name for v in genesis.voters if v.public_key not in given)
        """Founders who have not signed yet."""
        self.invalid = tuple(v.name for v in genesis.voters if v.public_key in given - good)
        """Founders whose signature is invalid, usually because the file changed after they signed."""

    @cached_property
    def network_id(self) -> NetworkId:
        """SHA-256 of the genesis."""
        return NetworkId(sha256(encode(self.genesis)))

    @property
    def is_complete(self) -> bool:
        """Whether every founder has signed this genesis."""
        return not self.missing and not self.invalid

    def sign(self, key: KeyPair) -> Founding:
        """Return a copy with this founder's signature added. Raises NotFoundError if the key is not a founder's."""
        if all(voter.public_key != key.public_key for voter in self.genesis.voters):
            raise NotFoundError(
                f"{key.node_id} is not one of the founders of {self.genesis.name!r}",
                hint="the file must list this host's node id, which formation cluster node-id prints",
            )
        value = sign_value(key.sign, Context.MANIFEST, network_id=self.network_id, payload=encode(self.genesis))
        others = (s for s in self.signatures if s.public_key != key.public_key)
        return Founding(self.genesis, (*others, Signature(key.public_key, value.signature)), hints=self.hints)

    def to_toml(self) -> str:
        """Format as a file for `read_founding`, or for `read_manifest` once all founders have signed."""
        return _to_toml(self.genesis, {s.public_key: s.signature for s in self.signatures}, self.hints)


def _to_toml(genesis: Genesis, signature_of: Mapping[bytes, bytes], hints: Hints) -> str:
    is_hinted = hints.trusted is not None or any(hints.addresses_of(voter) != voter.addresses for voter in genesis.voters)
    is_complete = all(voter.public_key in signature_of for voter in genesis.voters)
    first = (
        "# A Formation cluster manifest. It contains no secrets; copy it to each node that joins."
        if is_complete
        else "# A Formation cluster manifest that its founders have not all signed yet: formation cluster sign FILE"
    )
    lines = [
        first,
        f"# network id: {sha256(encode(genesis)).hex()}",
        f"format = {HINTED_FORMAT if is_hinted else FORMAT}",
        f'name = "{genesis.name}"',
        f"founded_ms = {genesis.founded_ms}",
    ]
    if isinstance(genesis, SuccessorGenesis):
        before = genesis.predecessor
        ancestors = ", ".join(f'"{each.hex()}"' for each in before.ancestors)
        lines += ["", "[predecessor]", f"ancestors = [{ancestors}]", f"last_height = {before.last_height}"]
        lines += [f"height = {before.height}", f'root = "{before.root.hex()}"']
    if hints.trusted is not None:
        lines += ["", "[trusted]", f"epoch = {hints.trusted.epoch}", f'committee = "{hints.trusted.hash.hex()}"']
    for voter in genesis.voters:
        lines += ["", "[[voter]]", f'name = "{voter.name}"', f'node_id = "{voter.node_id}"']
        lines.append(f"addresses = {_toml_list(hints.addresses_of(voter))}")
        if is_hinted and voter.addresses != (unknown_address(voter.node_id),):
            lines.append(f"signed_addresses = {_toml_list(voter.addresses)}")
        if voter.public_key in signature_of:
            lines.append(f'signature = "{signature_of[voter.public_key].hex()}"')
    return "\n".join(lines) + "\n"


def _toml_list(addresses: Sequence[str]) -> str:
    return "[" + ", ".join(f'"{address}"' for address in addresses) + "]"


def found_network(
    name: str, *, voters: Sequence[tuple[str, KeyPair, Sequence[str]]], founded_ms: int, signs_addresses: bool = True
) -> Manifest:
    """Create and sign a manifest for voters given as (name, key, addresses). Raises UsageError if it is invalid.

    Args:
      signs_addresses: make the addresses part of the genesis, so that 0.1.0 can read the file.
    """
    founders = tuple(Voter(n, key.public_key, tuple(addresses)) for n, key, addresses in voters)
    founders, hints = (founders, NO_HINTS) if signs_addresses else move_addresses_to_hints(founders)
    genesis = Genesis(FORMAT, name, founded_ms, founders)
    network_id = NetworkId(sha256(encode(genesis)))
    signatures = [
        Signature(
            key.public_key, sign_value(key.sign, Context.MANIFEST, network_id=network_id, payload=encode(genesis)).signature
        )
        for _, key, _ in voters
    ]
    return Manifest(genesis, signatures, hints=hints)


class Draft(msgspec.Struct, frozen=True):
    """A manifest without keys: the cluster's name, and the (name, addresses) of each voter."""

    name: str
    voters: tuple[tuple[str, tuple[str, ...]], ...]


def read_manifest(path: Path) -> Manifest:
    """Read a fully signed manifest. Raises NotFoundError if the file is missing, UsageError if it is invalid."""
    genesis, signatures, hints = _read_genesis(path)
    unsigned = [v.name for v in genesis.voters if all(s.public_key != v.public_key for s in signatures)]
    if unsigned:
        raise UsageError(
            f"{path}: signature of {', '.join(unsigned)} is missing",
            hint="run formation cluster sign on the host of each founder that has not signed",
        )
    try:
        return Manifest(genesis, signatures, hints=hints)
    except UsageError as exc:
        raise UsageError(f"{path}: {exc.message}", hint=exc.hint) from exc


def read_founding(path: Path) -> Founding:
    """Read a manifest that may lack signatures. Raises the same errors as `read_manifest`."""
    genesis, signatures, hints = _read_genesis(path)
    try:
        return Founding(genesis, signatures, hints=hints)
    except UsageError as exc:
        raise UsageError(f"{path}: {exc.message}", hint=exc.hint) from exc


def _read_genesis(path: Path) -> tuple[Genesis, list[Signature], Hints]:
    document = _read_toml(path)
    rows = _voter_rows(path, document)
    voters, signatures, addresses = [], [], {}
    for index, row in enumerate(rows, start=1):
        where = f"{path}: voter {index}"
        node_id, signature_hex = row.get("node_id"), row.get("signature", "")
        if not isinstance(node_id, str) or not isinstance(signature_hex, str):
            raise UsageError(
                f"{where}: node_id or signature is missing",
                hint="this file is a draft; complete it with formation demo or formation init",
            )
        try:
            public_key, signature = public_key_of_node(node_id), bytes.fromhex(signature_hex)
        except (UsageError, ValueError) as exc:
            raise UsageError(f"{where}: {exc}", hint=_COPY_HINT) from exc
        if document["format"] == HINTED_FORMAT:
            addresses[public_key] = _addresses(where, row) if row.get("addresses", []) != [] else ()
            signed = _addresses(where, row, "signed_addresses") if "signed_addresses" in row else (unknown_address(node_id),)
        else:
            signed = _addresses(where, row)
        voters.append(Voter(_text(where, row, "name"), public_key, signed))
        if "signature" in row:
            signatures.append(Signature(public_key, signature))
    founded_ms = document.get("founded_ms")
    if not isinstance(founded_ms, int) or isinstance(founded_ms, bool):
        raise UsageError(f"{path}: founded_ms is missing or not an integer", hint=_COPY_HINT)
    fields = FORMAT, _text(str(path), document, "name"), founded_ms, tuple(voters)
    hints = Hints(addresses, _read_trusted(path, document["trusted"]) if "trusted" in document else None)
    if "predecessor" in document:
        return SuccessorGenesis(*fields, _read_predecessor(path, document["predecessor"])), signatures, hints
    return Genesis(*fields), signatures, hints


def _read_trusted(path: Path, table: Any) -> TrustedCommittee:
    try:
        return msgspec.convert([table["epoch"], bytes.fromhex(table["committee"])], TrustedCommittee)
    except (KeyError, TypeError, ValueError, msgspec.ValidationError) as exc:
        raise UsageError(f"{path}: the table [trusted] is invalid", hint=_COPY_HINT) from exc


def _read_predecessor(path: Path, table: Any) -> Predecessor:
    try:
        ancestors, root = [bytes.fromhex(each) for each in table["ancestors"]], bytes.fromhex(table["root"])
        return msgspec.convert([ancestors, table["last_height"], table["height"], root], Predecessor)
    except (KeyError, TypeError, ValueError, msgspec.ValidationError) as exc:
        raise UsageError(f"{path}: the table [predecessor] is invalid", hint=_COPY_HINT) from exc


def read_draft(path: Path) -> Draft:
    """Read a draft manifest. Raises the same errors as `read_manifest`."""
    document = _read_toml(path)
    rows = _voter_rows(path, document)
    voters = tuple(
        (_text(f"{path}: voter {i}", row, "name"), _addresses(f"{path}: voter {i}", row)) for i, row in enumerate(rows, start=1)
    )
    _check_voter_count(str(path), len(voters))
    return Draft(check_label(_text(str(path), document, "name"), what=f"{path}: name"), voters)


def _check_genesis(genesis: Genesis) -> None:
    where = f"manifest {genesis.name[:63]!r}"
    check_label(genesis.name, what="manifest name")
    if genesis.format != FORMAT:
        raise UsageError(
            f"{where}: unsupported format {genesis.format}; this version supports {FORMAT}", hint="upgrade formation"
        )
    if not 0 <= genesis.founded_ms <= _FOUNDED_MS_MAX:
        raise UsageError(f"{where}: founded_ms is out of range", hint="give milliseconds since 1970")
    _check_voter_count(where, len(genesis.voters))
    for voter in genesis.voters:
        check_label(voter.name, what=f"{where}: voter name")
        if len(voter.public_key) != PUBLIC_KEY_SIZE_BYTES:
            raise UsageError(f"{where}: voter {voter.name}: the key is not 32 bytes", hint="give an Ed25519 key")
        if not voter.addresses or not all(_MULTIADDR.fullmatch(a) for a in voter.addresses):
            raise UsageError(
                f"{where}: voter {voter.name}: addresses must be multiaddrs", hint="write it like /ip4/192.0.2.1/tcp/4700"
            )
    for what, values in (("name", [v.name for v in genesis.voters]), ("key", [str(v.node_id) for v in genesis.voters])):
        twice = sorted({v for v in values if values.count(v) > 1})
        if twice:
            raise UsageError(f"{where}: voter {what} {twice[0]} occurs twice", hint="list each voter once")


def _check_voter_count(where: str, count: int) -> None:
    if count not in range(1, VOTER_COUNT_MAX + 1):
        raise UsageError(
            f"{where}: a committee cannot have {count} voters",
            hint=f"use 1 to {VOTER_COUNT_MAX} voters (3 tolerate one that is down, 4 tolerate one that is malicious)",
        )


def _read_toml(path: Path) -> dict[str, Any]:
    try:
        document = read_user_toml(path, size_max_bytes=FILE_SIZE_MAX_BYTES, hint=_FORMAT_HINT)
    except MissingFileError as exc:
        raise NotFoundError(
            f"no manifest at {path}", hint="create one with formation init, or get the file from a cluster member"
        ) from exc
    if not document:
        raise UsageError(f"{path}: the file is empty", hint="get a new copy from a cluster member, or run formation init")
    # `true` and 1.0 equal 1 in Python.
    if type(document.get("format")) is not int or document["format"] not in (FORMAT, HINTED_FORMAT):
        raise UsageError(
            f"{path}: unsupported format {document.get('format')!r}; this version supports {FORMAT} and {HINTED_FORMAT}",
            hint="check that this file is a cluster manifest, or upgrade formation",
        )
    unknown = sorted(set(document) - {"format", "name", "founded_ms", "predecessor", "trusted", "voter"})
    if unknown:
        raise UsageError(f"{path}: unknown key {unknown[0]!r}", hint=_FORMAT_HINT)
    return document


def _voter_rows(path: Path, document: dict[str, Any]) -> list[dict[str, Any]]:
    rows = document.get("voter")
    if not isinstance(rows, list) or not rows or not all(isinstance(row, dict) for row in rows):
        raise UsageError(f"{path}: no [[voter]] table", hint=_FORMAT_HINT)
    for index, row in enumerate(rows, start=1):
        hinted = {"signed_addresses"} if document["format"] == HINTED_FORMAT else set()
        unknown = sorted(set(row) - {"name", "node_id", "addresses", "signature"} - hinted)
        if unknown:
            raise UsageError(f"{path}: voter {index}: unknown key {unknown[0]!r}", hint=_FORMAT_HINT)
    return rows


def _text(where: str, row: dict[str, Any], key: str) -> str:
    value = row.get(key)
    if not isinstance(value, str):
        raise UsageError(f"{where}: {key} is missing or not a string", hint=_FORMAT_HINT)
    return value


def _addresses(where: str, row: dict[str, Any], key: str = "addresses") -> tuple[str, ...]:
    value = row.get(key)
    if not isinstance(value, list) or not value or not all(isinstance(a, str) and _MULTIADDR.fullmatch(a) for a in value):
        raise UsageError(f"{where}: {key} must be a list of multiaddrs", hint=f'write {key} = ["/ip4/192.0.2.1/tcp/4700"]')
    return tuple(value)
