"""A folder's directory in the mirror, as a worker reaches it. What the guest sends is untrusted."""

from __future__ import annotations

import errno
import stat
import struct
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple, Protocol

import msgspec

from formation.core.errors import DecodeError, HostError
from formation.core.trees.entries import Entry, join, shown
from formation.core.trees.wire import (
    BLOCK_SIZE_BYTES,
    NAME_SIZE_MAX_BYTES,
    NO_ENTRY,
    Decoder,
    Message,
    Op,
    decode_attributes,
    encode,
)
from formation.core.units import MIB
from formation.vmm.disks.mirrors.messages import Status, status_path

# The description of a tree is in memory, at about 500 bytes for each entry.
ENTRY_COUNT_MAX = 2_000_000
CHUNK_SIZE_BYTES = 256 * 1024
# The guest's failure shows only in a response.
UNCONFIRMED_SIZE_MAX_BYTES = 32 * MIB
# Nobody reads the responses while requests are sent, so those must fit the guest's input window.
REQUESTS_SIZE_MAX_BYTES = 32 * 1024
_VALUE_SIZE = struct.Struct("<I")
_WITH_ATTRIBUTES = Entry(mode=1)

Attributes = Mapping[bytes, bytes]
"""Extended attributes, which include ACLs."""


class Pipe(Protocol):
    """The standard input and output of `agent volumes tree`."""

    def send(self, data: bytes) -> None:
        """Write whole messages."""

    def receive(self) -> bytes:
        """Wait for output."""

    def report(self, done_bytes: int) -> None:
        """Show that the work advances."""


class MirrorFullError(HostError):
    """The mirror has no space for a folder."""


class Saved(NamedTuple):
    """An entry of the mirror."""

    entry: Entry
    attributes: Attributes | None
    """None: the guest is too old to tell."""


class Remote:
    """Paths are relative to the folder. A request may raise the failure of an earlier one."""

    def __init__(self, pipe: Pipe, share: str) -> None:
        self.pipe, self._share = pipe, share
        self._files = f"{share}/files".encode()
        self._unsent, self._decoder, self._received = bytearray(), Decoder(), deque[Message]()
        self.sent_bytes = self._confirmed_bytes = 0

    def change(self, op: Op, path: bytes, data: bytes = b"", *, entry: Entry = NO_ENTRY, size: int | None = None) -> None:
        """Request a change of one of the folder's paths. `data` of a LINK is such a path too."""
        data = self._name(data) if op is Op.LINK else data
        self._send(encode(op, self._name(path), data, entry=entry, size=size))

    def write(self, offset: int, block: bytes) -> None:
        """Write to the file that was opened last."""
        self._send(encode(Op.BLOCK, data=block, size=offset))

    def write_status(self, status: Status) -> None:
        """Replace the folder's status, after all earlier changes and before all later ones are on the disk."""
        data = msgspec.json.encode(status)
        self._send(encode(Op.SYNC))
        self._send(encode(Op.MAKE, self._share.encode(), entry=Entry(stat.S_IFDIR | 0o700)))
        self._send(encode(Op.OPEN, status_path(self._share), size=0))
        for offset in range(0, len(data), BLOCK_SIZE_BYTES):
            self.write(offset, data[offset : offset + BLOCK_SIZE_BYTES])
        self._send(encode(Op.CLOSE, size=len(data)))
        self._send(encode(Op.SYNC))

    def wait(self) -> None:
        """Wait until all requests have succeeded."""
        if self._confirmed_bytes == self.sent_bytes:
            return
        self._unsent += encode(Op.END)
        self._confirmed_bytes = self.sent_bytes
        if next(self._response(), None) is not None:
            raise DecodeError("the guest has sent a response without a request")

    def list_tree(self) -> dict[bytes, Saved]:
        """Describe all that the mirror has of the folder."""
        tree: dict[bytes, Saved] = {}
        for root, response in self._responses(Op.STAT, [b""]):
            for message in response:
                tree[root] = _saved(message)
        directories = [path for path, saved in tree.items() if saved.entry.is_directory]
        while directories:
            level, directories = directories, []
            for directory, response in self._responses(Op.LIST, level):
                for message in response:
                    path = join(directory, _checked_name(message.name))
                    if path in tree or len(tree) >= ENTRY_COUNT_MAX or len(path) > NAME_SIZE_MAX_BYTES:
                        raise DecodeError("the guest has sent an invalid listing")
                    tree[path] = _saved(message)
                    if message.entry.is_directory:
                        directories.append(path)
        return tree

    def read(self, paths: Sequence[bytes]) -> Iterator[tuple[bytes, Iterator[Message]]]:
        """Yield each regular file with its ENTRY and BLOCKs, which the caller must read to their end."""
        return self._responses(Op.READ, paths)

    def _name(self, path: bytes) -> bytes:
        if len(name := join(self._files, path)) > NAME_SIZE_MAX_BYTES:
            raise HostError(f"the path {shown(path[:100])}… is too long", hint="shorten it")
        return name

    def _send(self, message: bytes) -> None:
        self._unsent += message
        self.sent_bytes += len(message)
        if self.sent_bytes - self._confirmed_bytes >= UNCONFIRMED_SIZE_MAX_BYTES:
            self.wait()
        elif len(self._unsent) >= CHUNK_SIZE_BYTES:
            self._flush()

    def _flush(self) -> None:
        if self._unsent:
            self.pipe.send(bytes(self._unsent))
            self._unsent.clear()

    def _responses(self, op: Op, paths: Sequence[bytes]) -> Iterator[tuple[bytes, Iterator[Message]]]:
        self.wait()
        rest = deque(paths)
        while rest:
            asked = []
            while rest and len(self._unsent) < REQUESTS_SIZE_MAX_BYTES:
                asked.append(rest.popleft())
                self._unsent += encode(op, self._name(asked[-1]), entry=_WITH_ATTRIBUTES, size=ENTRY_COUNT_MAX)
            for path in asked:
                yield path, self._response()

    def _response(self) -> Iterator[Message]:
        self._flush()
        while True:
            while not self._received:
                self._received += self._decoder.feed(self.pipe.receive())
            if (message := self._received.popleft()).op is Op.END:
                return
            if message.op is Op.FAILURE:
                raise failure_of(message)
            yield message


def failure_of(message: Message) -> HostError:
    """Return the error for the guest's FAILURE."""
    if message.entry.mode in (errno.ENOSPC, errno.EDQUOT):
        return MirrorFullError("the app has no space for a copy of it", hint="free space on the disk of the node's data")
    return HostError(f"the guest cannot access its copy: {shown(message.data[:100])}", hint="formation vm restart")


def encode_attributes(attributes: Attributes) -> bytes:
    """Encode the data of a SET that replaces all extended attributes."""
    data = b"\1" + b"".join(name + b"\0" + _VALUE_SIZE.pack(len(value)) + value for name, value in attributes.items())
    if len(data) > BLOCK_SIZE_BYTES:
        raise HostError("the extended attributes of one of its files are too large", hint="remove some of them")
    return data


def _saved(message: Message) -> Saved:
    if message.entry.kind != stat.S_IFLNK:
        return Saved(message.entry, decode_attributes(message.data))
    if not message.data or b"\0" in message.data:
        raise DecodeError("the guest has sent an invalid link")
    return Saved(msgspec.structs.replace(message.entry, target=message.data), None)


def _checked_name(name: bytes) -> bytes:
    if name in (b"", b".", b"..") or b"/" in name or b"\0" in name:
        raise DecodeError("the guest has sent an invalid name")
    return name
