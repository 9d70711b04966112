"""`formation net invite|revoke|join|leave`: connect laptops and phones, which run no node, to a VM network.

An account runs `invite` and `revoke`. The device runs `join` and `leave`, which need neither a node nor an account key.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from formation.api.network import GET_GATEWAY, JOIN_DEVICE, LEAVE_DEVICE
from formation.cli.actions.lookup import own_id
from formation.cli.framework.command import command
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.cli.framework.qr_code import print_qr_code
from formation.cli.net.check import group
from formation.cli.net.networks import find_network
from formation.core.errors import ConflictError, NotFoundError, UsageError
from formation.core.files.atomic_write import replace_durably
from formation.core.files.os_errors import host_errors
from formation.core.files.text_file import decode_text
from formation.core.files.user_file import open_user_file, read_user_text
from formation.core.ids import check_label
from formation.core.model.vm_networks import DEFAULT_NETWORK, Network, device_key, invite_device
from formation.core.units import format_duration, parse_duration_s

if TYPE_CHECKING:
    from formation.client.device import Tunnel

# The file contains a private key.
FILE_MODE = 0o600
# Larger than any file that `join` writes.
FILE_SIZE_MAX_BYTES = 16 * 1024

Device = Annotated[str, typer.Argument(metavar="DEVICE", help="A name for the laptop or phone.")]
InNetwork = Annotated[str, typer.Option("--network", metavar="NETWORK", help="One of your networks.")]


@command(
    group,
    "invite",
    examples=("formation net invite laptop", "formation net invite phone --network back --expires 10m"),
)
def invite(
    cli: Cli,
    device: Device,
    network: InNetwork = DEFAULT_NETWORK,
    expires: Annotated[str, typer.Option("--expires", metavar="TIME", help="How long the invitation is valid.")] = "1h",
) -> None:
    """Invite a device to a network.

    A laptop or phone can then reach the network's VMs through the connected node. The invitation can be used once.
    """
    from formation.client.device import Invitation
    from formation.core.crypto.keys import KeyPair

    check_label(device, what="DEVICE")
    lasts_s = int(parse_duration_s(expires, what="--expires"))
    if lasts_s < 1:
        raise UsageError(f"--expires: {expires} is less than a second", hint="write 10m or 1h")
    found, account = find_network(cli, network), own_id(cli)
    there = next((each for each in found["devices"] if each["name"] == device), None)
    if there is not None and there["state"] == "joined":
        hint = f"formation net revoke {device} --network {network}   or choose another name"
        raise ConflictError(f"device {device} is already in {network}", hint=hint)
    gateway = cli.client.fetch(GET_GATEWAY, query={"account": account})
    # Prefer the address at which we reached a remote node, which may not know its own public address.
    address = cli.address if cli.address.startswith("https://") else gateway["address"]
    key = KeyPair.generate()
    record = invite_device(
        Network(account, found["name"]), device, gateway=gateway["node_id"], key=key, expires_s=int(time.time()) + lasts_s
    )
    cli.account.put(record.key, record.value)
    invitation = str(Invitation(address, key))
    shown = {"invitation": invitation, "expires_s": record.expires_s}
    cli.out.result(invitation, shown, (Column("Invitation", lambda _: invitation, whole=True),), name="invitation")
    cli.out.hint(f"On {device}, within {format_duration(lasts_s)}: formation net join INVITATION -o {device}.conf")


@command(group, "revoke", examples=("formation net revoke laptop",), output=False)
def revoke(cli: Cli, device: Device, network: InNetwork = DEFAULT_NETWORK) -> None:
    """Revoke a device's access.

    Removes the device from the network immediately, or cancels its invitation.
    """
    from formation.cli.account.value import remove_value

    found = find_network(cli, network)
    if device not in {each["name"] for each in found["devices"]}:
        raise NotFoundError(f"no device {device!r} in network {network}", hint="formation net list")
    remove_value(cli, device_key(found["name"], device))
    cli.out.line(f"{device} is removed from {network}.")


@command(
    group,
    "join",
    examples=(
        "formation net join https://192.0.2.1:4701#12D3KooW….SECRET -o laptop.conf; sudo wg-quick up ./laptop.conf",
        "formation net join - --qr < invitation     for a phone: scan it with the WireGuard app",
    ),
    output=False,
    common=False,
)
def join(
    cli: Cli,
    invitation: Annotated[
        str, typer.Argument(metavar="INVITATION", help="The output of formation net invite, or - for stdin.")
    ],
    file: Annotated[Path | None, typer.Option("--output", "-o", metavar="FILE", help="Write to this private file.")] = None,
    qr: Annotated[bool, typer.Option("--qr", help="Show a QR code for the WireGuard phone app.")] = False,
    dns: Annotated[bool, typer.Option("--dns/--no-dns", help="Use the node as the DNS server, as VMs do.")] = True,
    ipv4: Annotated[bool, typer.Option("--ipv4/--no-ipv4", help="Also route the mesh's IPv4 range into the tunnel.")] = True,
) -> None:
    """Join a network from this device.

    Creates a WireGuard configuration for wg-quick. The device needs no node.
    """
    from formation.client.device import new_tunnel, read_invitation, without_comments, write_partial_tunnel, write_tunnel

    invited = read_invitation(_read_line() if invitation == "-" else invitation)
    kept = _read_file(file) if file is not None and file.exists() else None
    tunnel = new_tunnel(invited, kept=kept)
    if file is not None and kept is None:
        # Save the key before redeeming the invitation, so that a retry after a lost response uses the same key.
        _write_file(file, write_partial_tunnel(tunnel))
    response = invited.client().post(JOIN_DEVICE, body={"key": tunnel.public_key})
    if ipv4 and response.get("ipv4"):
        # This is a second request, because an older gateway rejects the field.
        response = invited.client().post(JOIN_DEVICE, body={"key": tunnel.public_key, "ipv4": response["ipv4"]})
    elif ipv4:
        cli.out.remark(
            "This device has no IPv4 address, so it reaches only servers that listen on [::]. The cluster has an older node, "
            "or no free address. Once that is fixed, revoke the device and invite it again."
        )
    text = write_tunnel(tunnel, response, with_dns=dns, with_ipv4=ipv4)
    addresses = " and ".join(filter(None, (response["address"], response.get("ipv4") if ipv4 else None)))
    if file is not None:
        _write_file(file, text)
        cli.out.remark(f"{response['name']} is {addresses} in {response['network']}. Next: sudo wg-quick up {file.absolute()}")
    if qr:
        print_qr_code(cli.out, without_comments(text))
    elif file is None:
        cli.out.line(text.rstrip())


@command(group, "leave", examples=("formation net leave laptop.conf",), output=False, common=False)
def leave(cli: Cli, file: Annotated[Path, typer.Argument(metavar="FILE", help="The file from formation net join.")]) -> None:
    """Leave a network from this device.

    Rejoining needs a new invitation, but can reuse the file.
    """
    response = _read_file(file).invitation.client().post(LEAVE_DEVICE, body={})
    cli.out.line(f"{response['name']} has left {response['network']}.")
    cli.out.remark(f"If its tunnel is up: sudo wg-quick down {file.absolute()}")


def _read_file(path: Path) -> Tunnel:
    from formation.client.device import read_tunnel

    hint = "give the file that formation net join wrote, or a new name with -o"
    return read_tunnel(read_user_text(path, size_max_bytes=FILE_SIZE_MAX_BYTES, hint=hint))


def _read_line() -> str:
    with open_user_file(None, hint="give the invitation as an argument") as file:
        # In UTF-16, the line ends in the middle of its last character.
        return decode_text(file.readline(FILE_SIZE_MAX_BYTES), errors="ignore")


def _write_file(path: Path, text: str) -> None:

    with host_errors(f"cannot write {path}", hint="choose another path with -o"):
        replace_durably(path, text.encode(), mode=FILE_MODE)
