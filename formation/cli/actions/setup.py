"""Creates a machine's keys and files, for `formation init` and `formation join`.

Files are first written under temporary names, so that every local error appears before the step that cannot be undone.
"""

from __future__ import annotations

import contextlib
import os
import re
import socket
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, Row
from formation.core.config import AUTO_ADDRESS, LAN_ADDRESS
from formation.core.errors import UsageError
from formation.core.files.atomic_write import sync_directory
from formation.core.files.os_errors import host_errors
from formation.core.ids import check_label, host_label
from formation.core.linux.private_ranges import has_public_address
from formation.core.units import format_count

if TYPE_CHECKING:
    from formation.client.key_forms import KeyCopy
    from formation.core.crypto.keys import KeyPair
    from formation.core.manifest import Manifest

NODE_KEY_NAME = "node.key"
CONFIG_HEADER = "# Formation. Every setting with its meaning: formation node --print-config\n"
START_HINT = (
    "\nNext: formation node install      (runs the node now and at every boot)"
    "\n      formation node              (or this, which runs it in the foreground)"
)
_FILE_MODE = 0o600
_DIRECTORY_MODE = 0o700

NEW_NODE_SETTINGS: dict[str, object] = {
    "node.mdns": "on",
    "node.public_address": LAN_ADDRESS,
    "node.route_ports": "on",
    "node.keep_awake": "on",
}
"""These keep a node available on its LAN. They are not the program's defaults, so that an upgrade changes no machine."""

Name = Annotated[str | None, typer.Option("--name", metavar="NAME", help="Node name. Default: the hostname.")]
Listen = Annotated[list[str] | None, typer.Option("--listen", metavar="MULTIADDR", help="Address to listen on for peers.")]
DataDir = Annotated[Path | None, typer.Option("--data-dir", metavar="DIRECTORY", help="Data directory.")]

_COLUMNS: tuple[Column[Row], ...] = (
    Column("", lambda row: str(row["done"])),
    Column("", lambda row: str(row["what"])),
    Column("", lambda row: str(row["detail"]), whole=True),
    Column("", lambda row: str(row["path"]), whole=True),
)


class Setup:
    """One run of a set-up command, which records what each step did. Methods raise HostError if a write fails."""

    def __init__(self, cli: Cli) -> None:
        self._cli = cli
        self._rows: list[dict[str, str]] = []
        self._staged: list[tuple[Path, Path]] = []
        self._created: list[Path] = []

    def record(self, done: str, what: str, path: Path, detail: str = "") -> None:
        """Add a line to the report."""
        self._rows.append({"done": done, "what": what, "detail": detail, "path": str(path)})

    def make_account_key(self) -> None:
        """Create an account key, unless one exists."""
        from formation.core.crypto.keys import KeyPair

        self._store_key("account key", self._cli.path("client.account_key"), KeyPair.generate())
        self._rows[-1]["detail"] = self._cli.keystore.account_id()

    def install_account_key(self, copy: KeyCopy, *, is_saved: bool) -> None:
        """Store the key of an existing account. Raises ConflictError if the machine has another one."""
        store = self._cli.keystore
        store.check_accepts(copy.public_key, copy.account_id)
        is_new = not exists(store.path)
        self._make_directory(store.path.parent)
        self._created += [path for path in (store.path, store.id_path, store.saved_path) if not exists(path)]
        if is_new:
            store.install(copy)
        if is_saved:
            store.note_saved()
        self.record("copied" if is_new else "kept", "account key", store.path, store.account_id())

    def store_node_key(self, data_dir: Path, node_key: KeyPair) -> None:
        """Store the node's key, unless it exists."""
        self._store_key("node key", data_dir / NODE_KEY_NAME, node_key)
        self._rows[-1]["detail"] = str(node_key.node_id)

    def _store_key(self, what: str, path: Path, key: KeyPair) -> None:
        from formation.core.crypto.keys import write_key_file

        is_new = not path.exists()
        if is_new:
            self._make_directory(path.parent)
            write_key_file(path, key)
            self._created.append(path)
        self.record("made" if is_new else "kept", what, path)

    def stage(self, what: str, path: Path, text: str, detail: str = "") -> None:
        """Prepare a file that `commit` creates or replaces. A replaced file keeps its owner and mode."""
        target = path.resolve()
        temporary = target.with_name(f".{target.name}.new")
        with _write_errors(path):
            before = target.stat() if target.exists() else None
            if before is not None and target.read_bytes() == text.encode():
                self.record("kept", what, path, detail)
                return
            self._make_directory(target.parent)
            temporary.unlink(missing_ok=True)
            self._staged.append((temporary, target))
            with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, _FILE_MODE), "wb") as file:
                if before is not None:
                    os.fchmod(file.fileno(), before.st_mode & 0o777)
                    with contextlib.suppress(PermissionError):
                        os.fchown(file.fileno(), before.st_uid, before.st_gid)
                file.write(text.encode())
                file.flush()
                os.fsync(file.fileno())
        self.record("made" if before is None else "changed", what, path, detail)

    def commit(self) -> None:
        """Put the staged files in place, in order. Stage the manifest last, because a node starts once that exists."""
        for temporary, target in self._staged:
            with _write_errors(target):
                temporary.replace(target)
                sync_directory(target.parent)

    def roll_back(self, *, keeps_keys: bool = False) -> None:
        """Remove the staged files and, unless `keeps_keys`, the keys and directories that this run created."""
        for path in (*(temporary for temporary, _ in self._staged), *(() if keeps_keys else reversed(self._created))):
            with contextlib.suppress(OSError):
                path.rmdir() if path.is_dir() else path.unlink()

    def report(self) -> None:
        """Print what was made and kept."""
        self._cli.out.headers = False
        self._cli.out.rows(self._rows, _COLUMNS, name="path")

    def _make_directory(self, path: Path) -> None:
        with _write_errors(path):
            missing = [each for each in (*reversed(path.parents), path) if not each.exists()]
            self._created += missing
            path.mkdir(parents=True, exist_ok=True, mode=_DIRECTORY_MODE)


