"""Decoders of what a guest says about a volume's files, and of the archives that are imported."""

from __future__ import annotations

import io
import stat
from collections.abc import Iterator, Mapping
from contextlib import nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec

from formation.client.trees.archive import Archive
from formation.client.trees.channel import Channel
from formation.client.trees.merge import Merger
from formation.client.trees.progress import Meter
from formation.client.trees.record import Record, decode_record, encode_record
from formation.client.trees.staging import decode_log
from formation.client.trees.transfer import export_tree
from formation.client.trees.undo import Undo, decode_undo
from formation.core.errors import FormationError, UsageError
from formation.core.model.guest_exec import Frame, Kind
from formation.core.trees.entries import Entry
from formation.core.trees.wire import Op, decode_attributes, encode
from formation.vmm.disks.mirrors.messages import Status, parse_status
from formation.vmm.disks.mirrors.remote import encode_attributes
from tests.fuzz.documents import Take, refusing
from tests.fuzz.files import _CONTEXT, _short, _with_checksums

_DIRECTORY, _FILE, _LINK = Entry(stat.S_IFDIR | 0o755), Entry(stat.S_IFREG | 0o6755, size_bytes=3), Entry(stat.S_IFLNK | 0o777)
_END = encode(Op.END)
_RESPONSES = b"".join(
    (
        _END + encode(Op.ENTRY, b"files", entry=_DIRECTORY) + _END,
        encode(Op.ENTRY, b"d", entry=_DIRECTORY) + encode(Op.ENTRY, b"l", b"..", entry=_LINK) + _END,
        encode(Op.ENTRY, b"f", entry=_FILE) + _END,
        encode(Op.ENTRY, entry=_FILE) + encode(Op.BLOCK, data=b"one", size=0) + _END,
    )
)
_TREE = {b"": _DIRECTORY, b"d": _DIRECTORY, b"d/f": _FILE}
_RECORD = Record(entries=_TREE, guest_times_ns={b"d/f": 1}, abandoned=frozenset({b"d/f"}))
_UNDO = Undo(added=frozenset({b"d/f"}), guest={b"d/g": _FILE}, displaced=frozenset(), record=_RECORD)
# A sparse member may claim any size.
_BLOCK_COUNT_MAX = 4


class _Replay:
    """A guest that sends fixed bytes."""

    def __init__(self, data: bytes) -> None:
        self._data = data

    def frames(self) -> Iterator[Frame]:
        yield from (Frame(Kind.DATA, self._data), Frame(Kind.EXIT, b"\0"))

    def write(self, _data: bytes) -> bool:
        return True

    def abort(self) -> None:
        pass


class _Replayed(Channel):
    """Has all of the guest's output before the first request, which it drops."""

    def send(self, message: bytes) -> None:
        pass


def _take_responses(data: bytes) -> None:
    """Export a tree, and check that nothing appears outside its directory, and no device or setuid file inside."""
    channel = _Replayed(Meter(None, ""))
    channel.run(lambda: nullcontext(_Replay(data)))
    with TemporaryDirectory() as name:
        try:
            export_tree(channel, b"files", Path(name, "copy"))
        finally:
            channel.close()
            assert {path.name for path in Path(name).iterdir()} <= {"copy"}
            for mode in (path.lstat().st_mode for path in Path(name).rglob("*")):
                assert stat.S_IFMT(mode) in (stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK, stat.S_IFIFO)
                assert stat.S_ISDIR(mode) or not mode & 0o6000


def _take_record(data: bytes) -> None:
    """Whatever is accepted can be merged and written again."""
    decode_log(data)
    record, undo = decode_record(data), decode_undo(data, _RECORD)
    for source, base in ((_TREE, record), (undo.source(_RECORD) if undo else _TREE, _RECORD)):
        plan = Merger(source, base.entries, _TREE, abandoned=base.abandoned, is_same_copy=True).plan("source")
        for path, entry in (plan.puts | plan.attributes).items():
            encode(Op.SET, path, entry=entry)
    encode_record(record.after(_TREE, _TREE, identity=1))


class _Staged:
    def __init__(self) -> None:
        self.added: dict[bytes, Entry] = {}

    def add(self, path: bytes, entry: Entry, read: object = tuple) -> None:
        assert not path or self.added[path.rpartition(b"/")[0]].is_directory
        assert b".." not in path.split(b"/")
        encode(Op.MAKE, b"", entry.target, entry=entry)
        if entry.is_file and entry.size_bytes <= _BLOCK_COUNT_MAX * 2**16:
            list(read())
        self.added[path] = entry

    def add_link(self, path: bytes, first: bytes) -> None:
        self.added[path] = self.added[first]


def _take_archive(data: bytes) -> None:
    Archive(io.BytesIO(_with_checksums(data)), "it").stage(_Staged(), accepts=lambda _: True)


def _take_attributes(data: bytes) -> None:
    if (attributes := decode_attributes(data)) is not None:
        assert decode_attributes(encode_attributes(attributes)) == attributes


def _take_status(data: bytes) -> None:
    status = parse_status(data)
    assert parse_status(msgspec.json.encode(status)) == status


TREES: Mapping[str, tuple[Take, tuple[bytes, ...]]] = {
    "tree responses": (refusing(_take_responses, FormationError), (_RESPONSES,)),
    "tree record": (_take_record, (encode_record(_RECORD), msgspec.msgpack.encode(_UNDO))),
    "mirror attributes": (refusing(_take_attributes, FormationError), (encode_attributes({b"user.a": b"1", b"user.b": b""}),)),
    "mirror status": (_take_status, (msgspec.json.encode(Status(is_complete=True, paths=(b"db",), excluded=(b"a/b",))),)),
    "imported archive": (refusing(_take_archive, UsageError), (_short(_CONTEXT),)),
}
