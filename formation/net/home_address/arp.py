"""Sends and hears the ARP packets about one address. All of this raises `OSError`.

Sources: RFC 826; RFC 5227 sections 2.1.1 and 2.3.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Collection
from dataclasses import replace
from ipaddress import IPv4Address

import trio

from formation.net.home_address.choice import Attachment
from formation.net.home_address.election import PROBE_COUNT, PROBE_S, Heard

# In each round. A home has a few per second.
PACKET_COUNT_MAX = 2048

_ARP = 0x0806
# Ethernet and IPv4, with the sizes of their addresses.
_HEADER = struct.pack("!HHBB", 1, 0x0800, 6, 4)
_PACKET = struct.Struct("!6sH6s4s6s4s")
_REQUEST = 1
_BROADCAST = "ff:ff:ff:ff:ff:ff"
_NO_ADDRESS = IPv4Address(0)
# It is in a probe's target hardware address, which all other devices ignore.
_FAREWELL = b"\x02leave"


class ArpSocket:
    """A context manager. The kernel queues packets between rounds, so a busy process misses none.

    Args:
      own_macs: those of all the host's interfaces. A second one on the same LAN answers for the address too.
    """

    def __init__(self, lan: Attachment, address: IPv4Address, own_macs: Collection[str]) -> None:
        self._lan, self._address, self._own_macs = lan, address, own_macs
        self._heard = Heard()
        self.router_mac = ""
        """Empty until the router has been heard."""

    def __enter__(self) -> ArpSocket:
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        try:
            self._socket.bind((self._lan.uplink.name, _ARP))
        except OSError:
            self._socket.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    def ask_router(self) -> None:
        """Make the router answer. As long as it does, no broadcast wakes the LAN's other devices."""
        if self._lan.router is not None:
            self._send(self._lan.own.ip, self._lan.router, to=self.router_mac if self._heard.has_router else "")

    def ask_user(self) -> None:
        """Make the device with the address answer."""
        self._send(self._lan.own.ip, self._address, to=self._heard.user)

    def probe(self) -> None:
        """Like `ask_user`, but this also keeps others from taking the address."""
        self._send(_NO_ADDRESS, self._address)

    def announce(self) -> None:
        """Make all devices send to this host."""
        self._send(self._address, self._address)

    def say_farewell(self) -> None:
        """Tell the other nodes that this host has given up the address."""
        self._send(_NO_ADDRESS, self._address, target_mac=_FAREWELL)

    async def find_user(self) -> str:
        """Return the MAC address of a device with the address; empty if none answers."""
        for _ in range(PROBE_COUNT):
            self.ask_router()
            self.ask_user()
            if user := (await self.listen(PROBE_S)).user:
                return user
        return ""

    async def listen(self, duration_s: float, *, until_farewell: bool = False) -> Heard:
        """Return what has arrived since the last call. Without a router, only a lost carrier can cut the host off."""
        self._heard = Heard(has_router=self._lan.router is None)
        deadline_s = trio.current_time() + duration_s
        for _ in range(PACKET_COUNT_MAX):
            try:
                self._hear(self._socket.recv(_PACKET.size))
            except BlockingIOError:
                if trio.current_time() >= deadline_s or (until_farewell and self._heard.leaver):
                    return self._heard
                with trio.move_on_at(deadline_s):
                    await trio.lowlevel.wait_readable(self._socket.fileno())
        await trio.sleep_until(deadline_s)
        return self._heard

    def _hear(self, packet: bytes) -> None:
        if len(packet) < _PACKET.size:
            return
        header, _, sender_mac, sender, target_mac, target = _PACKET.unpack(packet)
        mac, heard = sender_mac.hex(":"), self._heard
        if header != _HEADER or mac in self._own_macs:
            return
        if IPv4Address(sender) == self._lan.router:
            self.router_mac, self._heard = mac, replace(heard, has_router=True)
        elif sender == self._address.packed:
            self._heard = replace(heard, user=mac)
        elif (sender, target) == (_NO_ADDRESS.packed, self._address.packed):
            if target_mac == _FAREWELL:
                user = "" if heard.user == mac else heard.user
                self._heard = replace(heard, user=user, probers=heard.probers - {mac}, leaver=mac)
            else:
                self._heard = replace(heard, probers=heard.probers | {mac})

    def _send(self, sender: IPv4Address, target: IPv4Address, *, to: str = "", target_mac: bytes = bytes(6)) -> None:
        uplink = self._lan.uplink
        packet = _PACKET.pack(_HEADER, _REQUEST, _mac_bytes(uplink.mac), sender.packed, target_mac, target.packed)
        self._socket.sendto(packet, (uplink.name, _ARP, 0, 0, _mac_bytes(to or _BROADCAST)))


def _mac_bytes(mac: str) -> bytes:
    return bytes.fromhex(mac.replace(":", ""))
