"""Settings of the CLI and the node, which share one TOML file.

Precedence is flags, environment, file, default. `SETTINGS` lists every setting. A node rejects unknown names, and a client
skips those that a newer release may have written.
"""

from __future__ import annotations

import difflib
import os
import reprlib
from collections.abc import Mapping
from copy import copy
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from formation.core.errors import UsageError
from formation.core.files.config_text import (
    VERSIONED_TABLE,
    edit_node_section,
    toml_value,
    versioned_line,
    with_versioned_table,
)
from formation.core.files.user_file import MissingFileError, parse_user_toml, read_user_text
from formation.core.linux.architecture import ARCHITECTURES
from formation.core.linux.private_ranges import DEFAULT_MESH_RANGE
from formation.releases import Capability

# A real configuration file has a few hundred bytes.
FILE_SIZE_MAX_BYTES = 1024 * 1024
# sun_path (unix(7)) holds 108 bytes including the terminating NUL.
SOCKET_PATH_SIZE_MAX_BYTES = 107
AUTO_ADDRESS, LAN_ADDRESS = DETECTED_ADDRESSES = ("auto", "lan")
"""The values of `node.public_address` that stand for the machine's current address."""


@dataclass(frozen=True, slots=True)
class Setting:
    """The default, description and allowed values of one setting."""

    default: str | int | list[str]
    """`default_values` replaces it for the paths that depend on the user."""
    meaning: str
    env: str = ""
    choices: tuple[str, ...] = ()
    may_be_empty: bool = True
    """Whether an empty list is allowed."""
    since: str = ""
    """The release that added it, unless that was the first. Such a setting is written as a versioned line."""

    @property
    def kind(self) -> type:
        """The type of its values."""
        return type(self.default)


