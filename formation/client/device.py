"""Invitations and WireGuard configuration files for a laptop or phone that joins the mesh.

An invitation is `https://HOST:PORT#NODE_ID.SECRET`: the gateway's address, the node that must respond there, and a key seed.
The part after `#` is never sent, not even by a browser; the secret only signs requests.

The file has the format of wg-quick(8). A comment in it holds the invitation, which the device needs in order to leave. The
comment also marks the file as ours, so its key is reused when the device joins again.
"""

from __future__ import annotations

import binascii
import secrets
from base64 import b64decode, b64encode, urlsafe_b64decode, urlsafe_b64encode
from dataclasses import dataclass
from typing import TYPE_CHECKING

from formation.client.transport import parse_address
from formation.core.errors import UsageError

if TYPE_CHECKING:
    from formation.api.network import DeviceTunnel
    from formation.client.node import Client
    from formation.core.crypto.keys import KeyPair

# Below the shortest common NAT timeout for an idle UDP mapping.
KEEPALIVE_S = 25
KEY_SIZE_BYTES = 32
_MARK = "# Invitation = "
_KEY = "PrivateKey = "


@dataclass(frozen=True, slots=True)
class Invitation:
    """A single-use invitation. Anyone who has it can redeem it."""

    address: str
    """`https://HOST:PORT#NODE_ID` of the gateway."""
    key: KeyPair

    def __str__(self) -> str:
        """Return the invitation as it is given to the user."""
        return f"{self.address}.{urlsafe_b64encode(self.key.seed).decode().rstrip('=')}"

    def __repr__(self) -> str:
        """Omit the secret."""
        return f"Invitation({self.address})"

    def client(self) -> Client:
        """Return a client for the gateway's API that signs with the invitation's key."""
        from formation.client.keystore import Signer
        from formation.client.node import Client

        return Client(self.address, find_signer=lambda: Signer(self.key.account_id, self.key))


def read_invitation(text: str) -> Invitation:
    """Parse an invitation.

    Raises:
      UsageError: the text is invalid. The message omits it, because it may contain most of a real secret.
    """
    from formation.core.crypto.keys import KeyPair

    address, _, secret = text.strip().rpartition(".")
    try:
        seed = urlsafe_b64decode(secret + "=" * (-len(secret) % 4))
        if len(seed) == KEY_SIZE_BYTES and parse_address(address).node_id:
            return Invitation(address, KeyPair(seed))
    except (binascii.Error, ValueError, UsageError):
        pass
    raise UsageError(
        "INVITE: the invitation is incomplete or malformed",
        hint="the format is https://HOST:PORT#NODE_ID.SECRET, without spaces",
    )


@dataclass(frozen=True, slots=True, repr=False)
class Tunnel:
    """A device's tunnel credentials."""

    secret: bytes
    """Curve25519 private key."""
    invitation: Invitation

    @property
    def public_key(self) -> str:
        """The public key in base64, as the WireGuard tools print it."""
        from formation.core.crypto.wireguard_key import public_of

        return b64encode(public_of(self.secret)).decode()


def new_tunnel(invitation: Invitation, *, kept: Tunnel | None = None) -> Tunnel:
    """Create a tunnel, with the key of `kept` if given, else with a new key."""
    return Tunnel(kept.secret if kept is not None else secrets.token_bytes(KEY_SIZE_BYTES), invitation)


def read_tunnel(text: str) -> Tunnel:
    """Parse a file that `write_tunnel` or `write_partial_tunnel` produced. Raises UsageError."""
    found = {mark: line.removeprefix(mark) for line in text.splitlines() for mark in (_MARK, _KEY) if line.startswith(mark)}
    try:
        secret = b64decode(found[_KEY], validate=True)
        if len(secret) == KEY_SIZE_BYTES:
            return Tunnel(secret, read_invitation(found[_MARK]))
    except (KeyError, binascii.Error, ValueError, UsageError):
        pass
    raise UsageError(
        "the file is not a tunnel configuration written by `formation net join`", hint="choose another file name with -o"
    )


def write_partial_tunnel(tunnel: Tunnel) -> str:
    """Return the partial file to save before the gateway responds, so that redeeming the invitation can be retried."""
    return f"{_MARK}{tunnel.invitation}\n[Interface]\n{_KEY}{b64encode(tunnel.secret).decode()}\n"


def write_tunnel(tunnel: Tunnel, answer: DeviceTunnel, *, with_dns: bool = True, with_ipv4: bool = False) -> str:
    """Return the complete WireGuard configuration file.

    Args:
      answer: the gateway's response to the redeemed invitation.
      with_dns: whether the device sends all its DNS queries to the gateway.
      with_ipv4: whether to use the IPv4 address in `answer`, which the device must have confirmed to the gateway.
    """
    host = parse_address(tunnel.invitation.address).host
    names = f"DNS = {answer['dns']}, {answer['suffix']}\n" if with_dns else ""
    addresses, reaches = [f"{answer['address']}/128"], list(answer["reaches"])
    if with_ipv4 and answer.get("ipv4"):
        addresses.append(f"{answer['ipv4']}/32")
        reaches.append(answer["ipv4_range"])
    return f"""\
# {answer["name"]} in the network {answer["network"]}, through {answer["gateway"]}. To leave: formation net leave FILE
{write_partial_tunnel(tunnel)}\
Address = {", ".join(addresses)}
{names}\
MTU = {answer["mtu"]}

[Peer]
PublicKey = {answer["key"]}
Endpoint = {f"[{host}]" if ":" in host else host}:{answer["port"]}
AllowedIPs = {", ".join(reaches)}
PersistentKeepalive = {KEEPALIVE_S}
"""


def without_comments(text: str) -> str:
    """Strip the comments, which WireGuard does not need."""
    return "".join(line for line in text.splitlines(keepends=True) if not line.startswith("#"))
