"""The guest runtime, which runs in a VM before the owner's service, and its per-VM configuration.

| file | purpose |
|---|---|
| `init` | the first PID 1: modules, disks and the overlay root, then network and volumes; later the console's shell |
| `mounts.early`, `mounts` | the filesystems that `init` mounts |
| `main.c`, `home.c`, `agent.h` | the agent's subcommands and shared code; see `compile_agent` |
| `prepare.c` | /dev, kernel settings and /etc/hosts as a container runtime sets them up |
| `mesh.c` | the addresses, routes and routing rules of the mesh interface |
| `supervisor.c` | PID 1 after `init`: restarts the service, reports its problems, shuts the guest down |
| `service.c`, `begin.c` | the service's cgroup and namespaces; a command's user, environment and directory |
| `ready.c` | decides when the service is ready |
| `agent.c`, `log.c`, `refresh.c` | the connection to the host: exec, the service's log, time and randomness |
| `button.c` | turns the ACPI power button into a stop request |
| `use.c`, `net/listeners.c` | `agent use`: resource usage and listening sockets |
| `net/connect.c` | `agent connect`: whether a port responds |
| `net/resolver.c`, `net/answers.c`, `net/redirect.c` | the guest's name server on 127.0.0.11 |
| `volumes.c`, `volume_fill.c` | `agent volumes`: mounts, fills, grows and trims the VM's disks |

The initramfs is the image's archives followed by one small archive per VM (`vm_config_cpio`):

| path | from | content |
|---|---|---|
| `/base` | image | busybox and its applets: the lowest layer of `FROM busybox` |
| `/init`, `/formation/agent` | image | the runtime; a newer node replaces it (`runtime_upgrade`) |
| `/formation/image/{name,layers,entrypoint,env,workdir,user,expose,own_init}` | per VM | how the image runs |
| `/formation/vm/{id,hostname,env,address,netmask,gateway,dns,expose,volumes,shares}` | per VM | this VM's configuration |
| `/formation/vm/{mesh,mesh_ipv4,mesh_udp}` | per VM | IPv6 and IPv4 `ADDRESS PREFIX` on the mesh; the published UDP ports |
| `/formation/vm/hostname_address` | per VM | the hostname's address in /etc/hosts, if it is the one on the mesh |
| `/formation/vm/stop_timeout_s` | per VM | seconds between the stop signal and SIGKILL, if not the default |
| `/run/secrets/NAME`, `/formation/vm/secret_env` | per VM | secrets, as files of the service's user and as variables |
| `/run/systemd`, `/formation/vm/seed` | per VM | for an image with its own init; see `own_init` |

Each file holds one value or a list of NUL-terminated strings. No shell evaluates them, so nothing needs quoting.

Layers are read-only EROFS disks, identified by serial number (`layer_serial`). The root is an overlay of them whose upper layer
is the ext4 filesystem on the first virtio disk, so writes persist across stops. PID 1 has its own read-only busybox in
`/run/formation/base`, so changes to the root cannot break it.

The agent has exclusive use of the virtio-serial port `AGENT_PORT_NAME`. Under Cloud Hypervisor it listens on vsock instead, for
the host only. It forwards these status messages, which the supervisor writes to the pipe `/formation/words`:

| message | meaning |
|---|---|
| `ready` | the service is ready (see `ready.c`); repeated on each new host connection |
| `starting` | sent on a new host connection before the service is ready |
| `failed REASON` | the boot failed, or the entrypoint exited and will be restarted with backoff |
| `problem TEXT` | a crash loop, an out-of-memory kill or a closed port; empty: none; repeated on each new host connection |
| `stopping` | shutdown has begun: stop signal, SIGKILL after the stop timeout, sync, log flush, power off |

Two more messages are for the agent only: `note TEXT` adds a line to the log, and `flush` delivers the rest of the log.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Interface, ip_address

from formation.core.errors import UsageError
from formation.core.ids import check_label, is_vm_id
from formation.core.model.process import ProcessSpec
from formation.pack.fs.cpio import directory, regular_file, with_parents, write_cpio
from formation.pack.guest import own_init
from formation.pack.manifest import BUSYBOX, ImageConfig, ImageManifest
from formation.pack.service_options import apply_process

AGENT_PROGRAM = "/run/formation/formation/agent"
"""The agent's path in a guest. The host also runs it, as `agent volumes`."""
BUSYBOX_PROGRAM = "/run/formation/base/bin/busybox"
SYNC_PROGRAM = (BUSYBOX_PROGRAM, "sync")
"""Flushes the guest's page cache."""
OVERDUE_PROGRAM = (BUSYBOX_PROGRAM, "touch", "/run/formation/formation/overdue")
"""Tells the guest to stop waiting for exposed ports that the service has not opened."""
AGENT_PORT_NAME = "org.formation.agent.0"
# `quiet` and `cryptomgr.notests`: under emulation, each console line costs milliseconds and the cipher self-tests half a
# second.
# `no_timer_check`: the check fails spuriously on a busy host.
# `memhp_default_state`: hot-plugged memory is usable at once and can be removed again.
# `swiotlb`: 2 MiB of bounce buffers (in 2 KiB slots) instead of 64 MiB, since no device of ours is limited to 4 GiB.
# `panic=-1`: with `-no-reboot`, a kernel panic ends the hypervisor, which the host notices.
KERNEL_ARGUMENTS = (
    "console=ttyS0 quiet panic=-1 reboot=t cryptomgr.notests no_timer_check memhp_default_state=online_movable swiotlb=1024"
)
NAME_SERVER = "10.0.2.3"
"""libslirp's resolver, which forwards to the host's."""
# The IPv4 steps of mesh.c for a running guest, whose agent may be that of version 0.1.0. The file `ipv4` holds what was last
# applied. A service that has bound eth0's address (0F02000A in /proc/net/tcp) stays reachable only there, until it restarts.
CONFIGURE_IPV4 = r"""
set -e
busybox=$0 address=$1 range=$2 home=/run/formation/formation old_address= old_range=
via="via 169.254.1.1 dev eth1 onlink"
[ ! -f $home/ipv4 ] || read -r old_address old_range <$home/ipv4
if [ "$old_address $old_range" != "$address $range" ]; then
    [ -n "$old_address" ] || : >$home/ipv4_late
    [ -z "$old_range" ] || $busybox ip route del "$old_range" dev eth1 || :
    if [ "$old_address" != "$address" ]; then
        $busybox ip -4 addr flush dev eth1
        $busybox ip addr add "$address/32" dev eth1
        $busybox ip rule add from "$address" lookup 100 pref 1000
        if [ -n "$old_address" ]; then
            $busybox ip rule del from "$old_address" lookup 100 || :
            $busybox sed -i "s/^$old_address\t/$address\t/" /etc/hosts || :
        fi
    fi
    $busybox ip route replace "$range" $via
    $busybox ip route replace 169.254.1.0/24 $via
    $busybox ip route replace default $via table 100
    echo "$address $range" >$home/ipv4
    echo 1 >/proc/sys/net/ipv4/conf/eth0/rp_filter || :
fi
if [ -f $home/ipv4_late ] && $busybox grep -q ' 0F02000A:.... 00000000:0000 0A ' /proc/net/tcp; then
    echo "a service listens only on 10.0.2.15"
    exit 1
fi
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class VmGuestConfig:
    """The configuration passed to one guest. The defaults match QEMU's user-mode network."""

    vm_id: str
    hostname: str
    """A DNS label."""
    env: Mapping[str, str] = field(default_factory=dict)
    """Overrides the image's variables."""
    secrets: Mapping[str, bytes] = field(default_factory=dict)
    """File contents by name, for the in-memory `/run/secrets`."""
    secret_env: tuple[str, ...] = ()
    """Names of the secrets that are also environment variables, without a trailing newline."""
    address: str = "10.0.2.15/24"
    """Address with prefix length; empty: no network."""
    gateway: str = "10.0.2.2"
    dns: tuple[str, ...] = (NAME_SERVER,)
    """One name server; or the node's and a fallback, which the guest queries through its own (`net/resolver.c`)."""
    mesh: tuple[str, str] | None = None
    """(IPv6 address, prefix of all VMs) for the mesh interface; None: no mesh."""
    mesh_ipv4: tuple[str, str] | None = None
    """(IPv4 address, range of all VMs) for the mesh interface; None: IPv6 only."""
    is_hostname_on_mesh: bool = False
    """Whether the guest's hostname resolves to `mesh_ipv4` instead of `address`. Some services bind to their hostname."""
    mesh_udp: tuple[int, ...] = ()
    """The published UDP ports, whose IPv6 replies leave through the mesh interface."""
    expose: tuple[tuple[int, str], ...] | None = None
    """(port, transport) that readiness waits for; None: the image's own."""
    volumes: tuple[tuple[str, str, bool], ...] = ()
    """(name, mount point, is read-only) of each volume."""
    shares: tuple[tuple[str, str, bool], ...] = ()
    """The same for each host directory shared by virtio-fs."""
    process: ProcessSpec | None = None
    """Overrides of the image's service."""


