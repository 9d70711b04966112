"""Remembers which images unattended updates have brought: one empty file each, `unattended/<hex of the manifest's digest>`.

The release that tells so may be gone long before the last backup that needs the image.
"""

from __future__ import annotations

from collections.abc import Collection
from pathlib import Path

from formation.core.files.atomic_write import disk_errors
from formation.core.ids import Digest
from formation.pack.store.gc_policy import ImageUse


def note_unattended(root: Path, images: Collection[ImageUse]) -> set[Digest]:
    """Bring the files up to date with all local images, and return those that have one. Blocks; raises `HostError`."""
    directory, held = root / "unattended", {image.digest for image in images}
    current = {image.digest for image in images if any(need.is_unattended for need in image.needs)}
    with disk_errors(directory):
        noted = {Digest(f"sha256:{path.name}") for path in directory.glob("*")}
        for digest in current - noted:
            directory.mkdir(exist_ok=True)
            (directory / digest.removeprefix("sha256:")).touch()
        for digest in noted - held:
            (directory / digest.removeprefix("sha256:")).unlink()
    return current | (noted & held)
