"""The file with a node's domains and their credentials. They leave the node only in their owner's encrypted backups."""

from __future__ import annotations

from pathlib import Path

import msgspec

from formation.core.files.atomic_write import disk_errors, replace_durably
from formation.core.files.formats import encode_file, read_file

FILE_NAME = "domains.json"


class Domain(msgspec.Struct, frozen=True, kw_only=True):
    """A domain, and the access to its records."""

    name: str
    account: str
    """The only account whose hostnames the credentials are used for."""
    zone: str
    """The DNS zone that contains it; empty if its name servers could not be asked."""
    provider: str
    credentials: dict[str, str]
    """The provider's options in dns-lexicon."""
    address: str = ""
    """The address to which this node has pointed the wildcard; empty if the node leaves that record alone."""

    def __repr__(self) -> str:
        return f"Domain({self.name!r})"

    @property
    def wildcard(self) -> str:
        """The name of its certificate, and of its address record."""
        return f"*.{self.name}"

    def covers(self, hostname: str) -> bool:
        """Return whether a hostname is the domain or below it."""
        return f".{hostname}".endswith(f".{self.name}")

    def certificate_name(self, hostname: str) -> str:
        """Return the name to order for a hostname. It is a wildcard, because certificates are published in logs."""
        return hostname if hostname == self.name else "*." + hostname.partition(".")[2]


class ChallengeRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A TXT record that may exist. It is stored before it is created, so that a killed node still removes it."""

    domain: str
    name: str
    value: str


class Stored(msgspec.Struct, frozen=True, kw_only=True):
    """The file's content."""

    domains: tuple[Domain, ...] = ()
    challenges: tuple[ChallengeRecord, ...] = ()


def read_stored(path: Path) -> Stored:
    """Read the file. Raises `UnreadableFileError`."""
    return read_file(path, Stored, fix="move the file away, and repeat formation net domain add") or Stored()


def write_stored(path: Path, stored: Stored) -> None:
    """Replace the file. Blocks, and raises `HostError`."""
    with disk_errors(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        replace_durably(path, encode_file(stored), mode=0o600)
