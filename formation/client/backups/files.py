"""Verifies an exported file with the owner's key as it passes through the client, and extracts its disks without a cluster."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import IO

from formation.backup.archive import ArchiveReader, Header, Kind, Record
from formation.backup.attachment import Attachment, StoredContainer, decode_attachment
from formation.backup.cipher import Cipher
from formation.backup.ext4.check import replay_journal
from formation.backup.ext4.service_root import reduce_root
from formation.backup.ext4.tool import check_sandbox
from formation.backup.extract import extract_file, extract_service
from formation.backup.index import decrypt_root
from formation.backup.keyring import SEALED_KEY_COUNT_MAX, Keyring, seal_keyring
from formation.backup.own_root import OwnRoot
from formation.backup.reader import PointManifest, read_manifest, restore_disk, verify_object
from formation.backup.store import ObjectStore
from formation.client.copies.contents import invalid_content, unseal
from formation.core.crypto.keys import KeyPair
from formation.core.errors import DecodeError, HostError, UsageError
from formation.core.event.copies import SEALED_COUNT_MAX
from formation.core.files.atomic_write import disk_errors, publish_directory
from formation.core.model.copies import SealedKeys
from formation.core.spec import ROOT_DISK

READ_SIZE_BYTES = 1024 * 1024

OnProgress = Callable[[str, int, int], None]
"""Receives the activity, and the bytes done and in total. The total is 0 if it is unknown."""


def no_progress(_activity: str, _done_bytes: int, _total_bytes: int) -> None:
    """Ignore progress."""


def read_chunks(source: IO[bytes], what: str) -> Iterator[bytes]:
    """Yield a file's content. An OSError becomes a UsageError, which the HTTP client does not mistake for its own."""
    try:
        yield from iter(partial(source.read, READ_SIZE_BYTES), b"")
    except OSError as exc:
        raise UsageError(f"cannot read {what}: {exc.strerror}", hint="check the disk that it is on") from exc


