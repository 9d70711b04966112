"""External devices such as laptops: invitations, and what a device can reach using the standard WireGuard tools."""

from __future__ import annotations

import secrets
import shutil
import subprocess
from base64 import b64decode, b64encode
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from ipaddress import IPv4Address
from pathlib import Path

import dns.asyncquery
import dns.message
import pytest
import trio

from formation.client.device import Invitation, Tunnel, write_tunnel
from formation.core.crypto.keys import KeyPair
from formation.core.crypto.wireguard_key import public_of
from formation.core.errors import ConflictError, DeniedError, HostError, UsageError
from formation.core.model.vm_networks import Device, Network, Rule, invite_device, read_statement
from formation.net.config.acl import DEVICE_COUNT_MAX, Networks
from formation.net.config.external_peers import Devices, device_id, record_of_device
from formation.net.config.firewall import DNS_PORT, tap_of
from formation.net.config.ipam import node_address, vm_address, vm_prefix
from formation.net.dns.server import DnsService, DnsSettings
from formation.net.linux.namespace import make_namespace, remove_namespace, within
from formation.net.wireguard.userspace import WireGuardGo
from tests.unit.net.ends import address, two_ends
from tests.unit.net.guests import add_address, guest, pings, run
from tests.unit.net.mesh_values import (
    ANN,
    BOB,
    IPV4_RANGE,
    NETWORK,
    add_statements,
    ipv4_of,
    member,
    remove_statements,
    stored_value,
    vm,
    vm_id,
)
from tests.unit.net.zones import SUFFIX, zone

GATEWAY = member(1).node_id
HOME = Network(ANN, "default")
INVITATION, TUNNEL, OTHER_TUNNEL = KeyPair(b"i" * 32), public_of(b"t" * 32), public_of(b"x" * 32)
START_S, EXPIRES_S = 1000, 2000


def invited(name: str = "laptop", network: Network = HOME, *, gateway: str = GATEWAY, key: KeyPair = INVITATION) -> Device:
    return invite_device(network, name, gateway=gateway, key=key, expires_s=EXPIRES_S)


class Gateway:
    """A gateway's device store with a fake clock."""

    def __init__(self, folder: Path) -> None:
        self.path = folder / "devices.json"
        self.now_s = START_S
        self.networks = Networks()
        self.changes = 0
        self.book = self.open()

    def open(self) -> Devices:
        """Open the store as a restarted node does."""
        return Devices(
            self.path,
            node_id=GATEWAY,
            networks=self.networks,
            serves=lambda account: account == ANN,
            now_s=lambda: self.now_s,
            on_change=self._count,
        )

    def _count(self) -> None:
        self.changes += 1


async def test_an_invitation_is_valid_for_one_tunnel(tmp_path: Path) -> None:
    """That tunnel may join again, even after a gateway restart and after the invitation expires."""
    gate = Gateway(tmp_path)
    add_statements(gate.networks, invited())
    assert gate.book.tunnels() == {}
    assert await gate.book.join(INVITATION.account_id, TUNNEL) == invited()
    gate.now_s = EXPIRES_S
    gate.book = gate.open()
    assert await gate.book.join(INVITATION.account_id, TUNNEL) == invited()
    with pytest.raises(ConflictError, match="has already been used"):
        await gate.book.join(INVITATION.account_id, OTHER_TUNNEL)
    assert gate.book.tunnels() == {device_id(invited()): TUNNEL}
    assert gate.changes == 1


async def test_only_a_confirmed_and_current_ipv4_address_counts_as_configured(tmp_path: Path) -> None:
    """Otherwise DNS would give a device addresses that it does not route into its tunnel."""
    gate, owner_id, assigned = Gateway(tmp_path), device_id(invited()), IPv4Address("10.213.0.9")
    add_statements(gate.networks, invited())
    await gate.book.join(INVITATION.account_id, TUNNEL)
    assert "ipv4" not in gate.path.read_text()
    assert gate.book.configured_ipv4(owner_id, assigned) is None
    await gate.book.join(INVITATION.account_id, TUNNEL, ipv4=assigned)
    assert gate.open().configured_ipv4(owner_id, assigned) == assigned
    assert gate.book.configured_ipv4(owner_id, assigned + 1) is None
    assert gate.book.configured_ipv4(vm_id("a"), assigned) is None


