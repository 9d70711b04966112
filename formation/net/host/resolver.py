"""Configures the host's resolver to send queries for the cluster's names to the node.

| resolver | mechanism | set up by |
|---|---|---|
| systemd-resolved | settings on a dedicated interface (`HostDns`) | the node, while it runs as root |
| systemd-resolved, unprivileged node | a systemd unit that holds such an interface | `formation dns setup` |
| dnsmasq, including NetworkManager's | a drop-in file | `formation dns setup` |
| none | a snapshot of the names in `/etc/hosts` | `formation dns setup --hosts` |
| none | `/etc/resolv.conf` sends all queries to the node | `formation dns setup --resolv-conf` |

Rules: (1) nothing outlives the node unless the user asks for it; (2) every change is a whole file, a marked block or has a
backup, so `undo` restores the machine; (3) `/etc/resolv.conf` is changed only on explicit request, because other programs also
overwrite it.
"""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import ip_address
from pathlib import Path

from formation.core.errors import ConflictError, HostError, UsageError
from formation.core.files.atomic_write import replace_durably
from formation.core.files.os_errors import host_errors
from formation.core.linux.packages import find_program, install_hint
from formation.net.host import resolved_config
from formation.net.host.resolved_config import FALLBACK_PATH, OUTDATED_PATH, UNIT, UNIT_PATH

Place = tuple[str, int]
"""(IP address, port)."""

MARK_BEGIN, MARK_END = "# Formation's names begin: formation dns setup --undo", "# Formation's names end"
_KEPT_SUFFIX = ".before-formation"
_RESOLVED_STUBS = frozenset({"127.0.0.53", "127.0.0.54"})
_DNS_PORT = 53
# The C library queries this address if resolv.conf names no server.
_DEFAULT_NAMESERVER = "127.0.0.1"
_RESTART_RESOLVED = ("systemctl", "restart", "systemd-resolved")
_RELOAD_UNITS = ("systemctl", "daemon-reload")
_SUFFIX = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]*")
# Enough for a service restart.
_COMMAND_TIMEOUT_S = 30


class Resolver(StrEnum):
    """The kind of local resolver on this machine."""

    RESOLVED = "systemd-resolved"
    NETWORK_MANAGER = "NetworkManager's dnsmasq"
    DNSMASQ = "dnsmasq"
    NONE = "no resolver of its own"


@dataclass(frozen=True, slots=True)
class DropIn:
    """A resolver configuration file, and the command that reloads it."""

    path: str
    text: str
    command: tuple[str, ...]


def find_resolver(root: Path = Path("/")) -> Resolver:
    """Detect the local resolver from the machine's files."""
    asked = nameservers(_read(root / "etc/resolv.conf"))
    if _RESOLVED_STUBS.intersection(asked) and (root / "run/systemd/resolve").is_dir():
        return Resolver.RESOLVED
    if any(ip_address(each).is_loopback for each in asked):
        if (root / "run/NetworkManager/dnsmasq.pid").exists():
            return Resolver.NETWORK_MANAGER
        if (root / "run/dnsmasq/dnsmasq.pid").exists():
            return Resolver.DNSMASQ
    return Resolver.NONE


def machine_resolvers(root: Path = Path("/")) -> tuple[tuple[str, int], ...]:
    """Return the (IP address, port) of each name server in /etc/resolv.conf, in order of preference."""
    return tuple((address, _DNS_PORT) for address in nameservers(_read(root / "etc/resolv.conf")) or (_DEFAULT_NAMESERVER,))


def nameservers(resolv_conf: str) -> tuple[str, ...]:
    """Return the name server addresses in the text of a resolv.conf, in order. A link-local address keeps its zone."""
    found = []
    for line in resolv_conf.splitlines():
        words = re.split("[#;]", line)[0].split()
        if len(words) > 1 and words[0] == "nameserver":
            try:
                found.append(str(ip_address(words[1])))
            except ValueError:
                # The C library ignores an invalid address too.
                continue
    return tuple(dict.fromkeys(found))


def drop_in(resolver: Resolver, *, suffix: str, place: Place) -> DropIn:
    """Return the configuration that makes dnsmasq forward the suffix to the node."""
    host, port = place
    assert resolver in (Resolver.DNSMASQ, Resolver.NETWORK_MANAGER)
    text = f"server=/{suffix}/{host}#{port}\n"
    if resolver is Resolver.NETWORK_MANAGER:
        return DropIn("etc/NetworkManager/dnsmasq.d/formation.conf", text, ("systemctl", "reload", "NetworkManager"))
    return DropIn("etc/dnsmasq.d/formation.conf", text, ("systemctl", "restart", "dnsmasq"))


