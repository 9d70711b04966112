"""The operator's settings for an ingress node."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path

from formation.net.ingress.control import Place
from formation.net.ingress.haproxy.config import Limits
from formation.net.ingress.routing_table import PortRange


@dataclass(frozen=True, slots=True, kw_only=True)
class IngressSettings:
    """The operator's ingress settings."""

    is_on: bool = False
    """Whether the node has the ingress role. Without it, the node serves only its domains."""
    http_port: int = 80
    """0 disables the port."""
    https_port: int = 443
    port_ranges: tuple[PortRange, ...] = ()
    """The TCP ports that accounts may claim."""
    certificates: Path | None = None
    resolvers: tuple[Place, ...] | None = None
    """The resolvers for verifying hostname ownership; None disables verification."""
    lookup_resolvers: tuple[Place, ...] = ()
    """The resolvers for finding a hostname's addresses."""
    acme: str = ""
    """The ACME directory URL; empty orders certificates only for the node's domains, from Let's Encrypt."""
    acme_eab_key_id: str = ""
    acme_eab_key_file: Path | None = None
    """The file with the HMAC key for ACME external account binding."""
    data_dir: Path | None = None
    """The directory for HAProxy's files, verified claims, domains and the ACME account key."""
    limits: Limits = field(default_factory=Limits)

    @property
    def acme_folder(self) -> Path:
        """The directory for the certificates that the node orders."""
        assert self.data_dir is not None
        return self.certificates or self.data_dir / "certificates"
