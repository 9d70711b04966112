"""Where a node keeps the clusters that `formation cluster recover` has moved it to.

    state/                         the store of the cluster that the node was set up in
    recovered/ID/network.toml      a successor's manifest; ID is the start of its cluster id
    recovered/ID/state/            its store
    recovered/current              a symbolic link to the successor that the node runs in

Replacing the link is the only step that moves a node, so a crash leaves it in one cluster or the other. The configured manifest
is never rewritten: it may be read-only, or shared with nodes whose operators have not confirmed anything.
"""

from __future__ import annotations

from pathlib import Path

from formation.core.errors import UsageError
from formation.core.manifest import Manifest, read_manifest

FOLDER = "recovered"
CURRENT = "current"
MANIFEST_NAME = "network.toml"
STATE_NAME = "state"


def successor_folder(data_dir: Path, manifest: Manifest) -> Path:
    """Return the directory for a successor's manifest and store."""
    return data_dir / FOLDER / manifest.network_id[:8].hex()


def state_folder(data_dir: Path, manifest: Manifest) -> Path:
    """Return the directory of this cluster's store."""
    folder = successor_folder(data_dir, manifest)
    return (folder if folder.is_dir() else data_dir) / STATE_NAME


def manifest_in_force(configured: Path, data_dir: Path) -> Path:
    """Return the manifest of the cluster that the node runs in; the configured one if the caller cannot read `data_dir`.

    Raises:
      UsageError, NotFoundError: a manifest is invalid or missing, or the configured one names an unrelated cluster.
    """
    link = data_dir / FOLDER / CURRENT
    try:
        link.lstat()
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return configured
    path = link / MANIFEST_NAME
    successor, wanted = read_manifest(path), read_manifest(configured)
    if wanted.network_id not in (*successor.ancestors, successor.network_id):
        raise UsageError(
            f"{configured} describes cluster {wanted.network_id.hex()[:16]}…, "
            f"but {data_dir} belongs to the recovered cluster {successor.network_id.hex()[:16]}…",
            hint=f"copy {path} to {configured}, or choose another directory with --data-dir",
        )
    return path
