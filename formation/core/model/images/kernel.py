"""Identifies a guest's kernel, and describes what an update of it has changed. Pure."""

from __future__ import annotations

import re
from datetime import date
from typing import Annotated

import msgspec

BANNER_START, BANNER_SIZE_MAX_BYTES = b"Linux version ", 512
# A response to another node has at most 64 KiB, and a VM takes 300 bytes.
LISTED_VM_COUNT_MAX = 100
_WORD = r"[0-9A-Za-z.+:~_-]{1,64}"
_BANNER = re.compile(rf"Linux version (\d{_WORD}) .* Debian (\d{_WORD}) \((\d{{4}}-\d\d-\d\d)\)".encode())

Word = Annotated[str, msgspec.Meta(pattern=r"\A[0-9A-Za-z][0-9A-Za-z.+:~_-]{0,64}\Z")]


class KernelBuild(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One of Debian's kernels."""

    release: Word
    """The kernel release as `uname -r` prints it: `6.1.0-59-cloud-amd64`."""
    version: Word
    """That of the package: `6.1.195-1`."""
    built: Word
    """The date, in ISO format."""

    @property
    def architecture(self) -> str:
        """The name of its architecture."""
        return self.release.rpartition("-")[2]

    @property
    def order(self) -> tuple[int, ...]:
        """Larger for a newer kernel."""
        return version_order(self.version)

    def __str__(self) -> str:
        return f"{self.version} ({self.release}, built {self.built})"


class VmKernel(msgspec.Struct, frozen=True, kw_only=True):
    """A VM that is running or sleeping, and its kernel."""

    name: Word
    owner: Word
    kernel: KernelBuild


class KernelChange(msgspec.Struct, frozen=True, kw_only=True):
    """The result of an update or a rollback for one architecture on one node."""

    architecture: Word
    old: KernelBuild | None
    """None: the node had none."""
    new: KernelBuild | None
    """None: VMs boot the kernels of their images."""
    packages: dict[Word, Word] = {}
    """The new versions of the other packages that have changed: busybox, the SSH server and its libraries."""
    vms: Annotated[tuple[VmKernel, ...], msgspec.Meta(max_length=LISTED_VM_COUNT_MAX)] = ()
    """The VMs that change their kernel at their next start."""
    unlisted_vm_count: int = 0


class NodeKernel(msgspec.Struct, frozen=True, kw_only=True):
    """The result on one node."""

    node: str
    changes: tuple[KernelChange, ...] = ()
    """One for each architecture of its VMs."""
    error: str = ""
    """Why the node is unchanged."""
    hint: str = ""
    is_denied: bool = False
    """The account neither owns nor operates the node."""


def parse_banner(text: bytes) -> KernelBuild | None:
    """Parse untrusted text in the format of /proc/version; None if it does not describe one of Debian's kernels."""
    if (found := _BANNER.match(text[:BANNER_SIZE_MAX_BYTES])) is None:
        return None
    release, version, built = (part.decode() for part in found.groups())
    try:
        date.fromisoformat(built)
    except ValueError:
        return None
    return KernelBuild(release=release, version=version, built=built)


def version_order(version: str) -> tuple[int, ...]:
    """Order the versions that a package has within one Debian release, which differ only in their numbers."""
    return tuple(map(int, re.findall(r"[0-9]+", version)))
