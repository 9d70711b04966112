"""Changes the egress rules of a running VM, and reads what they have denied. The rules outlast the node's process.

A process always starts with the node's default rules. Those are kept, because they name the resolvers that it goes on using.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path

from formation.core.files.atomic_write import disk_errors
from formation.core.files.os_errors import host_errors
from formation.net.config.egress import Blocked, EgressTarget, Rule, combined_rules
from formation.vmm.hypervisor.process.jail import NODE_FOLDER, default_rules, find_jail
from formation.vmm.hypervisor.process.user_network.gating import end_connections
from formation.vmm.sandbox import cgroup, egress
from formation.vmm.sandbox.limits import sandbox_group

_FIRST_RULES_FILE = f"{NODE_FOLDER}/egress-first-rules"


def record_first_rules(vm_dir: Path, rules: Sequence[str]) -> None:
    """Store the rules with which a process is about to start. Raises `HostError`."""
    with disk_errors(vm_dir):
        (vm_dir / egress.RULES_FILE).unlink(missing_ok=True)
        (vm_dir / egress.SERVERS_FILE).unlink(missing_ok=True)
        _write(vm_dir / _FIRST_RULES_FILE, rules)


def record_servers(vm_dir: Path, servers: egress.FileServers) -> None:
    """Store a process's file servers for `set_rules` and its gate. Raises `HostError`."""
    # A VM without a sandbox lacks the directory.
    with disk_errors(vm_dir), suppress(FileNotFoundError):
        _write(vm_dir / egress.SERVERS_FILE, [f"{address}/{port}/{is_nfs:d}" for (address, port), is_nfs in servers.items()])


def set_rules(vm_dir: Path, permitted: Sequence[Rule], *, reach: Iterable[EgressTarget], is_new: bool = False) -> None:
    """Give a VM's process, if it has one, the rules of its app. Idempotent. Blocks. Raises `HostError`.

    Args:
      reach: the node's exceptions, for a process that an earlier version has started.
      is_new: the process has just started, and may have overwritten the rules of an earlier call.
    """
    path = vm_dir / egress.RULES_FILE
    # A VM without a process lacks the file's directory, or a cgroup.
    with host_errors(f"cannot change what {vm_dir.name} may connect to"), suppress(FileNotFoundError):
        had_rules, servers = path.exists(), egress.read_servers(str(vm_dir))
        if not (permitted or servers or had_rules) or not find_jail().blocks_private_ranges:
            return
        first = _read(vm_dir / _FIRST_RULES_FILE) or default_rules(reach)
        rules = egress.server_rules(servers) + (first if egress.OFFLINE in first else combined_rules(first, permitted))
        if rules == _read(path) and not is_new:
            return
        try:
            _install(vm_dir, rules, servers)
        finally:
            if had_rules:
                _end_denied(vm_dir, rules)


def read_blocked(vm_dir: Path) -> list[Blocked]:
    """Return what a VM's process was denied since its rules last changed. Blocks. Raises `HostError`."""
    entries = []
    with host_errors(f"cannot read the blocked connections of {vm_dir.name}"), suppress(FileNotFoundError):
        if find_jail().has_bpf:
            entries = egress.read_blocked(f"{sandbox_group(vm_dir)}/{cgroup.MEMBER}")
        else:
            entries = list(egress.BLOCKED_ENTRY.iter_unpack((vm_dir / egress.BLOCKED_FILE).read_bytes()))
    return [Blocked(IPv4Address(address), port, time.monotonic() - at_s) for address, port, at_s in entries if address]


def _install(vm_dir: Path, rules: list[str], servers: egress.FileServers) -> None:
    """An empty file makes the next call try again. Emptying it needs no space, so a withdrawal works on a full disk."""
    path = vm_dir / egress.RULES_FILE
    if find_jail().has_bpf:
        path.write_text("")
        egress.replace_rules(f"{sandbox_group(vm_dir)}/{cgroup.MEMBER}", rules, servers)
    try:
        _write(path, rules)
    except OSError:
        path.write_text("")
        raise
    (vm_dir / egress.BLOCKED_FILE).unlink(missing_ok=True)


def _end_denied(vm_dir: Path, rules: list[str]) -> None:
    from formation.vmm.sandbox.egress_supervisor import EgressPolicy

    policy = EgressPolicy(rules)
    end_connections(vm_dir, lambda host, port: not policy.may_connect((int(IPv4Address(host)), port)))


def _read(path: Path) -> list[str]:
    return path.read_text().split() if path.exists() else []


def _write(path: Path, rules: Sequence[str]) -> None:
    """The file ends with its process, so it need not reach the disk."""
    scratch = path.with_suffix(".tmp")
    scratch.write_text("\n".join(rules))
    scratch.replace(path)
