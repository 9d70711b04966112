"""What every command gets: its settings, its printer, and the node's API when it asks for it."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING

from formation.cli.output import Format, Printer, ProgressForm

if TYPE_CHECKING:
    from formation.client.keystore import Keystore, Signer
    from formation.client.node import Client
    from formation.core.config import Value


@dataclass(frozen=True, kw_only=True)
class Cli:
    """One invocation of the command line."""

    host: str | None = None
    context: str | None = None
    """Which of `formation context list` to ask."""
    on: str = ""
    """Another node whose API is wanted; empty: the one that answers."""
    config: Path | None = None
    format: Format = Format.TABLE
    quiet: bool = False
    headers: bool = True
    columns: tuple[str, ...] = ()
    crops: bool = True
    progress: ProgressForm = "auto"
    is_verbose: bool = False
    may_ask: bool = True
    color: str = "auto"
    may_lack_config: bool = False
    """The configuration file need not exist, even if it was named: this command makes it."""

    @cached_property
    def settings(self) -> dict[str, Value]:
        """Flags, environment, file and defaults, merged.

        Raises:
          UsageError: a source holds something malformed.
        """
        from formation.core.config import load_settings

        flags = {"client.host": self.host, "client.context": self.context}
        return load_settings(flags, config=self.config, may_lack_file=self.may_lack_config)

    @property
    def config_file(self) -> Path:
        """The configuration file that is, or would be, read."""
        from formation.core.config import config_path

        return self.config or config_path(os.environ, is_root=os.geteuid() == 0)

    @cached_property
    def out(self) -> Printer:
        """Where results and remarks go."""
        return Printer(
            format_=self.format,
            quiet=self.quiet,
            headers=self.headers,
            columns=self.columns,
            crops=self.crops,
            progress=self.progress,
            color=self.color,
        )

    @cached_property
    def client(self) -> Client:
        """The API of the node that is wanted: of the one that answers, or through it of the one that `on` names.

        Raises:
          NotFoundError, ConflictError: no node, or several, are called so.
        """
        return self.own_client.at_node(self.on_id(), self._permit) if self.on else self.own_client

    def at(self, node: str) -> Cli:
        """The same, for another node."""
        return replace(self, on=node)

    def on_id(self) -> str:
        """Id of the node that `on` names.

        Raises:
          NotFoundError, ConflictError: no node, or several, are called so.
        """
        from formation.core.errors import UsageError as NoIdError
        from formation.core.ids import pick_by_name_or_prefix, public_key_of_node

        try:
            public_key_of_node(self.on)
        except NoIdError:
            nodes = self.own_client.rows("/v1/nodes", "nodes")
            known = [(str(node.get("node_id", "")), str(node.get("name", ""))) for node in nodes]
            return pick_by_name_or_prefix(self.on, candidates=known, what="peer")
        return self.on

    def _permit(self, node_id: str) -> bytes:
        from formation.cli.wish import make_read_permit

        return make_read_permit(self, node_id)

    @cached_property
    def own_client(self) -> Client:
        """The API of the node that answers."""
        from formation.client.node import Client

        return Client(self.address, find_signer=self.signer, trace=self.out.trace if self.is_verbose else None)

    @cached_property
    def address(self) -> str:
        """Of the node that answers: a unix socket's path, or `https://HOST:PORT#NODE_ID`.

        Raises:
          NotFoundError, UsageError: as `pick_address`.
        """
        from formation.client.contexts import pick_address

        return pick_address(self.settings, self.contexts_file)

    @property
    def contexts_file(self) -> Path:
        """Where the names of nodes are."""
        from formation.client.contexts import FILE_NAME

        return self.config_file.with_name(FILE_NAME)

    def setting(self, name: str) -> str:
        """A setting's text."""
        return str(self.settings[name].value)

    def path(self, name: str) -> Path:
        """A setting that is a path."""
        return Path(self.setting(name)).expanduser()

    @cached_property
    def keystore(self) -> Keystore:
        """The account's."""
        return self.keystore_at(self.path("client.account_key"))

    def keystore_at(self, path: Path) -> Keystore:
        """Of any key file."""
        from formation.cli.passphrase import ask_passphrase, has_terminal
        from formation.client.keystore import Keystore

        return Keystore(
            path, self.setting("client.passphrase_file"), ask_passphrase if self.may_ask and has_terminal() else None
        )

    def signer(self) -> Signer:
        """The account and the key that signs for it.

        Raises:
          NotFoundError, UsageError: no usable key.
        """
        return self.keystore.signer()

    def is_interactive(self) -> bool:
        """Whether a person can be asked."""
        return self.may_ask and sys.stdin.isatty() and sys.stderr.isatty() and not os.environ.get("CI")