async def test_invalid_join_requests_are_rejected(tmp_path: Path) -> None:
    """Covers an unknown or expired invitation, another gateway, an account that is not served, and a malformed key."""
    gate = Gateway(tmp_path)
    key = INVITATION.account_id
    with pytest.raises(DeniedError, match="invitation is invalid"):
        await gate.book.join(key, TUNNEL)
    for device in (invited(gateway=member(2).node_id), invited(network=Network(BOB, "default"))):
        add_statements(gate.networks, device)
        assert gate.book.invited(key) is None
        remove_statements(gate.networks, device)
    add_statements(gate.networks, invited())
    for wrong in (b"", TUNNEL[:-1], bytes(32)):
        with pytest.raises(UsageError, match="not a valid WireGuard public key"):
            await gate.book.join(key, wrong)
    gate.now_s = EXPIRES_S
    with pytest.raises(DeniedError, match="has expired"):
        await gate.book.join(key, TUNNEL)
    assert not gate.path.exists()


async def test_a_device_that_left_or_was_revoked_needs_a_new_invitation(tmp_path: Path) -> None:
    """It keeps its id. The old invitation stays used even if the owner signs it again."""
    gate, again = Gateway(tmp_path), KeyPair(b"j" * 32)
    add_statements(gate.networks, invited())
    await gate.book.join(INVITATION.account_id, TUNNEL)
    for _ in range(2):
        await gate.book.leave(INVITATION.account_id)
        assert gate.book.tunnels() == {}
        assert gate.book.has_left(invited())
    with pytest.raises(ConflictError):
        await gate.book.join(INVITATION.account_id, TUNNEL)
    add_statements(gate.networks, invited(key=again))
    await gate.book.join(again.account_id, TUNNEL)
    assert gate.book.tunnels() == {device_id(invited()): TUNNEL}
    remove_statements(gate.networks, invited(key=again))
    assert gate.book.tunnels() == {}
    with pytest.raises(DeniedError):
        await gate.book.leave(again.account_id)
    add_statements(gate.networks, invited())
    with pytest.raises(ConflictError):
        await gate.book.join(INVITATION.account_id, TUNNEL)