def _write_errors(path: Path) -> contextlib.AbstractContextManager[None]:
    return host_errors(f"cannot write {path}", hint="fix its owner or mode, or choose another path")


def exists(path: Path) -> bool:
    """Whether a file exists. Raises HostError if its directory cannot be read."""
    with _write_errors(path):
        return path.exists()


def node_key_of(data_dir: Path) -> KeyPair:
    """Read the node's key, or generate one without storing it."""
    from formation.core.crypto.keys import KeyPair, read_key_file

    path = data_dir / NODE_KEY_NAME
    return read_key_file(path) if exists(path) else KeyPair.generate()


def chosen_settings(cli: Cli, *, name: str | None, listen: list[str] | None, data_dir: Path | None) -> dict[str, object]:
    """Return the settings that the common flags choose, or raise UsageError."""
    for address in listen or ():
        if not re.fullmatch(r"/(ip4|ip6|dns)[!#-~]+", address):
            raise UsageError(f"--listen: {address!r} is not a multiaddr", hint="write /ip4/0.0.0.0/tcp/4700")
    chosen: dict[str, object] = {
        "node.name": check_label(name or cli.setting("node.name") or host_label(socket.gethostname()), what="--name")
    }
    if listen:
        chosen["node.listen"] = list(listen)
    if data_dir:
        chosen["node.data_dir"] = str(data_dir.absolute())
    return chosen


def describe_manifest(manifest: Manifest) -> str:
    """Summarise a manifest for the report."""
    return f"{manifest.name}, {format_count(len(manifest.voters), 'voter')}, id {manifest.network_id.hex()[:16]}…"


def new_node_settings(cli: Cli, *, is_founder: bool = False) -> dict[str, object]:
    """Return the settings to write: none if the machine has a node already, and never one that the user has set."""
    if exists(cli.path("node.manifest")):
        return {}
    # Apps on a server are meant for the internet. A server that joins a home must not expose the home's apps.
    settings = NEW_NODE_SETTINGS | ({"node.public_address": AUTO_ADDRESS} if is_founder and has_public_address() else {})
    return {name: value for name, value in settings.items() if cli.settings[name].origin == "default"}


def public_ports_remark(public_address: str) -> str:
    """Say whether the internet reaches the owner's published ports through this machine; empty if it has no public address."""
    if not has_public_address():
        return ""
    if public_address in (LAN_ADDRESS, "127.0.0.1"):
        return f'It has a public address, so their ports stay closed here. node.public_address = "{AUTO_ADDRESS}" opens them.'
    return f'Their ports are open to the internet here. node.public_address = "{LAN_ADDRESS}" closes them.'