def vm_config_cpio(config: VmGuestConfig, image: ImageManifest) -> bytes:
    """Return the per-VM archive (a few KiB) to append to the initramfs. Raises UsageError for an invalid name or address."""
    effective = apply_process(image.config, config.process)
    values = _image_values(effective, layer_count=len(image.layers)) | _vm_values(config)
    entries = [regular_file(f"formation/{name}", data, 0o600) for name, data in values.items()]
    # This becomes the guest's /run. `agent service` gives the files to the service's user.
    entries += [regular_file(f"run/secrets/{name}", data, 0o400) for name, data in sorted(config.secrets.items())]
    if own_init.has_own_init(effective):
        seed = own_init.seed_files(image.config, vm_id=config.vm_id, hostname=config.hostname)
        entries += [regular_file(f"formation/vm/seed/{name}", data, 0o600) for name, data in seed.items()]
        files = own_init.run_files(image.config, config.env)
        entries += [regular_file(f"run/systemd/{name}", data) for name, data in files.items()]
    return write_cpio(with_parents([directory("formation", 0o700), *entries]))


def configure_ipv4_program(address: str, ipv4_range: str) -> tuple[str, ...]:
    """Return the program that gives a running guest its IPv4 mesh address. It changes nothing if the guest has it."""
    return (BUSYBOX_PROGRAM, "sh", "-c", CONFIGURE_IPV4, BUSYBOX_PROGRAM, address, ipv4_range)