async def test_a_join_fails_if_it_cannot_be_stored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An unreadable file is an error, because treating it as empty would make used invitations valid again."""
    gate = Gateway(tmp_path)
    add_statements(gate.networks, invited())
    gate.path.mkdir()
    with pytest.raises(HostError, match="cannot write"):
        await gate.book.join(INVITATION.account_id, TUNNEL)
    assert gate.book.tunnels() == {}
    gate.path.rmdir()
    gate.path.write_text("{")
    with pytest.raises(HostError, match="damaged") as caught:
        gate.open()
    assert "remove the file" in caught.value.hint
    gate.path.unlink()
    gate.open()
    monkeypatch.setattr("formation.net.config.external_peers.JOINED_COUNT_MAX", 0)
    with pytest.raises(ConflictError, match="0 devices"):
        await gate.book.join(INVITATION.account_id, TUNNEL)


def test_an_invitation_is_bound_to_its_account_and_name() -> None:
    """The invitation key signs both. Malformed values are ignored."""
    value_id, value = stored_value(invited())
    account, _, key = value_id.partition("/")
    assert read_statement(account, key, value) == invited()
    assert read_statement(BOB, key, value) is None
    assert read_statement(account, key.replace("laptop", "phone"), value) is None
    assert read_statement(account, key.replace("laptop", "-"), value) is None
    for wrong in (b"", value + b" ", value.upper(), value.replace(b" 2000 ", b" 02000 "), value.replace(b"12D3", b"12D4")):
        assert read_statement(account, key, wrong) is None


def test_devices_beyond_the_account_limit_are_ignored() -> None:
    """They are ranked by name. Devices of a missing network and keys shared by several devices do not count."""
    networks = Networks()
    devices = [invited(f"d{number:03}") for number in range(DEVICE_COUNT_MAX + 1)]
    add_statements(networks, *devices, invited(network=Network(ANN, "back")))
    assert networks.devices() == tuple(devices[:-1])
    assert networks.device(INVITATION.account_id) is None
    remove_statements(networks, *devices[1:])
    assert networks.device(INVITATION.account_id) == devices[0]
    remove_statements(networks, devices[0])
    assert networks.devices() == ()


@contextmanager
def laptop(text: str, folder: Path) -> Iterator[Path]:
    """Create a namespace with the tunnel that wg-quick would set up from `text`."""
    name = f"fmd{secrets.token_hex(4)}"
    file, place = folder / f"{name}.conf", make_namespace(name)
    file.write_text(text)
    file.chmod(0o600)
    device = WireGuardGo(name, place)
    try:
        trio.from_thread.run(device.start)
        stripped = subprocess.run(("wg-quick", "strip", file), check=True, capture_output=True).stdout
        subprocess.run(("wg", "setconf", name, "/dev/stdin"), input=stripped, check=True)
        settings = dict(line.split(" = ", 1) for line in text.splitlines() if " = " in line and not line.startswith("#"))
        run(place, "ip", "link", "set", name, "mtu", settings["MTU"], "up")
        for each in settings["Address"].split(", "):
            add_address(place, each, name)
        for prefix in settings["AllowedIPs"].split(", "):
            run(place, "ip", "route", "add", prefix, "dev", name)
        yield place
    finally:
        trio.from_thread.run(device.stop)
        remove_namespace(name)


@pytest.mark.slow
async def test_a_laptop_reaches_only_its_own_network(tmp_path: Path) -> None:
    """Traffic flows both ways across nodes and DNS works, until a rule or a revocation blocks it."""
    assert shutil.which("wg-quick"), "apt install wireguard-tools"
    async with two_ends() as (one, other):
        gateway, members = one.who, [one.who, other.who]
        device = invited(gateway=gateway.node_id)
        own = str(vm_address(NETWORK, device_id(device)))
        tunnel = Tunnel(secrets.token_bytes(32), Invitation(f"https://127.0.0.1:1#{gateway.node_id}", INVITATION))
        devices: dict[str, bytes] = {device_id(device): b64decode(tunnel.public_key)}
        vms = [vm("a", ANN, one.who.node_id), vm("b", ANN, other.who.node_id), vm("c", BOB, other.who.node_id)]
        vms.append(record_of_device(device))

        async def follow() -> None:
            await one.follow(members, vms, devices=devices)
            await other.follow(members, vms)
            assert await one.follow(members, vms, devices=devices) == 0

        await follow()
        asked = str(node_address(NETWORK, gateway.node_id))
        answer = {
            "name": "laptop",
            "network": "default",
            "gateway": "n1",
            "address": own,
            "ipv4": str(ipv4_of(device_id(device))),
            "ipv4_range": str(IPV4_RANGE),
            "reaches": [str(vm_prefix(NETWORK)), f"{asked}/128"],
            "dns": asked,
            "suffix": SUFFIX,
            "mtu": 1280,
            "key": b64encode(gateway.peer_key).decode(),
            "port": gateway.port,
        }

        def try_it() -> None:
            with ExitStack() as stack:
                place = stack.enter_context(laptop(write_tunnel(tunnel, answer, with_ipv4=True), tmp_path))
                guests = {
                    letter: stack.enter_context(
                        guest(
                            f"fmg{letter}{secrets.token_hex(3)}",
                            tap=tap_of(vm_id(letter)),
                            namespace=end.fabric.namespace,
                            address=address(letter),
                            prefix=str(vm_prefix(NETWORK)),
                            ipv4=address(letter, 4),
                        )
                    )
                    for letter, end in (("a", one), ("b", other), ("c", other))
                }

                def reached() -> str:
                    ways = [letter for letter in "abc" if pings(place, address(letter))]
                    return "".join(ways + [letter.upper() for letter in "abc" if pings(guests[letter], own)])

                assert reached() == "abAB"
                assert [letter for letter in "abc" if pings(place, address(letter, 4))] == ["a", "b"]
                # The gateway drops packets with a spoofed VM address.
                add_address(place, address("a"), place.name)
                assert not pings(place, address("b"), source=address("a"))
                run(place, "ip", "-6", "addr", "del", f"{address('a')}/128", "dev", place.name)
                trio.from_thread.run(ask_name, place)
                add_statements(one.networks, rule := Rule(ANN, vm_id("b"), None, None))
                trio.from_thread.run(follow)
                assert reached() == "aAB"
                assert not pings(place, address("b", 4))
                remove_statements(one.networks, rule)
                vms.pop()
                devices.clear()
                trio.from_thread.run(follow)
                assert reached() == ""

        async def ask_name(place: Path) -> None:
            service = DnsService(
                zone(), DnsSettings(suffix=SUFFIX, listen=((asked, DNS_PORT),)), namespace=one.fabric.namespace
            )
            async with trio.open_nursery() as nursery:
                await nursery.start(service.run)
                for by_tcp in (False, True):
                    said = await trio.to_thread.run_sync(ask_from, place, asked, by_tcp)
                    assert said.rcode() == 0
                nursery.cancel_scope.cancel()

        await trio.to_thread.run_sync(try_it)


def ask_from(place: Path, server: str, by_tcp: bool) -> dns.message.Message:
    """Query the zone's SOA record from inside a namespace."""
    import dns.query

    question = dns.message.make_query(SUFFIX, "SOA")
    with within(place):
        return (dns.query.tcp if by_tcp else dns.query.udp)(question, server, timeout=10)
