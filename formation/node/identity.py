"""Prepares the data directory and loads the node's keys."""

from __future__ import annotations

from pathlib import Path

from formation.core.crypto.keys import KeyPair, read_key_file, read_secret_file, write_key_file
from formation.core.errors import UsageError
from formation.core.files.os_errors import host_errors
from formation.p2p.libp2p.swarm_key import FILE_SIZE_MAX_BYTES, HINT, parse_network_key

KEY_FILE_NAME = "node.key"
DATA_DIR_MODE = 0o700


def prepare_data_dir(data_dir: Path) -> None:
    """Create the data directory with mode 0700, or raise `HostError` if it cannot be created or written."""
    with host_errors(f"cannot use the data directory {data_dir}", hint="choose another directory with --data-dir"):
        data_dir.mkdir(parents=True, exist_ok=True, mode=DATA_DIR_MODE)
        probe = data_dir / ".writable"
        probe.write_bytes(b"")
        probe.unlink()


def load_or_make_key(data_dir: Path) -> KeyPair:
    """Load the node's key, generating one on first start.

    Raises:
      UsageError: the file is not a key, or other users can read it.
    """
    path = data_dir / KEY_FILE_NAME
    if not path.exists():
        write_key_file(path, KeyPair.generate())
    return read_key_file(path)


def read_network_key(path: Path) -> bytes:
    """Read the 32-byte pre-shared key of a private cluster.

    Raises:
      UsageError: the file is missing or invalid, or other users can read it.
    """
    try:
        data, mode = read_secret_file(path, size_max_bytes=FILE_SIZE_MAX_BYTES)
    except OSError as exc:
        hint = HINT if isinstance(exc, FileNotFoundError) else "check the file's owner and mode"
        raise UsageError(f"node.network_key: cannot read {path}: {exc.strerror}", hint=hint) from exc
    if mode & 0o077:
        raise UsageError(f"node.network_key: other users can read {path} (mode {mode:03o})", hint=f"chmod 600 {path}")
    return parse_network_key(data, what=str(path))
