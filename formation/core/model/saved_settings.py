"""What an owner has set besides an app's release and its backup targets, as each backup's record has it.

Each feature of a node adds its own part. `tests/contracts/test_saved_settings.py` lists every place where a setting is stored,
and says whether it is here or belongs to its machine. Fields are stored by name, and a later one takes its default.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated

import msgspec

from formation.core.crypto.registry_login import Credentials

_Port = Annotated[int, msgspec.Meta(ge=0, le=65535)]


class SavedDestination(msgspec.Struct, frozen=True, kw_only=True):
    """A URL that gets notifications or heartbeats."""

    name: str
    url: str
    is_heartbeat: bool = False

    def __repr__(self) -> str:
        """Omit the URL, which is a secret."""
        return f"SavedDestination({self.name!r})"


class SavedDomain(msgspec.Struct, frozen=True, kw_only=True):
    """A domain of the node that wrote the record."""

    name: str
    provider: str
    credentials: dict[str, str]
    sets_address: bool = False

    def __repr__(self) -> str:
        """Omit the credentials."""
        return f"SavedDomain({self.name!r})"


class IngressRole(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a node with the ingress role, other than those that name its files."""

    node_id: Annotated[str, msgspec.Meta(max_length=128)]
    node: Annotated[str, msgspec.Meta(max_length=128)]
    """That node's name."""
    http_port: _Port
    https_port: _Port
    port_ranges: tuple[tuple[_Port, _Port], ...] = ()
    acme: str = ""
    needs_proof: bool = True
    trusted_proxies: tuple[str, ...] = ()
    is_inherited: bool = False
    """Whether the node has it from a recovery, and not from its configuration file."""


class SavedSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of one app, and those of its account."""

    # The app's.
    allowed: tuple[str, ...] = ()
    denied: tuple[str, ...] = ()
    """Both are permissions."""
    updates: bytes = b""
    """The request of its update workflow; empty: its unattended updates are off."""
    logins: dict[str, Credentials] = {}
    """Those of its updates, by HOST/REPOSITORY."""
    stopped: tuple[str, ...] = ()
    """The services that its owner has stopped."""

    # The account's.
    apps: tuple[str, ...] = ()
    """The apps that were not down."""
    values: dict[str, bytes] = {}
    """Its key-value store, which has networks, Docker's names and the kinds of folders too."""
    claims: dict[str, str] = {}
    """The note of each of its lasting claims, such as a DNS name, by `SPACE/KEY`."""
    destinations: tuple[SavedDestination, ...] = ()
    domains: tuple[SavedDomain, ...] = ()
    home_address: str = ""
    ingress: IngressRole | None = None

    # What the account had, but no backup can bring back.
    devices: tuple[str, ...] = ()
    """Each is `NETWORK/NAME`. Its tunnel ends at one machine."""
    other_vms: tuple[str, ...] = ()
    """The VMs that belong to no app."""
    omitted_count: int = 0
    """How many of its values did not fit."""


SettingsSource = Callable[[SavedSettings, str, str], SavedSettings]
"""Takes the settings so far, an account and an app, and adds one feature's part. It does not block."""
