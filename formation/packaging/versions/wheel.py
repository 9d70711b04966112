"""A wheel of Formation, the form that every source takes before it is installed."""

from __future__ import annotations

import hashlib
import re
import zipfile
import zlib
from contextlib import suppress
from dataclasses import dataclass
from email.parser import BytesParser
from pathlib import Path

from formation.core.errors import UsageError
from formation.packaging.installation import Identity

LOCK_MEMBER = "formation/share/requirements.lock"
# Twenty times what a release has.
UNPACKED_SIZE_MAX_BYTES = 256 * 1024 * 1024
_METADATA = re.compile(r"formation-[^/]+\.dist-info/METADATA")
# It becomes a part of a directory's name.
_VERSION = re.compile(r"[0-9]{1,9}\.[0-9]{1,9}\.[0-9]{1,9}[0-9a-z.+]{0,40}")
_HINT = "give a clone of Formation, a git URL with --tag, or a wheel that was built from one"


@dataclass(frozen=True, slots=True, kw_only=True)
class Wheel:
    """A wheel whose files have all been read."""

    path: Path
    identity: Identity
    requirements: tuple[str, ...]
    python_versions: str
    lock: str
    can_upgrade: bool

    @classmethod
    def read(cls, path: Path) -> Wheel:
        """Check a file. Raises UsageError."""
        try:
            with zipfile.ZipFile(path) as archive:
                if sum(member.file_size for member in archive.infolist()) > UNPACKED_SIZE_MAX_BYTES:
                    raise UsageError(f"{path} is too large for a wheel of Formation", hint=_HINT)
                files = {name: archive.read(name) for name in archive.namelist()}
        except (OSError, EOFError, ValueError, RuntimeError, zipfile.BadZipFile, zlib.error) as exc:
            raise UsageError(f"{path} is damaged, or is not a wheel: {exc}", hint=_HINT) from exc
        headers = BytesParser().parsebytes(next((files[name] for name in files if _METADATA.fullmatch(name)), b""))
        version = str(headers["Version"])
        if not _VERSION.fullmatch(version) or "formation/cli/main.py" not in files:
            raise UsageError(f"{path} is not a wheel of Formation", hint=_HINT)
        if LOCK_MEMBER not in files:
            raise UsageError(
                f"the wheel of version {version} does not pin its packages", hint="give its clone, or a git URL with --tag"
            )
        return cls(
            path=path,
            identity=Identity(version=version, digest=_digest(files)),
            requirements=tuple(map(str, headers.get_all("Requires-Dist", ()))),
            python_versions=str(headers.get("Requires-Python", "")),
            lock=files[LOCK_MEMBER].decode(errors="replace"),
            can_upgrade="formation/cli/upgrade/command.py" in files,
        )

    def unpack(self, directory: Path) -> None:
        """Install it among an environment's packages. Raises OSError."""
        with zipfile.ZipFile(self.path) as archive:
            for member in archive.infolist():
                path = Path(archive.extract(member, directory))
                if member.external_attr >> 16 & 0o100:
                    path.chmod(0o755)

    def is_unpacked_in(self, directory: Path) -> bool:
        """Whether its code is there, unchanged."""
        with suppress(OSError), zipfile.ZipFile(self.path) as archive:
            names = (name for name in archive.namelist() if name.startswith("formation/") and not name.endswith("/"))
            return all((directory / name).read_bytes() == archive.read(name) for name in names)
        return False


def _digest(files: dict[str, bytes]) -> str:
    """Leave out the metadata, which has the README and depends on the installer."""
    digest = hashlib.sha256()
    for name in sorted(name for name in files if name.startswith("formation/")):
        digest.update(name.encode(errors="replace") + b"\0" + hashlib.sha256(files[name]).digest())
    return digest.hexdigest()