SETTINGS: dict[str, Setting] = {
    "client.host": Setting(
        "", "API endpoint of the node: a Unix socket path, ssh://USER@HOST or https://HOST:PORT#NODE_ID", env="FORMATION_HOST"
    ),
    "client.account_key": Setting("", "path of the account's key file", env="FORMATION_ACCOUNT_KEY"),
    "client.passphrase_file": Setting(
        "", "file that contains the passphrase of an encrypted key; empty: prompt for it", env="FORMATION_PASSPHRASE_FILE"
    ),
    "client.context": Setting("", "name of the context to use, as shown by `formation context list`", env="FORMATION_CONTEXT"),
    "client.builder": Setting(
        "auto",
        "program that builds Dockerfiles; auto: the first that works",
        env="FORMATION_BUILDER",
        choices=("auto", "docker", "podman", "buildah"),
        since="0.2.0",
    ),
    "node.name": Setting("", "display name of the node"),
    "node.data_dir": Setting("", "directory for keys, cluster state, images and VMs", env="FORMATION_DATA"),
    "node.cache_dir": Setting("", "directory for downloaded packages, shared by all nodes of one user"),
    "node.debian_mirror": Setting(
        [],
        "URL of a Debian mirror for builds, then that of its security archive unless it is URL-security; "
        "empty: the host's mirror or deb.debian.org",
        since="0.2.0",
    ),
    "node.registry_mirrors": Setting(
        [],
        "mirrors to try, in order, before a container registry: docker.io=https://mirror.example/hub, …; "
        "REGISTRY=none: never contact the registry itself",
        since="0.2.0",
    ),
    "node.manifest": Setting("", "path of the cluster manifest", env="FORMATION_NETWORK"),
    "node.listen": Setting(["/ip4/0.0.0.0/tcp/4700"], "multiaddrs to listen on", may_be_empty=False),
    "node.bootstrap": Setting(
        [],
        "members of the cluster to connect to, in addition to the manifest's addresses, each as /ip4/IP/tcp/PORT/p2p/NODE_ID",
        since="0.2.0",
    ),
    "node.allow_peers": Setting([], "ids of the nodes allowed to connect, in addition to voters; empty: all nodes"),
    "node.deny_peers": Setting([], "ids of the nodes not allowed to connect"),
    "node.network_key": Setting("", "file with the pre-shared key of a private cluster; empty: any peer may connect"),
    "node.security": Setting(
        "noise", "encryption of peer connections; both: prefer noise, fall back to tls", choices=("noise", "tls", "both")
    ),
    "node.operators": Setting([], "accounts that may operate this node remotely, through other nodes and on api_tcp"),
    "node.admins": Setting(
        [], "operators that may also use api_tcp to cordon and drain this node, ban peers, and act as its voter"
    ),
    "node.users": Setting([], "accounts that may use this node's API on api_tcp, in addition to the operators"),
    "node.upgraders": Setting(
        ["auto"],
        "keys that may upgrade Formation here from another machine, and so run any code as the node's user; "
        "auto: the key that set this machine up; []: none",
        since="0.5.0",
    ),
    "node.kademlia": Setting(
        "auto",
        "Kademlia mode: serve requests (server) or only send them (client); auto: server while publicly reachable",
        choices=("auto", "server", "client"),
    ),
    "node.mdns": Setting(
        "off", "discover this cluster's nodes on the LAN, and announce this node there", choices=("on", "off")
    ),
    "node.port_mapping": Setting(
        "off",
        "have the router forward this node's TCP port and the mesh's UDP port, with UPnP",
        choices=("on", "off"),
        since="0.3.0",
    ),
    "node.roles": Setting([], "roles that this node advertises: gpu, ingress, relay, …"),
    "node.labels": Setting([], "labels that VMs can require for placement: region=eu, disk=ssd, …"),
    "node.relay": Setting(
        "auto",
        "relay connections for nodes behind NAT; auto: while this node is publicly reachable",
        choices=("auto", "on", "off"),
    ),
    "node.public_address": Setting(
        "127.0.0.1",
        "hostname or IP address at which clients reach published ports; auto: this machine's current address; "
        "lan: the same, but published ports stay on 127.0.0.1 while the machine has a public address",
    ),
    "node.route_ports": Setting(
        "off",
        "answer on the ports of the owner's apps that run on other nodes, and for APP.local",
        choices=("on", "off"),
        since="0.3.0",
    ),
    "node.dns_suffix": Setting("formation.internal", "DNS suffix for the names of VMs, services and nodes"),
    "node.dns_listen": Setting(
        ["auto"], "HOST:PORT addresses of the DNS server; auto: 127.0.0.1:4753 if that port is free; none: disabled"
    ),
    "node.dns_forward": Setting(
        [], "upstream resolvers for this host's queries outside dns_suffix: 9.9.9.9, 192.0.2.1:5353, …"
    ),
    "node.dns_host": Setting(
        "auto",
        "register the DNS server with systemd-resolved while the node runs, so that this host resolves VM names",
        choices=("auto", "off"),
    ),
    "node.ingress_http": Setting(80, "HTTP port for published hostnames on a node with the ingress role; 0: disabled"),
    "node.ingress_https": Setting(443, "HTTPS port for published hostnames on a node with the ingress role; 0: disabled"),
    # By default a range that host services do not use, so that an account cannot take a service's port while it restarts.
    "node.ingress_tcp": Setting(
        ["32000-32767"], "TCP ports that accounts may publish on a node with the ingress role: 5432, 8000-8999, …"
    ),
    "node.ingress_trusted_proxies": Setting(
        [],
        "addresses or networks of proxies in front of the ingress, whose X-Forwarded-For and X-Forwarded-Proto are believed",
        since="0.3.0",
    ),
    "node.ingress_certificates": Setting(
        "", "directory of certificates and keys for published hostnames (NAME.pem, or certbot's layout); empty: none"
    ),
    "node.ingress_acme": Setting(
        "",
        "ACME directory URL for obtaining certificates; setting it accepts the authority's terms; "
        "empty: only for added domains, from Let's Encrypt",
    ),
    "node.ingress_acme_eab_key_id": Setting(
        "", "key id for ACME external account binding, if the authority requires one", since="0.2.0"
    ),
    "node.ingress_acme_eab_key_file": Setting(
        "", "file with the base64url HMAC key for ACME external account binding", since="0.2.0"
    ),
    "node.ingress_proof": Setting(
        "dns", "how an account proves that it owns a hostname; dns: with a TXT record", choices=("dns", "off")
    ),
    "node.mesh": Setting(
        "auto",
        "connect VMs to their owner's VMs on other nodes through WireGuard; auto: if this host supports it",
        choices=("auto", "off"),
    ),
    "node.mesh_ipv4_range": Setting(
        DEFAULT_MESH_RANGE,
        "private range for the IPv4 addresses of VMs; takes effect when a quorum of the voters has it",
        since="0.2.0",
    ),
    "node.mesh_port": Setting(0, "UDP port for WireGuard, which the firewall must allow; 0: the previous one, or from 4700 up"),
    "node.mesh_relay": Setting(
        "auto",
        "relay encrypted mesh traffic between nodes that cannot connect directly; auto: while publicly reachable",
        choices=("auto", "on", "off"),
    ),
    "node.mesh_relay_mbit": Setting(100, "bandwidth limit in Mbit/s for each pair of relayed nodes; 0: unlimited"),
    "node.api_socket": Setting("", "path of the HTTP API's Unix socket"),
    "node.api_tcp": Setting("", "HOST:PORT on which the HTTP API also listens, with TLS; empty: disabled"),
    "node.api_certificate": Setting(
        "", "PEM file with a CA-issued certificate and its key for api_tcp; empty: self-signed by the node"
    ),
    "node.hypervisor": Setting(
        "auto",
        "hypervisor for new VMs; auto: Cloud Hypervisor if it is installed and KVM works, otherwise QEMU",
        choices=("auto", "qemu", "cloud-hypervisor", "none"),
    ),
    "node.vm_templates": Setting(
        "on",
        "start QEMU guests from an already booted kernel, whose memory an account's VMs share",
        choices=("on", "off"),
        since="0.3.0",
    ),
    "node.accelerator": Setting("auto", "hardware virtualisation (kvm) or emulation (tcg)", choices=("auto", "kvm", "tcg")),
    "node.architecture": Setting(
        "auto",
        "architecture of the VMs that the node offers to run; auto: the host's; any other is emulated, which is slow",
        choices=("auto", *(each.name for each in ARCHITECTURES)),
        since="0.3.0",
    ),
    "node.vcpus": Setting(0, "vCPUs offered to VMs; 0: twice the host's cores"),
    "node.memory_mib": Setting(
        0, "memory in MiB offered to VMs; 0: the host's memory minus 1 GiB or a quarter, whichever is less"
    ),
    "node.disk_gib": Setting(0, "disk space in GiB offered to VMs; 0: 90 % of the free space"),
    "node.image_gib": Setting(0, "disk quota in GiB for images, enforced by removing unused ones; 0: the free space"),
    "node.image_mbit": Setting(
        0, "bandwidth limit in Mbit/s for image transfers, in each direction; 0: unlimited, at the lowest priority"
    ),
    "node.copy_mbit": Setting(
        0,
        "bandwidth limit in Mbit/s for background copies of disks, in each direction; 0: what other traffic leaves free",
        since="0.2.0",
    ),
    "node.sleep_reserved_percent": Setting(
        100,
        "share of a sleeping VM's memory and vCPUs that stays reserved; below 100 more VMs fit, and a wake can fail",
        since="0.2.0",
    ),
    "node.vm_mbit": Setting(0, "bandwidth limit in Mbit/s for each VM, in each direction; 0: unlimited"),
    "node.vm_disk_mib": Setting(0, "disk throughput limit in MiB/s for each VM; 0: unlimited"),
    "node.vm_reach": Setting(
        [], "addresses of this host and its private networks that VMs may connect to: 192.168.1.0/24, 10.0.0.5:5432, …"
    ),
    "node.gpus": Setting(
        [], "GPUs offered to VMs: 01:00.0, 10de:2b85=RTX5090, …, or none; not set: all GPUs that the host does not use"
    ),
    "node.shares": Setting(
        [], "host directories that any VM may mount: media=/srv/media (read-only), scratch=/srv/scratch:rw (writable)"
    ),
    "node.trial_days": Setting(
        7, "days for which an upgraded node runs before it lets the feature level rise; 0: no trial period", since="0.5.0"
    ),
    "node.keep_awake": Setting(
        "off",
        "keep a laptop or desktop on mains power from suspending while the node runs",
        choices=("on", "off"),
        since="0.4.0",
    ),
    "node.log_level": Setting(
        "info", "minimum level of log messages", env="FORMATION_LOG", choices=("debug", "info", "warning", "error")
    ),
    "node.log_format": Setting("auto", "format of log messages", choices=("auto", "console", "json")),
}


