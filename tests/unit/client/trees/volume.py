"""A directory that the real guest program serves as a volume, over pipes instead of an exec session."""

from __future__ import annotations

import os
import stat
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from formation.client.trees.guest import GuestTree, Merge
from formation.client.trees.local import scan
from formation.core.model.guest_exec import Frame, Kind
from tests.unit.vmm.guest.test_agent import program


class PipeSession:
    def __init__(self, process: subprocess.Popen, volume: Volume) -> None:
        self._process, self._volume = process, volume

    def write(self, data: bytes) -> bool:
        volume = self._volume
        is_cut = volume.cut_after_bytes is not None and volume.sent_bytes + len(data) > volume.cut_after_bytes
        data = data[: volume.cut_after_bytes - volume.sent_bytes] if is_cut else data
        volume.sent_bytes += len(data)
        try:
            self._process.stdin.write(data)
            self._process.stdin.close() if is_cut else self._process.stdin.flush()
        except (OSError, ValueError):
            return False
        return not is_cut

    def frames(self) -> Iterator[Frame]:
        while data := self._process.stdout.read1(16384):
            yield Frame(Kind.DATA, data)
        yield Frame(Kind.EXIT, bytes([self._process.wait() % 256]))

    def abort(self) -> None:
        self._process.kill()
        self._process.wait()


class Volume:
    def __init__(self, root: Path, subpath: str = "files") -> None:
        root.mkdir(exist_ok=True)
        self.root, self.content, self.subpath = root, root / subpath, subpath.encode()
        self.sent_bytes, self.cut_after_bytes = 0, None
        self.tree = GuestTree(None, None, "", str(root), subpath, connect=self.connect)

    @contextmanager
    def connect(self, may_write: bool) -> Iterator[PipeSession]:
        self.sent_bytes = 0
        command = [program(), "volumes", "tree", self.root, "write" if may_write else "read"]
        with suppress(BrokenPipeError), subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            yield PipeSession(process, self)

    def send(self, source: Path, **options: object) -> Merge:
        return self.tree.send(scan(source), **options)


def write(root: Path, files: dict[str, str]) -> Path:
    """Write files, each with a later time than it had, which a coarse clock would not ensure."""
    root.mkdir(exist_ok=True)
    for name, text in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        write.time_ns += 1
        os.utime(path, ns=(write.time_ns, write.time_ns))
    return root


write.time_ns = 1_700_000_000 * 10**9


def texts(root: Path) -> dict[str, str]:
    paths = (path for path in sorted(root.rglob("*")) if ".formation-sent" not in path.relative_to(root).parts)
    return {str(path.relative_to(root)): path.read_text() for path in paths if path.is_file()}


def described(root: Path) -> dict[str, tuple]:
    """Return everything that a first send must keep."""
    found = {}
    for path in (root, *root.rglob("*")):
        status = path.lstat()
        content = os.readlink(path) if path.is_symlink() else path.read_bytes() if path.is_file() else None
        link_count = status.st_nlink if stat.S_ISREG(status.st_mode) else 0
        found[str(path.relative_to(root))] = (
            status.st_mode,
            status.st_uid,
            status.st_gid,
            status.st_mtime_ns,
            link_count,
            content,
        )
    return found


def odd_tree(root: Path) -> Path:
    write(root, {"a/b/file": "x", "new\nline": "n", "-rf *": "", "caf\udce9": "latin", "setuid": "s"})
    (root / "empty").mkdir(mode=0o1770)
    (root / "absolute").symlink_to("/etc/passwd")
    (root / "a" / "up").symlink_to("../../nowhere")
    (root / "hard").hardlink_to(root / "a/b/file")
    os.mkfifo(root / "pipe")
    with (root / "sparse").open("wb") as file:
        file.seek(3_000_000)
        file.write(os.urandom(70_000))
        file.truncate(8_000_000)
    os.utime(root / "new\nline", ns=(0, -1_500_000_001))
    if not os.geteuid():
        for number, name in enumerate((".", "a", "absolute", "setuid", "pipe")):
            os.lchown(root / name, 70_000 + number, 999)
    (root / "setuid").chmod(0o6755)
    root.chmod(0o2750)
    return root