def layer_serial(index: int) -> str:
    """Return the serial number of a layer's disk, counting from the lowest. It cannot collide with a volume name."""
    return f"layer.{index}"


def encode_list(values: list[str] | tuple[str, ...]) -> bytes:
    """Encode a list for the guest as NUL-terminated strings."""
    assert not any("\0" in value for value in values)
    return b"".join(value.encode() + b"\0" for value in values)


def access_of(is_read_only: bool) -> str:
    """Return the access mode argument of `agent volumes`."""
    return "ro" if is_read_only else "rw"


def encode_expose(ports: tuple[tuple[int, str], ...]) -> bytes:
    """Encode ports as `TRANSPORT PORT HEXPORT` lines. The hex form matches /proc/net/tcp."""
    return b"".join(b"%s %d %04X\n" % (transport.encode(), port, port) for port, transport in ports)


def _image_values(config: ImageConfig, *, layer_count: int) -> dict[str, bytes]:
    service_env = [v for v in config.env if v.scope == "system" or v.scope.startswith("service:")]
    # overlayfs lists the topmost layer first. `base` is the busybox directory.
    layers = [layer_serial(index) for index in reversed(range(layer_count))] + (["base"] if config.base == BUSYBOX else [])
    values = {
        "name": config.name.encode() + b"\n",
        "layers": "".join(f"{name}\n" for name in layers).encode(),
        "entrypoint": encode_list(config.entrypoint),
        "env": encode_list([f"{v.key}={v.value}" for v in service_env]),
        "workdir": encode_list([config.workdir]),
        "user": encode_list([config.user]),
        "expose": encode_expose(config.expose),
    }
    if own_init.has_own_init(config):
        values["own_init"] = b""
    if config.disable_root:
        values["disable_root"] = b""
    if any(user.ssh_password_auth for user in config.users):
        values["ssh_password"] = b""
    return {f"image/{name}": data for name, data in values.items()}


def _vm_values(config: VmGuestConfig) -> dict[str, bytes]:
    check_label(config.hostname, what="hostname")
    if not is_vm_id(config.vm_id):
        raise UsageError(f"{config.vm_id[:80]!r} is not a VM id", hint="a VM id looks like vm-abcdefgh234567ab")
    for key, value in config.env.items():
        if not key or "=" in key or "\0" in key + value:
            raise UsageError(f"env: {key[:40]!r} cannot be an environment variable", hint="write NAME=value")
    values = {
        "id": config.vm_id.encode() + b"\n",
        "hostname": config.hostname.encode() + b"\n",
        "env": encode_list([f"{key}={value}" for key, value in sorted(config.env.items())]),
    }
    if config.secret_env:
        values["secret_env"] = b"".join(
            b"%s=%s\0" % (name.encode(), config.secrets[name].removesuffix(b"\n")) for name in config.secret_env
        )
    if config.address:
        try:
            interface = IPv4Interface(config.address)
            gateway, servers = IPv4Address(config.gateway), [ip_address(server) for server in config.dns]
        except ValueError as exc:
            raise UsageError(f"network of {config.hostname}: {exc}", hint="write address as 10.0.2.15/24") from exc
        values["address"] = f"{interface.ip}\n".encode()
        values["netmask"] = f"{interface.netmask}\n".encode()
        values["gateway"] = f"{gateway}\n".encode()
        values["dns"] = "".join(f"nameserver {server}\n" for server in servers).encode()
    if config.mesh is not None:
        values["mesh"] = "{}/128 {}\n".format(*config.mesh).encode()
        if config.mesh_ipv4 is not None:
            values["mesh_ipv4"] = "{} {}\n".format(*config.mesh_ipv4).encode()
            if config.is_hostname_on_mesh:
                values["hostname_address"] = f"{config.mesh_ipv4[0]}\n".encode()
        if config.mesh_udp:
            values["mesh_udp"] = b"".join(b"%d\n" % port for port in config.mesh_udp)
    if config.volumes:
        # Sort by path, so that a parent is mounted before a volume inside it.
        listed = sorted(config.volumes, key=lambda volume: volume[1])
        values["volumes"] = encode_list([text for name, path, is_ro in listed for text in (name, path, access_of(is_ro))])
    if config.shares:
        listed = sorted(config.shares, key=lambda share: share[1])
        values["shares"] = "".join(f"{name} {path} {access_of(is_ro)}\n" for name, path, is_ro in listed).encode()
    if config.process is not None and config.process.stop_timeout_s is not None:
        values["stop_timeout_s"] = b"%d\n" % config.process.stop_timeout_s
    if config.expose is not None:
        values["expose"] = encode_expose(config.expose)
    return {f"vm/{name}": data for name, data in values.items()}