_DNSMASQ_DROP_INS = tuple(drop_in(each, suffix="", place=("", 0)) for each in (Resolver.NETWORK_MANAGER, Resolver.DNSMASQ))


def with_hosts(text: str, lines: Iterable[str]) -> str:
    """Return a hosts file with Formation's marked block replaced by these lines."""
    kept, is_ours = [], False
    for line in text.splitlines():
        if line == MARK_BEGIN:
            is_ours = True
        elif line == MARK_END and is_ours:
            is_ours = False
        elif not is_ours:
            kept.append(line)
    ours = list(lines)
    return "".join(f"{line}\n" for line in (*kept, *((MARK_BEGIN, *ours, MARK_END) if ours else ())))


def with_nameserver(resolv_conf: str, address: str) -> str:
    """Return a resolv.conf with this address as its only name server, keeping the other lines."""
    kept = [line for line in resolv_conf.splitlines() if line.split()[:1] != ["nameserver"] and line != MARK_BEGIN]
    return "".join(f"{line}\n" for line in (MARK_BEGIN, f"nameserver {address}", *kept))


class HostFiles:
    """Changes the host's resolver files, and reverts the changes.

    Args:
      root: the file system root; only tests change it.
      runs_commands: whether to make resolvers reload their files.
    """

    def __init__(self, root: Path = Path("/"), *, runs_commands: bool = True) -> None:
        self._root = root
        self._runs_commands = runs_commands

    def use_resolver(self, *, suffix: str, place: Place) -> str:
        """Make the local resolver forward to the node, and return a description of the change.

        Raises:
          ConflictError: the machine has no local resolver.
          HostError: this user lacks permission, or the resolver failed to restart.
          UsageError: the suffix or the address is malformed.
        """
        _check_target(suffix, place)
        resolver = find_resolver(self._root)
        if resolver is Resolver.NONE:
            raise ConflictError(
                "this machine has no local resolver that supports split DNS",
                hint=f"{install_hint('resolvectl')}; or see docs/reference/dns.md for --hosts and --resolv-conf",
            )
        if resolver is Resolver.RESOLVED:
            return self._use_resolved(suffix, place)
        wanted = drop_in(resolver, suffix=suffix, place=place)
        self._write(wanted.path, wanted.text)
        self._run(wanted.command)
        return f"{resolver} now forwards names under {suffix} to the node: /{wanted.path}"

    def _use_resolved(self, suffix: str, place: Place) -> str:
        if self._runs_commands and find_program("ip") is None:
            raise HostError(
                "cannot create an interface for systemd-resolved: the ip command is missing", hint=install_hint("ip")
            )
        has_ipv6 = _read(self._root / "proc/sys/net/ipv6/conf/default/disable_ipv6").strip() == "0"
        self._write(UNIT_PATH, resolved_config.unit_text(suffix=suffix, place=place, has_ipv6=has_ipv6))
        self._run(_RELOAD_UNITS)
        done = [f"{Resolver.RESOLVED} now forwards names under {suffix} to the node: /{UNIT_PATH}"]
        # Remove the earlier global servers first, because they hide whether the host has any of its own.
        if self._remove(OUTDATED_PATH, FALLBACK_PATH):
            self._run(_RESTART_RESOLVED)
        status, version = self._run(("resolvectl", "status")), self._run(("resolvectl", "--version"))
        if servers := resolved_config.needed_fallbacks(status, version=version):
            self._write(FALLBACK_PATH, resolved_config.fallback_text(servers))
            self._run(_RESTART_RESOLVED)
            done.append(f"its fallback servers are now its global servers, so that it keeps using them: /{FALLBACK_PATH}")
        self._run(("systemctl", "enable", UNIT))
        self._run(("systemctl", "restart", UNIT))
        return "; ".join(done)

    def use_hosts(self, lines: Iterable[str]) -> str:
        """Write the current names and addresses to the hosts file."""
        self._write("etc/hosts", with_hosts(_read(self._root / "etc/hosts"), lines))
        return "/etc/hosts now lists the current names; run this command again when they change"

    def use_resolv_conf(self, places: Iterable[Place], *, forwards: bool) -> str:
        """Make the node the machine's only name server.

        Raises:
          UsageError: the node does not listen on a loopback address with port 53, or has no upstream resolvers.
        """
        address = next((host for host, port in places if port == _DNS_PORT and ip_address(host).is_loopback), None)
        if address is None or not forwards:
            raise UsageError(
                "the node cannot be this machine's only resolver",
                hint='set node.dns_listen = ["127.0.0.54:53"] and an upstream resolver, such as node.dns_forward = ["9.9.9.9"]',
            )
        path = self._root / "etc/resolv.conf"
        kept = path.with_name(path.name + _KEPT_SUFFIX)
        before = _read(path)
        if not os.path.lexists(kept):
            # Rename instead of copying: if it is a symlink, another program manages its target.
            with _changing("etc/resolv.conf"):
                path.rename(kept)
        self._write("etc/resolv.conf", with_nameserver(before, address))
        return f"all DNS queries now go to the node at {address}; the previous file is saved as /etc/{kept.name}"

    def changed_files(self) -> list[str]:
        """Return the files that contain Formation's changes."""
        paths = (UNIT_PATH, FALLBACK_PATH, OUTDATED_PATH, *(each.path for each in _DNSMASQ_DROP_INS))
        found = [path for path in paths if (self._root / path).exists()]
        return found + [
            path for path in ("etc/hosts", "etc/resolv.conf") if MARK_BEGIN in _read(self._root / path).splitlines()
        ]

    def has_outdated_drop_in(self) -> bool:
        """Return whether an earlier version has added the node to systemd-resolved's global servers."""
        return (self._root / OUTDATED_PATH).exists()

    def undo(self) -> list[str]:
        """Revert all changes, and return a description of each."""
        removed = []
        if (self._root / UNIT_PATH).exists():
            self._run(("systemctl", "disable", "--now", UNIT))
            removed += self._remove(UNIT_PATH)
            self._run(_RELOAD_UNITS)
        if drop_ins := self._remove(OUTDATED_PATH, FALLBACK_PATH):
            removed += drop_ins
            self._run(_RESTART_RESOLVED)
        for ours in _DNSMASQ_DROP_INS:
            if self._remove(ours.path):
                removed.append(ours.path)
                self._run(ours.command)
        done = [f"removed /{path}" for path in removed]
        hosts = _read(self._root / "etc/hosts")
        if MARK_BEGIN in hosts.splitlines():
            self._write("etc/hosts", with_hosts(hosts, ()))
            done.append("restored /etc/hosts")
        path = self._root / "etc/resolv.conf"
        kept = path.with_name(path.name + _KEPT_SUFFIX)
        if os.path.lexists(kept):
            is_ours = MARK_BEGIN in _read(path).splitlines()
            with _changing("etc/resolv.conf"):
                kept.replace(path) if is_ours else kept.unlink()
            done.append(
                "/etc/resolv.conf was " + ("restored" if is_ours else "rewritten by another program and is left unchanged")
            )
        return done

    def _write(self, path: str, text: str) -> None:
        target = self._root / path
        with _changing(path):
            target.parent.mkdir(parents=True, exist_ok=True)
            replace_durably(target, text.encode(errors="surrogateescape"), mode=0o644)

    def _remove(self, *paths: str) -> list[str]:
        """Remove those of the files that exist, and return their paths."""
        found = [path for path in paths if (self._root / path).exists()]
        for path in found:
            with _changing(path):
                (self._root / path).unlink()
        return found

    def _run(self, command: tuple[str, ...]) -> str:
        if not self._runs_commands:
            return ""
        try:
            done = subprocess.run(
                command,
                capture_output=True,
                encoding="utf-8",
                errors="replace",
                env=os.environ | resolved_config.PLAIN_OUTPUT,
                timeout=_COMMAND_TIMEOUT_S,
                check=False,
            )
            if not done.returncode:
                return done.stdout
            said = done.stderr.strip() or f"exit status {done.returncode}"
        except (OSError, subprocess.TimeoutExpired) as exc:
            said = str(exc)
        raise HostError(f"{' '.join(command)}: {said[:400]}", hint="fix the cause, and run this command again as root")


def _check_target(suffix: str, place: Place) -> None:
    """Validate the values that a node reported, because they go into files that root executes."""
    try:
        ip_address(place[0])
        is_valid = "%" not in place[0] and _SUFFIX.fullmatch(suffix) is not None
    except ValueError:
        is_valid = False
    if not is_valid:
        raise UsageError(
            f"cannot forward the domain {suffix[:80]!r} to {place[0][:80]!r}",
            hint="check node.dns_suffix, and put an address without a zone first in node.dns_listen",
        )


def _changing(path: str) -> contextlib.AbstractContextManager[None]:
    return host_errors(f"cannot change /{path}", hint="run this as root")


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="surrogateescape")
    except OSError:
        return ""