@dataclass(frozen=True, slots=True)
class Value:
    """A setting's effective value and where it came from."""

    value: Any
    origin: str
    """`flag`, `env NAME`, the file's path, or `default`."""


def config_path(env: Mapping[str, str], *, is_root: bool) -> Path:
    """Return the configuration file's path: `$FORMATION_CONFIG`, else in the XDG directory, or in /etc for root."""
    if env.get("FORMATION_CONFIG"):
        return Path(env["FORMATION_CONFIG"])
    if is_root and not env.get("XDG_CONFIG_HOME"):
        return Path("/etc/formation/config.toml")
    return _xdg(env, "XDG_CONFIG_HOME", ".config") / "formation" / "config.toml"


def default_values(env: Mapping[str, str], *, is_root: bool) -> dict[str, Any]:
    """Return the default of every setting. Paths follow the FHS for root and XDG for other users."""
    data = Path("/var/lib/formation") if is_root else _xdg(env, "XDG_DATA_HOME", ".local/share") / "formation"
    cache = Path("/var/cache/formation") if is_root else _xdg(env, "XDG_CACHE_HOME", ".cache") / "formation"
    if is_root:
        socket = Path("/run/formation/node.sock")
    elif env.get("XDG_RUNTIME_DIR"):
        socket = Path(env["XDG_RUNTIME_DIR"]) / "formation" / "node.sock"
    else:
        socket = data / "node.sock"
    return {name: copy(setting.default) for name, setting in SETTINGS.items()} | {
        "client.host": str(socket),
        "client.account_key": str(config_path(env, is_root=is_root).parent / "account.key"),
        "node.data_dir": str(data),
        "node.cache_dir": str(cache),
        "node.manifest": str(config_path(env, is_root=is_root).parent / "network.toml"),
        "node.api_socket": str(socket),
    }


