"""Finds the code that the user has installed, and tells without a build whether it has changed."""

from __future__ import annotations

import hashlib
import os
import sys
from contextlib import suppress
from pathlib import Path

from formation.packaging.installation import LOCK_FILE, Installation, Origin
from formation.packaging.versions import git
from formation.packaging.versions.environment import site_packages

PACKAGE = Path(__file__).parents[2]


def own_origin() -> Origin | None:
    """Return what this process runs from; None if that is a copy."""
    if Installation.of_process() is not None:
        return None
    return Origin(prefix=sys.prefix, clone=str(PACKAGE.parent) if (PACKAGE.parent / LOCK_FILE).exists() else "")


def code_digest(origin: Origin) -> str:
    """Return a digest of an origin's code and pins, but not of its docs, tests and examples."""
    root = Path(origin.clone) if origin.clone else site_packages(Path(origin.prefix))
    digest = hashlib.sha256()
    for name in (*sorted(_code_files(root)), LOCK_FILE, "pyproject.toml"):
        # The build that follows a change reports what cannot be read.
        with suppress(OSError):
            digest.update(os.fsencode(name) + b"\0" + hashlib.sha256((root / name).read_bytes()).digest())
    return digest.hexdigest()


def _code_files(root: Path) -> list[str]:
    if (names := git.source_files(root)) is not None:
        return [name for name in names if name.startswith("formation/")]
    return [str(path.relative_to(root)) for path in (root / "formation").rglob("*") if path.parent.name != "__pycache__"]
