"""The record of one backup: an app's release and secrets, and the trees that have its volumes and images.

It is encrypted with its writer's key, which is sealed to the owner. Anyone can seal a key, so the owner also signs this one.
Fields are stored by name, and one that a later release adds takes its default.
"""

from __future__ import annotations

import hmac
import os
from collections.abc import Sequence
from typing import Annotated

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from formation.backup.keyring import Keyring, seal_keyring
from formation.backup.target.history import Schedule
from formation.backup.target.key_box import KeyBox
from formation.backup.target.location import Access
from formation.core.app import AppRelease, to_older_service, without_newer_fields, without_project
from formation.core.codec import decode, encode, verify_ed25519
from formation.core.crypto.keys import KeyPair
from formation.core.errors import DecodeError
from formation.core.model.copies import BackupSet, ObjectId, Point, SealedKeys
from formation.core.model.saved_settings import SavedSettings
from formation.core.model.volume import VolumeRecord
from formation.core.spec import VolumeSpec
from formation.core.spec.architectures import architecture_of
from formation.core.units import MIB

# A typical one takes 20 KiB. The rest is for secrets, which may have 2 MiB for each service.
RECORD_SIZE_MAX_BYTES = 32 * MIB

_Key = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
_Signature = Annotated[bytes, msgspec.Meta(min_length=64, max_length=64)]
ImageFiles = dict[Annotated[str, msgspec.Meta(pattern=r"\A(oci-layout|index\.json|blobs/sha256/[0-9a-f]{64})\Z")], ObjectId]
"""The root of each file of an image's OCI layout."""


class WriterKey(msgspec.Struct, frozen=True, kw_only=True):
    """The key with which one node encrypts one account's records and images. It opens neither volumes nor secrets."""

    secret: _Key
    signer: _Key
    signature: _Signature

    @classmethod
    def derive(cls, key: KeyPair, node_id: str) -> WriterKey:
        """Return the same key each time, so that a target that is added again continues its backups."""
        secret = hmac.digest(key.seed, encode(["formation backup target 1", node_id]), "sha256")
        return cls(secret=secret, signer=key.public_key, signature=key.sign(_statement(secret)))

    @property
    def writer(self) -> str:
        """The part of file names that tells writers apart."""
        return _derive(self.secret, "name")[:8].hex()

    @property
    def keyring(self) -> Keyring:
        """The key of the images' objects."""
        return Keyring(((1, self.secret),))

    def __repr__(self) -> str:
        return f"WriterKey({self.writer})"


class SavedVolume(msgspec.Struct, frozen=True, kw_only=True):
    """A named volume, and the point that has it."""

    name: str
    size_gib: int
    set_id: str
    root: ObjectId
    taken_ms: int
    size_bytes: int
    image: str
    sealed_keys: tuple[SealedKeys, ...]
    is_growing: bool = False
    architecture: str = ""
    """That of its data, if no service of the release tells it."""
    data_bytes: int | None = None
    """The stored size of this volume alone, whereas `size_bytes` is that of its whole point. None: not known."""
    token: str = ""
    """Identifies the capture to the VM's hypervisor, so that the next backup reads only the changes."""
    volume_id: str = ""
    """Tells the volume from an earlier one of the same name. Empty: not known."""
    key_box: KeyBox | None = None
    """Lets the next backup keep its blocks, even if another VM has the volume by then."""

    @classmethod
    def of(cls, volume: VolumeSpec | VolumeRecord, backups: BackupSet, point: Point) -> SavedVolume:
        """Describe a volume in a point of the cluster."""
        fields = {each: getattr(point, each) for each in ("root", "taken_ms", "size_bytes", "image")}
        fields |= {"name": volume.name, "size_gib": volume.size_gib, "is_growing": bool(volume.is_growing)}
        fields["architecture"] = architecture_of(volume) if isinstance(volume, VolumeRecord) else ""
        return cls(set_id=backups.set_id, sealed_keys=backups.sealed_keys, **fields)


class FolderSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """A restic snapshot of a host folder."""

    id: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{64}\Z")]
    started_ms: int
    ended_ms: int
    size_bytes: int
    file_count: int
    unread_count: int = 0
    """How many files and directories could not be read."""
    identity: str = ""
    """The folder's inode and its generation, which tell an emptied folder from another directory in its place."""
    mount_points: tuple[str, ...] = ()
    """Those inside the folder, relative to it."""


class FolderRepository(msgspec.Struct, frozen=True, kw_only=True):
    """The restic repository in which one writer stores the folders of one node."""

    name: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{16}\.[0-9a-f]{16}\Z")]
    essentials: dict[str, bytes] = {}
    """Copies of its `config` and its key file, because damage to either would lose everything."""
    damaged: tuple[str, ...] = ()
    """The files in it that were known to be damaged."""


class SavedFolder(msgspec.Struct, frozen=True, kw_only=True):
    """A host folder of the app. Without `snapshots`, `mirrored` and an `error`, its owner has left it out."""

    path: str
    share: str
    node_id: str
    mount_point: str = "/"
    """The mount point of the file system that contained the folder."""
    repository: FolderRepository | None = None
    snapshots: tuple[FolderSnapshot, ...] = ()
    """The newest one and, if that lacks files, the last complete one. After an `error` they may be an earlier backup's."""
    sent_bytes: int = 0
    error: str = ""
    hint: str = ""
    is_target_full: bool = False
    kind: str = ""
    """Its `FolderKind`, if it had one."""
    mirrored: tuple[str, ...] = ()
    """The paths in it that the app's mirror has, at the moment of the volumes. An empty one is the whole folder."""
    mirror_directory: str = ""
    """Where its root is in the mirror. For a host file, that is the file."""
    mirrored_mount_points: tuple[str, ...] = ()
    """The paths in it whose mirrored files were on a file system of their own."""

    @property
    def is_mirrored(self) -> bool:
        """Whether the mirror has all of it, so that it needs no snapshot."""
        return self.mirrored == ("",)