def load_file(path: Path, *, must_exist: bool = False, is_client: bool = False) -> dict[str, Any]:
    """Return the settings in a file by dotted name. A missing file is empty unless `must_exist`.

    Args:
      is_client: skip unknown names and choices below `[node]` and on versioned lines. The node may be newer than this code.

    Raises:
      UsageError: the file is unreadable or not TOML, or a key or value is invalid.
    """
    hint = "see a valid file: formation node --print-config"
    try:
        text = read_user_text(path, size_max_bytes=FILE_SIZE_MAX_BYTES, hint=hint)
    except MissingFileError as exc:
        if must_exist:
            raise UsageError(f"configuration file {path} does not exist", hint="create one with formation init") from exc
        return {}
    found: dict[str, Any] = {}
    for section, table in parse_user_toml(with_versioned_table(text), path, hint=hint).items():
        if not isinstance(table, dict):
            raise UsageError(f"{path}: key {section} is outside a section", hint="put it below [client] or [node]")
        versioned = table.pop(VERSIONED_TABLE) if isinstance(table.get(VERSIONED_TABLE), dict) else {}
        for key, value in (versioned | table).items():
            name = f"{section}.{key}"
            may_be_newer = is_client and (section == "node" or key not in table)
            if _is_known(name, value) or not may_be_newer:
                found[name] = check_value(name, value, where=str(path))
    return found


def _is_known(name: str, value: Any) -> bool:
    return name in SETTINGS and (not SETTINGS[name].choices or value in SETTINGS[name].choices)


def merge_settings(
    *, flags: Mapping[str, Any], env: Mapping[str, str], file: Mapping[str, Any], file_path: str, defaults: Mapping[str, Any]
) -> dict[str, Value]:
    """Resolve each setting from flags, environment, file and defaults, in that order. A flag of None is unset.

    Raises:
      UsageError: a value is invalid.
    """
    merged: dict[str, Value] = {}
    for name, setting in SETTINGS.items():
        if flags.get(name) is not None:
            merged[name] = Value(check_value(name, flags[name], where="flag"), "flag")
        elif setting.env and env.get(setting.env):
            merged[name] = Value(check_value(name, env[setting.env], where=f"${setting.env}"), f"env {setting.env}")
        elif name in file:
            merged[name] = Value(file[name], file_path)
        else:
            merged[name] = Value(defaults[name], "default")
    return merged


