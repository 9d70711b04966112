"""The object passed to every command: its settings, its printer, and a lazily created API client."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING

from formation.cli.framework.output import Format, Printer, ProgressForm
from formation.core.errors import UsageError

if TYPE_CHECKING:
    from formation.client.intents import Account
    from formation.client.keystore import BorrowedKey, Keystore, Signer
    from formation.client.node import Client
    from formation.core.config import Value


@dataclass(frozen=True, kw_only=True)
class Cli:
    """One invocation of the command line."""

    host: str | None = None
    context: str | None = None
    """A name from `formation context list`."""
    on: str = ""
    """The node to forward requests to; empty for the connected node itself."""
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
    """Allow the configuration file to be missing even if it was named, because this command creates it."""

    @cached_property
    def settings(self) -> dict[str, Value]:
        """The settings merged from flags, environment, configuration file and defaults. Raises UsageError for a bad value."""
        from formation.core.config import load_settings

        flags = {"client.host": self.host, "client.context": self.context}
        # A command that creates the file sets up a node, so it must understand every setting.
        return load_settings(flags, config=self.config, may_lack_file=self.may_lack_config, is_client=not self.may_lack_config)

    def check_config(self) -> None:
        """Raise UsageError for a setting that a client skips, but a node of this version would reject."""
        from formation.core.config import load_file

        load_file(self.config_file)

    @property
    def config_file(self) -> Path:
        """The path of the configuration file, which may not exist."""
        from formation.core.config import config_path

        return self.config or config_path(os.environ, is_root=os.geteuid() == 0)

    @cached_property
    def out(self) -> Printer:
        """The printer for results and messages."""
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
        """The client for the target node: the one that `on` names, or else the connected node. Raises like `on_id`."""
        return self.own_client.at_node(self.on_id(), partial(self.permit, "node.read")) if self.on else self.own_client

    def at(self, node: str) -> Cli:
        """Return a copy that targets another node."""
        return replace(self, on=node)

    def quietly(self) -> Cli:
        """Return a copy that prints no progress. It shares the connection and the unlocked key."""
        quiet = replace(self, quiet=True)
        vars(quiet).update({name: value for name, value in vars(self).items() if name not in ("out", "quiet")})
        return quiet

    def on_id(self) -> str:
        """Resolve `on` to a node id.

        Raises:
          NotFoundError, ConflictError: `on` matches no node, or several.
        """
        from formation.api.node import LIST_NODES
        from formation.core.ids import pick_by_name_or_prefix, public_key_of_node

        try:
            public_key_of_node(self.on)
        except UsageError:
            known = [(node["node_id"], node["name"]) for node in self.own_client.fetch(LIST_NODES)]
            return pick_by_name_or_prefix(self.on, candidates=known, what="peer")
        return self.on

    def permit(self, verb: str, object_id: str, **fields: str) -> bytes:
        """Sign a permit for a request to another node. It is empty without a usable key."""
        from formation.client.intents import optional_permit

        return optional_permit(self.own_client, self.signer, verb, object_id, **fields)

    @cached_property
    def account(self) -> Account:
        """The configured account on the connected node, which signs and submits intents."""
        from formation.client.intents import Account

        return Account(self.own_client, self.signer)

    @cached_property
    def own_client(self) -> Client:
        """The client for the connected node, ignoring `on`."""
        from formation.client.node import Client

        trace = self.out.trace if self.is_verbose else None
        return Client(self.address, find_signer=self.signer, trace=trace, may_ask=self.may_ask)

    @cached_property
    def address(self) -> str:
        """The connected node's address: a unix socket path, `ssh://USER@HOST` or `https://HOST:PORT#NODE_ID`.

        Raises:
          NotFoundError, UsageError: the context does not exist, or the contexts file is malformed.
        """
        from formation.client.contexts import pick_address

        return pick_address(self.settings, self.contexts_file)

    @property
    def is_remote(self) -> bool:
        """Whether the node may be on another machine, so that this machine's files say nothing about it."""
        return self.address.startswith(("ssh://", "https://"))

    @property
    def contexts_file(self) -> Path:
        """The path of the contexts file."""
        from formation.client.contexts import FILE_NAME

        return self.config_file.with_name(FILE_NAME)

    def setting(self, name: str) -> str:
        """Return a setting as a string."""
        return str(self.settings[name].value)

    def path(self, name: str) -> Path:
        """Return a setting as a path, with `~` expanded."""
        return Path(self.setting(name)).expanduser()

    @cached_property
    def keystore(self) -> Keystore:
        """The keystore of the configured account."""
        return replace(self.keystore_at(self.path("client.account_key")), borrow=self._borrow_key)

    def _borrow_key(self) -> BorrowedKey | None:
        from formation.client.keystore import borrow_key

        return borrow_key(self.own_client.ssh if self.is_remote else None, self.settings["client.account_key"])

    def keystore_at(self, path: Path) -> Keystore:
        """Return the keystore for a key file."""
        from formation.cli.framework.passphrase import ask_passphrase, has_terminal
        from formation.client.keystore import Keystore

        return Keystore(
            path,
            self.setting("client.passphrase_file"),
            ask_passphrase if self.may_ask and has_terminal() else None,
            warn=self.out.warn,
        )

    def signer(self) -> Signer:
        """Return the account with its signing key.

        Raises:
          NotFoundError, UsageError: there is no usable key.
        """
        signer = self.keystore.signer()
        if not vars(self).get("has_compared_keys"):
            vars(self)["has_compared_keys"] = True
            self._warn_of_other_key(signer)
        return signer

    def _warn_of_other_key(self, signer: Signer) -> None:
        """Someone who has also run `init` on the laptop would otherwise deploy a second app beside their own."""
        link, store = self.own_client.ssh if self.address.startswith("ssh://") else None, self.keystore
        is_chosen = self.settings["client.account_key"].origin != "default"
        if link and not is_chosen and not store.borrowed and link.has_other_key(signer.key):
            self.out.warn(f"{store.path} is not your account key on {link.address.host}, so that account's apps are not yours")
            self.out.remark("Hint: to act as that account, rename this file; to keep this one, set client.account_key to it")

    def is_interactive(self) -> bool:
        """Return whether the command may prompt the user."""
        return self.may_ask and sys.stdin.isatty() and sys.stderr.isatty() and not os.environ.get("CI")
