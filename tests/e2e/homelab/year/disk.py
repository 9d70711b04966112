"""A disk with ext4 that can fill up, and that loses its unsynced writes with its power."""

from __future__ import annotations

import fcntl
import os
import struct
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from formation.core.units import GIB, KIB

# The file is sparse, and so is what fills it.
SIZE_BYTES = 64 * GIB
_EXT4_IOC_SHUTDOWN, _WITHOUT_FLUSH = 0x8004587D, struct.pack("I", 2)


class Disk:
    """It is mounted at `root`. Each of its `places` is a directory elsewhere whose content is on this disk."""

    def __init__(self, image: Path, root: Path) -> None:
        self._image, self.root = image, root
        self._places: list[Path] = []
        self._device: int | None = None
        with image.open("xb") as file:
            file.truncate(SIZE_BYTES)
        _run("mkfs.ext4", "-q", "-m", "0", "-J", "size=64", "-E", "assume_storage_prezeroed=1", image)
        root.mkdir(exist_ok=True)
        self.attach()

    def attach(self) -> None:
        # `mount -o loop` would reuse the former device, with its dead file system, while a process still has a file there.
        device = _run("losetup", "--find", "--show", self._image)
        try:
            _run("mount", "-o", "discard", device, self.root)
            self._device = os.stat(device).st_rdev
        finally:
            # That takes effect when the last mount is gone.
            _run("losetup", "--detach", device)
        for place in self._places:
            self._bind(place)

    def hold(self, *places: Path) -> None:
        for place in places:
            place.mkdir(exist_ok=True)
            (self.root / place.name).mkdir()
            self._bind(place)
            self._places.append(place)

    def detach(self) -> None:
        """Pull the plug. Files that are still open return errors."""
        if self._device is None:
            return
        with self._opened() as fd:
            fcntl.ioctl(fd, _EXT4_IOC_SHUTDOWN, _WITHOUT_FLUSH)
        self._device = None
        _run("umount", "--lazy", *self._places, self.root)

    def destroy(self) -> None:
        self.detach()
        self._image.unlink(missing_ok=True)

    def sync(self) -> None:
        _run("sync", "--file-system", self.root)

    def fill(self) -> None:
        """Take all the space that is free now."""
        with self._opened() as root_fd, open(os.open("filler", os.O_WRONLY | os.O_CREAT, dir_fd=root_fd), "wb") as filler:
            step_bytes = GIB
            while step_bytes >= 4 * KIB:
                try:
                    os.posix_fallocate(filler.fileno(), os.fstat(filler.fileno()).st_size, step_bytes)
                except OSError:
                    step_bytes //= 4

    def free(self) -> None:
        with suppress(FileNotFoundError):
            (self.root / "filler").unlink()
        self.sync()

    def used_bytes(self) -> int:
        with self._opened() as fd:
            usage = os.statvfs(fd)
        return (usage.f_blocks - usage.f_bfree) * usage.f_frsize

    @contextmanager
    def _opened(self) -> Iterator[int]:
        """Open the root. While the disk is away, that directory is the host's, which must be neither filled nor shut down."""
        fd = os.open(self.root, os.O_RDONLY | os.O_DIRECTORY)
        try:
            if os.fstat(fd).st_dev != self._device:
                raise OSError(f"{self._image} is not mounted")
            yield fd
        finally:
            os.close(fd)

    def _bind(self, place: Path) -> None:
        _run("mount", "--bind", self.root / place.name, place)


def _run(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()