def sealed_to(keyring: Keyring, public_keys: Sequence[bytes]) -> tuple[SealedKeys, ...]:
    """Seal a point's keys to other keys. A VM with a long history has more of them than fit into one box."""
    keys = keyring.keys
    parts = [Keyring(keys[at : at + SEALED_KEY_COUNT_MAX]) for at in range(0, len(keys), SEALED_KEY_COUNT_MAX)]
    # The newest generations come last.
    return tuple(seal_keyring(part, key) for part in parts[-(SEALED_COUNT_MAX // len(public_keys)) :] for key in public_keys)


class VerifiedFile:
    """An exported file that is read once, from start to end. Creating it reads as far as the root object.

    Raises:
      UsageError: the file is not a backup, or is damaged or truncated.
      DeniedError: the key does not open it.
    """

    header: Header
    keyring: Keyring
    manifest: PointManifest
    attachment: Attachment

    def __init__(self, chunks: Iterable[bytes], key: KeyPair, *, what: str) -> None:
        self._what, self._reader = what, ArchiveReader(what=what)
        self._rest = self._parse(chunks)
        start, records = bytearray(), list[Record]()
        while len(records) < 2:
            chunk, more = next(self._rest)
            start += chunk
            records += more
        self._start = (bytes(start), records)
        self.header = self._reader.header
        self.keyring = unseal(self.header.sealed_keys, key, what=what)
        with invalid_content(what):
            self.manifest = read_manifest(records[1].data, self.keyring)
            self.attachment = decode_attachment(self.manifest.attachment)
            # The header is not authenticated, and another image would get the VM's disks and secrets.
            if self.attachment.spec.image != self.header.image:
                raise DecodeError("its image is not the one that the VM ran")

    @property
    def service(self) -> StoredContainer | None:
        """The service under whose name a point of an app VM was exported. The file then has that service's image."""
        return self.attachment.container(self.header.name)

    @property
    def container_id(self) -> str:
        """The id under which an app VM's root disk has the files of the exported service; empty for any other file."""
        return self.service.vm_id if self.service else self.attachment.container_id

    @property
    def has_shared_root(self) -> bool:
        """Whether it has one service, and the root disk of an app VM."""
        return bool(self.container_id) and ROOT_DISK in dict(self.manifest.disks)

    @property
    def root_data(self) -> bytes:
        """The root object."""
        return self._start[1][1].data

    def extracted(self, key: KeyPair, *, image: str) -> VerifiedFile:
        """Return a file with only the service that the header names. Reading it reads this one."""
        extract = extract_service(self.root_data, self.keyring, name=self.header.name, image=image)
        return VerifiedFile(extract_file(extract, self.header, self._records()), key, what=self._what)

    def own_root(self, folder: Path, on_progress: OnProgress) -> OwnRoot:
        """Read an extract as far as its root disk, and reduce that in an empty directory. Raises `FormationError`."""
        records = (record for _, some in self.read("reading its root", on_progress) for record in some)
        with closing(self._rest):
            check_sandbox()
            return OwnRoot.build(islice(records, 1, None), self.keyring, self.container_id, folder)

    def with_root(self, own: OwnRoot, key: KeyPair) -> VerifiedFile:
        """Return an extract with another root disk. Reading it reads this one."""
        return VerifiedFile(own.put_into(self.header, islice(self._records(), 1, None), self.keyring), key, what=self._what)

    def is_extract_of(self, root_data: bytes, *, name: str, image: str) -> bool:
        """Whether it is a service's part of this root. The ids may differ, because another zstd version may have written it."""
        cipher, expected = Cipher(self.keyring), extract_service(root_data, self.keyring, name=name, image=image)
        return decrypt_root(cipher, expected.root_data) == decrypt_root(cipher, self.root_data)

    def read(self, activity: str, on_progress: OnProgress) -> Iterator[tuple[bytes, list[Record]]]:
        """Yield the file in pieces, each with the records that it completes, after decrypting the objects among them."""
        done_bytes, total_bytes = 0, self.header.size_bytes + self.header.image_size_bytes
        cipher = Cipher(self.keyring)
        for chunk, records in chain([self._start], self._rest):
            with invalid_content(self._what):
                for record in records:
                    if record.kind is Kind.OBJECT:
                        verify_object(record.data, cipher)
            done_bytes += len(chunk)
            on_progress(activity, done_bytes, max(done_bytes, total_bytes))
            yield chunk, records

    def _records(self) -> Iterator[Record]:
        return (record for _, some in chain([self._start], self._rest) for record in some)

    def _parse(self, chunks: Iterable[bytes]) -> Generator[tuple[bytes, list[Record]], None, None]:
        for chunk in chunks:
            yield chunk, self._reader.feed(chunk)
        self._reader.finish()


def extract_disks(file: VerifiedFile, directory: Path, on_progress: OnProgress = no_progress) -> list[Path]:
    """Create `directory` with the point's disks as sparse raw files, and its image as `image.tar`. Return their paths.

    The directory appears only when it is complete.
    """
    with disk_errors(directory):
        work = Path(tempfile.mkdtemp(prefix=f".{directory.name}.", dir=directory.absolute().parent))
        try:
            store, result = ObjectStore(work / "objects"), work / "result"
            result.mkdir(mode=0o700)
            for _, records in file.read("reading", on_progress):
                for kind, data in records:
                    if kind is Kind.OBJECT:
                        store.put(data)
                    elif kind is Kind.IMAGE:
                        with (result / "image.tar").open("ab") as image:
                            image.write(data)
            for name, _ in file.manifest.disks:
                target = result / ("disk.raw" if name == ROOT_DISK else f"volume-{name}.raw")
                with invalid_content(f"disk {name}"):
                    restore_disk(
                        store, file.keyring, file.header.root, name, target, lambda *done: on_progress("writing", *done)
                    )
                # Without e2fsck, or with a damaged journal, the image is still what its owner needs.
                with target.open("rb") as disk, suppress(HostError), invalid_content(f"disk {name}"):
                    if replay_journal(disk.fileno()) and name == ROOT_DISK and file.container_id:
                        reduce_root(disk.fileno(), file.container_id)
            publish_directory(result, directory)
        finally:
            shutil.rmtree(work, ignore_errors=True)
        return sorted(directory.iterdir())
