"""Mounts with the real sshfs, of a directory that rclone serves over pipes in place of a guest."""

import errno
import os
import queue
import shutil
import signal
import stat
import struct
import subprocess
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from formation.client.volumes import sshfs
from formation.core.errors import UnavailableError, UsageError
from formation.core.model.guest_exec import Frame, Kind

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(60),
    pytest.mark.skipif(not (shutil.which("sshfs") and shutil.which("rclone")), reason="needs sshfs and rclone"),
    pytest.mark.skipif(not os.access("/dev/fuse", os.W_OK), reason="needs /dev/fuse"),
]


class Server:
    """Stands in for the session of the guest's SFTP server."""

    def __init__(self, process):
        self.process = process

    def write(self, data):
        with suppress(BrokenPipeError):
            self.process.stdin.write(data)
            return True
        return False

    def frames(self):
        while data := self.process.stdout.read(4096):
            yield Frame(Kind.DATA, data)

    def abort(self):
        self.process.kill()


class LinkServer:
    """Serves a directory with symbolic links, which rclone does not. It knows just enough of SFTP version 3 for that."""

    INIT, VERSION, LSTAT, STAT, READLINK, STATUS, NAME, ATTRIBUTES = 1, 2, 7, 17, 19, 101, 104, 105
    HAS_PERMISSIONS, NO_SUCH_FILE = 4, 2

    def __init__(self, links):
        self._links, self._responses = links, queue.SimpleQueue()

    def write(self, data):
        while data:
            end = 4 + int.from_bytes(data[:4], "big")
            response, data = self._respond(data[4], data[5:9], os.path.normpath(data[13:end].decode())), data[end:]
            self._responses.put(struct.pack(">I", len(response)) + response)
        return True

    def _respond(self, kind, request_id, path):
        if kind == self.INIT:
            return struct.pack(">BI", self.VERSION, 3)
        if kind in (self.LSTAT, self.STAT):
            mode = stat.S_IFLNK if path in self._links else stat.S_IFDIR
            return struct.pack(">B4sII", self.ATTRIBUTES, request_id, self.HAS_PERMISSIONS, mode | 0o755)
        if kind == self.READLINK:
            target = os.fsencode(self._links[path])
            return struct.pack(">B4sII", self.NAME, request_id, 1, len(target)) + target + bytes(8)
        return struct.pack(">B4sIII", self.STATUS, request_id, self.NO_SUCH_FILE, 0, 0)

    def frames(self):
        while data := self._responses.get():
            yield Frame(Kind.DATA, data)

    def abort(self):
        self._responses.put(b"")


@pytest.fixture
def server(tmp_path):
    (volume := tmp_path / "volume").mkdir()
    (volume / "file").write_text("content")
    command = ("rclone", "serve", "sftp", "--stdio", "--config=", volume)
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        yield Server(process)
        process.kill()


@pytest.fixture
def point(tmp_path):
    (point := tmp_path / "point").mkdir()
    return point


@contextmanager
def time_limit(server):
    """End the server if the block takes too long. A signal cannot interrupt a request to the mount."""
    limit = threading.Timer(20, server.abort)
    limit.start()
    try:
        yield
    finally:
        limit.cancel()


def serve(server, directory, use):
    """Mount the volume, call `use`, and press Ctrl-C."""

    def on_mounted():
        use()
        raise KeyboardInterrupt

    with time_limit(server):
        sshfs.serve_mount(server, "/", directory, may_write=True, on_mounted=on_mounted)


def test_a_link_to_a_directory_is_mounted_like_the_directory(server, point, tmp_path):
    (link := tmp_path / "link").symlink_to(point)
    seen = []
    serve(server, link, lambda: seen.append((link / "file").read_text()))
    assert seen == ["content"]


def test_a_dead_mount_is_refused_with_the_command_that_removes_it(point, monkeypatch):
    def iterdir(_):
        raise OSError(errno.ENOTCONN, os.strerror(errno.ENOTCONN))

    with monkeypatch.context() as patch:
        patch.setattr(Path, "iterdir", iterdir)
        with pytest.raises(UsageError) as raised:
            sshfs.check_mountable(point)
    assert raised.value.hint == f"fusermount3 -u {point}"


@pytest.mark.parametrize("operation", [Path.read_bytes, lambda path: path.write_bytes(bytes(2**22))], ids=["read", "write"])
def test_a_silent_server_ends_the_mount_and_releases_its_users(server, point, monkeypatch, operation):
    def on_mounted():
        monkeypatch.setattr(sshfs, "SILENCE_S_MAX", 1, raising=False)
        server.process.send_signal(signal.SIGSTOP)
        with pytest.raises(OSError, match="Errno"):
            operation(point / "file")

    with time_limit(server), pytest.raises(UnavailableError, match="has not responded for 1 s"):
        sshfs.serve_mount(server, "/", point, may_write=True, on_mounted=on_mounted)


def test_a_mount_that_nobody_uses_is_not_silent(server, point, monkeypatch):
    data = os.urandom(2**20)

    def use():
        (point / "large").write_bytes(data)
        with monkeypatch.context() as patch:
            patch.setattr(sshfs, "SILENCE_S_MAX", 1, raising=False)
            with pytest.raises(subprocess.TimeoutExpired):
                server.process.wait(2)
        assert (point / "large").read_bytes() == data

    serve(server, point, use)


@pytest.mark.xfail(reason="sshfs either rejects each link with `..`, or lets any link lead to the host", raises=AssertionError)
def test_a_link_works_within_the_volume_and_does_not_lead_to_the_host(point, tmp_path):
    links, works = {"/plain": "archive", "/live/inside": "../archive", "/outside": tmp_path}, {}
    serve(LinkServer(links), point, lambda: works.update({name: os.path.isdir(f"{point}{name}") for name in links}))
    if not works["/plain"]:
        pytest.fail("no link works at all")
    assert (works["/live/inside"], works["/outside"]) == (True, False)


@pytest.mark.parametrize("piece_bytes", [1, 3, 4, 7, 100])
def test_packets_are_counted_however_they_are_cut(piece_bytes):
    counter = sshfs._PacketCounter()
    stream = b"".join(size.to_bytes(4, "big") + bytes(size) for size in (5, 0, 9)) + b"\xff" * 20
    for at in range(0, len(stream), piece_bytes):
        counter.feed(stream[at : at + piece_bytes])
    assert (counter.count, counter.is_in_packet) == (3, True)
