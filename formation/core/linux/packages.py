"""Finds host programs, and names the command that installs a missing one on this distribution."""

from __future__ import annotations

import os
import platform
import shutil
import sys
from collections.abc import Mapping
from typing import NamedTuple

from formation.core.linux.architecture import AMD64, ARM64


class _Packages(NamedTuple):
    """What provides a program in each family of distributions; empty if it is not packaged there, or not known to be."""

    debian: str
    fedora: str
    arch: str


_PACKAGES = {
    "apt-get": _Packages("apt", "apt", ""),
    "as": _Packages("binutils", "binutils", "binutils"),
    "buildah": _Packages("buildah", "buildah", "buildah"),
    "chronyd": _Packages("chrony", "chrony", "chrony"),
    "debian-archive-keyring": _Packages("debian-archive-keyring", "", "debian-archive-keyring"),
    "docker": _Packages("docker.io", "moby-engine", "docker docker-buildx"),
    "dpkg-deb": _Packages("dpkg", "dpkg", "dpkg"),
    "fsck.erofs": _Packages("erofs-utils", "erofs-utils", "erofs-utils"),
    "haproxy": _Packages("haproxy", "haproxy", "haproxy"),
    "ip": _Packages("iproute2", "iproute", "iproute2"),
    "mke2fs": _Packages("e2fsprogs", "e2fsprogs", "e2fsprogs"),
    "mkfs.erofs": _Packages("erofs-utils", "erofs-utils", "erofs-utils"),
    "mmdebstrap": _Packages("mmdebstrap", "", ""),
    # Elsewhere the guest agent is linked with the static glibc.
    "musl-gcc": _Packages("musl-tools", "gcc glibc-static", "gcc"),
    "newuidmap": _Packages("uidmap", "shadow-utils", "shadow"),
    "nft": _Packages("nftables", "nftables", "nftables"),
    "podman": _Packages("podman", "podman", "podman"),
    "qemu-storage-daemon": _Packages("qemu-utils", "qemu-img", "qemu-img"),
    "qemu-system-aarch64": _Packages(ARM64.qemu_package, "qemu-system-aarch64", "qemu-system-aarch64"),
    "qemu-system-x86_64": _Packages(AMD64.qemu_package, "qemu-system-x86", "qemu-system-x86"),
    "rclone": _Packages("rclone", "rclone", "rclone"),
    "resolvectl": _Packages("systemd-resolved", "systemd-resolved", "systemd"),
    "restic": _Packages("restic", "restic", "restic"),
    "slirp4netns": _Packages("slirp4netns", "slirp4netns", "slirp4netns"),
    "ssh": _Packages("openssh-client", "openssh-clients", "openssh"),
    "sshfs": _Packages("sshfs", "fuse-sshfs", "sshfs"),
    "tar": _Packages("tar", "tar", "tar"),
    "virtiofsd": _Packages("virtiofsd", "virtiofsd", "virtiofsd"),
    "wireguard-go": _Packages("wireguard-go", "", ""),
}
PROGRAMS = tuple(_PACKAGES)
"""The host programs that Formation uses."""
_BOOKWORM_PACKAGES = {
    **dict.fromkeys(("qemu-storage-daemon", "virtiofsd"), "qemu-system-common"),
    "wireguard-go": "wireguard-go/bookworm-backports",
}
_MACOS_HINTS = {
    **dict.fromkeys(("buildah", "docker"), "install Docker Desktop, or: brew install podman"),
    "ssh": "add /usr/bin to PATH",
    "sshfs": "install macFUSE and its SSHFS",
}
_INSTALL_COMMANDS = {"debian": "apt install", "fedora": "dnf install", "arch": "pacman -S"}


def find_program(name: str) -> str | None:
    """Return a program's path. Also searches sbin, which an ordinary user's PATH lacks on Debian."""
    return shutil.which(name, path=os.environ.get("PATH", os.defpath) + ":/usr/sbin:/sbin")


def install_hint(*programs: str, release: Mapping[str, str] | None = None) -> str:
    """Say how to install these programs, such as "apt install e2fsprogs".

    Args:
      programs: the names of programs, or of their Debian packages.
      release: the fields of os-release(5); by default this host's.
    """
    if release is None and sys.platform == "darwin":
        return "; also ".join(_MACOS_HINTS.get(program, f"brew install {program}") for program in programs)
    release = _os_release() if release is None else release
    ids = f"{release.get('ID', '')} {release.get('ID_LIKE', '')}".replace("ubuntu", "debian").split()
    family = next((name for name in ids if name in _INSTALL_COMMANDS), "")
    special = _BOOKWORM_PACKAGES if release.get("VERSION_CODENAME") == "bookworm" else {}
    known = {packages.debian: packages for packages in _PACKAGES.values()} | _PACKAGES
    found = {program: special.get(program) or getattr(known.get(program), family, "") for program in programs}
    parts = []
    if packages := " ".join(dict.fromkeys(" ".join(found.values()).split())):
        note = " (with bookworm-backports in apt's sources)" if "backports" in packages else ""
        parts.append(f"{_INSTALL_COMMANDS[family]} {packages}{note}")
    if others := [program for program, package in found.items() if not package]:
        parts.append(f"install {', '.join(others)} from your distribution or from source")
    return "; also ".join(parts)


def _os_release() -> Mapping[str, str]:
    try:
        return platform.freedesktop_os_release()
    except (OSError, ValueError):
        return {}