def check_value(name: str, value: Any, *, where: str) -> Any:
    """Return `value`, or raise UsageError if the setting is unknown or does not allow it."""
    setting = SETTINGS.get(name)
    if setting is None:
        near = difflib.get_close_matches(name, SETTINGS, n=1)
        raise UsageError(
            f"{where}: unknown setting {name}", hint=f"did you mean {near[0]}?" if near else f"known: {', '.join(SETTINGS)}"
        )
    if name == "node.ingress_tcp" and isinstance(value, list):
        # A port is a number to most people.
        value = [str(item) if type(item) is int else item for item in value]
    right_type = isinstance(value, setting.kind) and not isinstance(value, bool)
    if setting.kind is list:
        is_filled = setting.may_be_empty or bool(value)
        right_type = isinstance(value, list | tuple) and is_filled and all(isinstance(v, str) for v in value)
    if not right_type:
        wanted = {str: "text", int: "an integer", list: "a list of strings"}[setting.kind]
        is_bare = setting.kind is list and isinstance(value, str)
        hint = f"write {name.partition('.')[2]} = {toml_value([value[:80]])}" if is_bare else setting.meaning
        raise UsageError(f"{where}: {name} must be {wanted}, not {reprlib.repr(value)}", hint=hint)
    if setting.kind is int and value < 0:
        raise UsageError(f"{where}: {name} must not be negative", hint=setting.meaning)
    if setting.choices and value not in setting.choices:
        raise UsageError(f"{where}: invalid value {value!r} for {name}", hint=f"one of: {', '.join(setting.choices)}")
    return list(value) if setting.kind is list else value


def load_settings(
    flags: Mapping[str, Any],
    *,
    env: Mapping[str, str] | None = None,
    config: Path | None = None,
    may_lack_file: bool = False,
    is_client: bool = False,
) -> dict[str, Value]:
    """Load this process's settings. With `may_lack_file`, even an explicitly named file may be missing.

    `is_client` has the same meaning as for `load_file`.

    Raises:
      UsageError: the file or a value is invalid.
    """
    environment, is_root = os.environ if env is None else env, os.geteuid() == 0
    path = config or config_path(environment, is_root=is_root)
    asked_for = config is not None or bool(environment.get("FORMATION_CONFIG"))
    return merge_settings(
        flags=flags,
        env=environment,
        file=load_file(path, must_exist=asked_for and not may_lack_file, is_client=is_client),
        file_path=str(path),
        defaults=default_values(environment, is_root=is_root),
    )


def settings_to_toml(settings: Mapping[str, Value]) -> str:
    """Format settings as a configuration file, with each one's description and origin in a comment."""
    lines: list[str] = []
    section = ""
    for name, entry in settings.items():
        head, _, key = name.partition(".")
        if head != section:
            section = head
            lines += ["", f"[{section}]"] if lines else [f"[{section}]"]
        lines.append(f"# {SETTINGS[name].meaning} ({entry.origin})")
        since = SETTINGS[name].since
        if Capability.VERSIONED_SETTINGS.is_in(since):
            lines.append(versioned_line(key, entry.value, since=since))
        else:
            # Scripts find the settings of earlier releases as plain lines.
            lines.append(f"{key} = {toml_value(entry.value)}")
    return "\n".join(lines) + "\n"


def with_settings(text: str, changes: Mapping[str, Any], *, where: str) -> str:
    """Return a valid configuration file's text with these `node.` settings set, or removed if None. Comments are kept.

    Raises:
      UsageError: the file's layout is too unusual to edit.
    """
    keys = {name.removeprefix("node."): value for name, value in changes.items()}
    since = {name.removeprefix("node."): SETTINGS[name].since for name in changes if SETTINGS[name].since}
    return edit_node_section(text, keys, since=since, where=where)


def check_socket_path(path: Path) -> Path:
    """Return `path`, or raise UsageError if it is too long for a Unix socket."""
    if len(os.fsencode(path)) > SOCKET_PATH_SIZE_MAX_BYTES:
        raise UsageError(
            f"socket path {path} is longer than {SOCKET_PATH_SIZE_MAX_BYTES} bytes", hint="choose a shorter directory"
        )
    return path


def _xdg(env: Mapping[str, str], name: str, below_home: str) -> Path:
    return Path(env[name]) if env.get(name) else Path(env.get("HOME", "/")) / below_home
