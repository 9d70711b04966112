"""Makes a configuration file that an earlier release has written readable for the clients of all releases."""

from __future__ import annotations

import os
from pathlib import Path

from formation.core.config import FILE_SIZE_MAX_BYTES, with_settings
from formation.core.files.atomic_write import replace_durably
from formation.core.files.config_text import with_fresh_copy, with_versioned_table
from formation.core.files.formats import UnreadableFileError, read_file
from formation.core.files.os_errors import host_errors
from formation.core.files.user_file import read_user_text, try_parse_toml
from formation.core.model.trial_period import FILE_NAME, TrialRecord
from formation.releases import Capability

# `join` of 0.2.0 and `init` of 0.3.0 wrote these as plain lines. Every other line is the user's own.
_WRITTEN_KEYS = ("bootstrap", "route_ports")


def needs_plain_lines(data_dir: Path) -> bool:
    """Whether the node may still go back to a release that would ignore versioned lines."""
    try:
        record = read_file(data_dir / FILE_NAME, TrialRecord, fix="")
    except UnreadableFileError:
        return True
    # The first start after an upgrade has no record yet.
    return record is None or not Capability.VERSIONED_SETTINGS.is_in(record.oldest)


def upgrade_config(path: Path, *, keeps_plain_lines: bool = False) -> None:
    """Turn the plain lines that older clients reject into versioned ones, and renew the copy of those. No value changes.

    A file that is a link, is read-only or belongs to someone else is managed by other means, and stays as it is.

    Raises:
      UsageError, HostError: the file cannot be edited.
    """
    with host_errors(f"cannot rewrite {path}", hint="check that its directory is writable"):
        if path.is_symlink() or not path.is_file():
            return
        status = path.stat()
        if status.st_uid != os.geteuid() or not status.st_mode & 0o200:
            return
        text = read_user_text(path, size_max_bytes=FILE_SIZE_MAX_BYTES, hint="shorten the file")
        if (upgraded := _upgraded(text, () if keeps_plain_lines else _WRITTEN_KEYS, where=str(path))) != text:
            replace_durably(path, upgraded.encode(), mode=0o600)
            os.chown(path, -1, status.st_gid)
            path.chmod(status.st_mode & 0o777)


def _upgraded(text: str, keys: tuple[str, ...], *, where: str) -> str:
    if with_versioned_table(text) != text:
        # The file was converted before. Whoever has added a plain line since then expects to find it again.
        return with_fresh_copy(text)
    plain = (try_parse_toml(text) or {}).get("node", {})
    changes = {f"node.{key}": plain[key] for key in keys if key in plain}
    return with_settings(text, changes, where=where) if changes else text