class SavedTarget(msgspec.Struct, frozen=True, kw_only=True):
    """A backup target of the node that wrote the record."""

    name: str
    access: Access
    schedule: Schedule
    verify_limit_bytes: int | None = None
    away_s: int | None = None
    drill_every_s: int = 0
    has_record: bool = False
    """Whether the record was written to this target, which is therefore wherever the record is found."""


class AppBackup(msgspec.Struct, frozen=True, kw_only=True):
    """All that brings an app back."""

    app: str
    taken_ms: int
    release: AppRelease
    volumes: tuple[SavedVolume, ...]
    succeeded: tuple[str, ...] = ()
    """The jobs whose effects are in the volumes."""
    images: dict[str, ImageFiles] = {}
    secrets: dict[str, tuple[bytes, ...]] = {}
    """Maps a secret's digest to one sealed box for each of the owner's keys."""
    node_name: str = ""
    """The machine that wrote the backup. Version 0.3.0 did not record it."""
    warnings: tuple[str, ...] = ()
    """Each guarantee that this backup does not give, as a sentence for its owner."""
    pause_ms: int = 0
    """How long the app's writes waited for the capture."""
    folders: tuple[SavedFolder, ...] = ()
    settings: SavedSettings | None = None
    """Version 0.4.0 did not record them, and the cluster's points have none."""
    targets: tuple[SavedTarget, ...] = ()

    @property
    def roots(self) -> set[bytes]:
        """The trees that it needs."""
        return {*(volume.root for volume in self.volumes), *(root for files in self.images.values() for root in files.values())}


class Envelope(msgspec.Struct, frozen=True, kw_only=True):
    """A record as it is stored."""

    sealed_keys: Annotated[tuple[SealedKeys, ...], msgspec.Meta(max_length=8)]
    signer: _Key
    signature: _Signature
    nonce: Annotated[bytes, msgspec.Meta(min_length=12, max_length=12)]
    content: bytes

    @classmethod
    def parse(cls, data: bytes) -> Envelope:
        """Raise `DecodeError` for anything else."""
        return decode(data, cls, what="backup record")

    def open(self, keyring: Keyring) -> AppBackup:
        """Decrypt the record and verify its signature, or raise `DecodeError`. The caller decides whether to trust `signer`."""
        secret = keyring.keys[0][1]
        try:
            if not verify_ed25519(self.signer, _statement(secret), self.signature):
                raise InvalidTag
            return _decode_backup(AESGCM(_derive(secret, "record")).decrypt(self.nonce, self.content, None))
        except InvalidTag as exc:
            raise DecodeError("backup record: authentication failed") from exc
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as exc:
            raise DecodeError(f"backup record: {exc}", hint="if a newer version wrote it, upgrade Formation") from exc


def encode_record(backup: AppBackup, key: WriterKey, recipients: Sequence[bytes], older: AppRelease | None = None) -> bytes:
    """Encrypt a record for the owner's public keys. Clients before version 0.4.0 restore `older`, if that is given."""
    nonce, sealed_keys = os.urandom(12), tuple(seal_keyring(key.keyring, recipient) for recipient in recipients)
    content = AESGCM(_derive(key.secret, "record")).encrypt(nonce, _encode_backup(backup, older), None)
    return encode(Envelope(sealed_keys=sealed_keys, signer=key.signer, signature=key.signature, nonce=nonce, content=content))


class _Additions(msgspec.Struct, frozen=True):
    exact_release: AppRelease | None = None
    """The release, if `release` has it in the form that clients before version 0.4.0 can restore."""
    project: str | msgspec.UnsetType = msgspec.UNSET
    """That field of the release, which clients before version 0.5.0 would reject there."""


def _encode_backup(backup: AppBackup, older: AppRelease | None) -> bytes:
    exact = without_project(backup.release)
    older = older or msgspec.structs.replace(exact, services=tuple(map(to_older_service, exact.services)))
    older = without_project(without_newer_fields(older))
    fields = msgspec.structs.asdict(backup) | {"release": older}
    if older != exact:
        fields["exact_release"] = exact
    if backup.release.project:
        fields["project"] = backup.release.project
    return msgspec.json.encode(fields)


def _decode_backup(data: bytes) -> AppBackup:
    backup, additions = msgspec.json.decode(data, type=AppBackup), msgspec.json.decode(data, type=_Additions)
    release = msgspec.structs.replace(additions.exact_release or backup.release, project=additions.project)
    return msgspec.structs.replace(backup, release=release)


def folder_password(keyring: Keyring, repository: str) -> str:
    """Return the password of one of a writer's restic repositories. It opens nothing else."""
    return _derive(keyring.keys[0][1], f"folders {repository}").hex()


def _derive(secret: bytes, purpose: str) -> bytes:
    return hmac.digest(secret, purpose.encode(), "sha256")


def _statement(secret: bytes) -> bytes:
    return b"formation backup writer 1" + _derive(secret, "id")
