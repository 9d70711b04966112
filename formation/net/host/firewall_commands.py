"""Finds the program that manages this host's firewall, and writes the command that opens ports in it."""

from __future__ import annotations

import contextlib
import json
import shlex
import socket
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import trio

from formation.core.linux.host_addresses import host_addresses
from formation.core.linux.packages import find_program
from formation.core.model.vm_networks import Port
from formation.net.config.port_rules import MESH_TABLE

# firewall-cmd is the slowest, and needs a third of a second.
PROGRAM_TIMEOUT_S = 3.0

_UFW_SETTINGS = Path("/etc/ufw/ufw.conf")
_FIREWALLD_DIRECTORY = Path("/run/firewalld")
_LEGACY_TABLES = Path("/proc/thread-self/net/ip_tables_names")
_IPTABLES_CHAIN = ("ip", "filter", "INPUT")

Chain = tuple[str, str, str]
"""(family, table, name)"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Firewall:
    """A firewall that may drop incoming packets."""

    name: str
    """ufw, firewalld, nftables, iptables or iptables-legacy."""
    chains: tuple[Chain, ...] = ()
    """The nftables input chains that can drop packets. A packet must pass each."""
    zone: str = ""
    """The interface's firewalld zone; empty for the default zone."""

    def command(self, ports: Iterable[Port]) -> str:
        """Return the shell command that opens these ports, with a comment if the change does not survive a reboot."""
        ports = sorted(set(ports))
        if self.name == "ufw":
            return " && ".join(f"sudo ufw allow {port}" for port in ports)
        if self.name == "firewalld":
            options = [f"--zone={self.zone}"] if self.zone else []
            options += [f"--add-port={port}" for port in ports]
            return f"sudo firewall-cmd --permanent {shlex.join(options)} && sudo firewall-cmd --reload"
        if self.name == "nftables":
            numbers = {kind: [str(port.number) for port in ports if port.transport == kind] for kind in ("tcp", "udp")}
            matches = [f"{kind} dport {{ {', '.join(found)} }}" for kind, found in numbers.items() if found]
            rules = "; ".join(f"insert rule {' '.join(chain)} {match} accept" for chain in self.chains for match in matches)
            return f"sudo nft {shlex.quote(rules)}  # to keep it, also edit /etc/nftables.conf"
        commands = (f"sudo {self.name} -I INPUT -p {port.transport} --dport {port.number} -j ACCEPT" for port in ports)
        return f"{' && '.join(commands)}  # to keep it, also save the rules"


async def find_firewall(address: str) -> Firewall | None:
    """Return the firewall in front of this local IPv4 address; None if none is found. Without root, only two are visible."""
    try:
        ruleset = json.loads(await _output("nft", "--json", "--terse", "list", "ruleset"))["nftables"]
    except ValueError:
        found = await trio.to_thread.run_sync(_running_front_end)
    else:
        found = firewall_in(ruleset)
    if found is None and await trio.to_thread.run_sync(_has_legacy_filter):
        rules = await _output("iptables-legacy", "-S")
        if "-j ufw-" in rules:
            return Firewall(name="ufw")
        return Firewall(name="iptables-legacy") if "DROP" in rules or "REJECT" in rules else None
    if found is not None and found.name == "firewalld" and (interface := _interface_of(address)):
        return Firewall(name="firewalld", zone=await _output("firewall-cmd", f"--get-zone-of-interface={interface}"))
    return found


def firewall_in(ruleset: list[dict[str, Any]]) -> Firewall | None:
    """Identify the firewall in the objects of libnftables-json(5)."""
    chains = [each["chain"] for each in ruleset if "chain" in each and each["chain"]["family"] in ("ip", "inet")]
    rules = [each["rule"] for each in ruleset if "rule" in each]
    inputs = [chain for chain in chains if chain.get("hook") == "input" and not chain["table"].startswith(MESH_TABLE)]
    # The chains of a disabled ufw stay, but are empty.
    if any(rule["chain"] == "ufw-before-input" for rule in rules):
        return Firewall(name="ufw")
    if any(chain["table"] == "firewalld" for chain in inputs):
        return Firewall(name="firewalld")
    named = {(chain["family"], chain["table"], chain["name"]): chain.get("policy") for chain in inputs}
    dropping = tuple(chain for chain, policy in named.items() if policy == "drop" or _can_drop(chain, rules))
    if dropping == (_IPTABLES_CHAIN,) and find_program("iptables"):
        return Firewall(name="iptables")
    return Firewall(name="nftables", chains=dropping) if dropping else None


def _can_drop(start: Chain, rules: list[dict[str, Any]]) -> bool:
    """Whether a chain, or one that it leads to, has a rule that drops or rejects."""
    family, table, name = start
    names = [name]
    for name in names:
        own = (rule for rule in rules if (rule["family"], rule["table"], rule["chain"]) == (family, table, name))
        for statement in (statement for rule in own for statement in rule["expr"]):
            # iptables-nft rejects through an extension, which older versions of nft show as null.
            extension = statement.get("xt") or {}
            if statement.keys() & {"drop", "reject", "vmap"} or statement == {"xt": None} or "REJECT" in str(extension):
                return True
            target = (statement.get("jump") or statement.get("goto") or {}).get("target")
            if target and target not in names:
                names.append(target)
    return False


def _running_front_end() -> Firewall | None:
    with contextlib.suppress(OSError):
        if b"ENABLED=yes" in _UFW_SETTINGS.read_bytes().split():
            return Firewall(name="ufw")
    return Firewall(name="firewalld") if _FIREWALLD_DIRECTORY.exists() else None


def _has_legacy_filter() -> bool:
    """Listing the rules without this check would load the kernel module."""
    try:
        return "filter" in _LEGACY_TABLES.read_text().split()
    except OSError:
        return False


def _interface_of(address: str) -> str:
    with contextlib.suppress(OSError):
        return next((socket.if_indextoname(each.index) for each in host_addresses() if each.host == address), "")
    return ""


async def _output(name: str, *arguments: str) -> str:
    """Return a program's output, or an empty string if it is missing or fails."""
    if (program := find_program(name)) is not None:
        with contextlib.suppress(OSError, subprocess.CalledProcessError), trio.move_on_after(PROGRAM_TIMEOUT_S):
            done = await trio.run_process((program, *arguments), capture_stdout=True, capture_stderr=True)
            return str(done.stdout.decode(errors="replace").strip())
    return ""
