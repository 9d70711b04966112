"""The guest runtime, which runs in a VM before the owner's service, and its per-VM configuration.

| file | purpose |
|---|---|
| `init` | the first PID 1: modules, disks and the overlay root, then network and volumes; later the console's shell |
| `mounts.early`, `mounts` | the filesystems that `init` mounts |
| `main.c`, `home.c`, `agent.h` | the agent's subcommands and shared code; see `compile_agent` |
| `net/bpf/assembler.c` | assembles the BPF programs of the other files, whose jumps name labels |
| `setup/cache.c` | `agent cache`: gives unused page cache back to the host; see also `memory` |
| `setup/template.c` | `agent template`: waits to be saved as a template; gives a clone its randomness and configuration |
| `setup/prepare.c` | /dev and /etc/hosts as a container runtime sets them up |
| `setup/settings.c` | the kernel settings that services expect of their host |
| `setup/container.c` | resource limits; /.dockerenv and /sys/fs/cgroup if the file `/formation/image/container` exists |
| `setup/options.c`, `setup/files.c` | `agent options`: sysctls, tmpfs, private files and a read-only root |
| `setup/copied.c`, `setup/copied_tree.c` | `agent copied`: files from the owner's machine, mounted over the image's |
| `setup/bound.c` | finds or creates the part of a volume that `agent copied` mounts at another path |
| `net/shared_addresses.c` | lets an app's service that binds one of its two addresses serve both |
| `net/backlog.c`, `net/handshake.c` | keep the user-mode network from losing requests in a burst |
| `net/configure.c`, `net/interfaces.c` | `agent network`: the loopback interface, the first interface and the default route |
| `mesh.c` | the addresses, routes and routing rules of the mesh interface |
| `supervisor.c` | PID 1 after `init`: restarts the service, reports its problems, shuts the guest down |
| `service.c`, `begin.c` | the service's cgroup and namespaces; a command's user, environment and directory |
| `setup/service_options.c` | the service's stop timeout, and the variables that configure the runtime |
| `setup/pid_namespace.c` | runs a command in a PID namespace of its own, and passes signals on |
| `setup/one_off.c`, `setup/one_off_root.c` | `agent run`: a command beside the service, in a root that is discarded |
| `container/` | `agent containers`: the containers of an app VM, which has the file `/formation/vm/app_vm` |
| `on_host/` | `agent machine`, and all else that differs for an app on the host, which has the file `/formation/vm/on_host` |
| `attached/` | `agent nas` and `agent serial`: the NAS volumes and serial devices of containers |
| `ready.c` | decides when the service is ready |
| `host/` | the connection to the host: exec, the service's log, time and randomness |
| `button.c` | turns the power button into a stop request |
| `use.c`, `net/listeners.c` | `agent use`: resource usage and listening sockets |
| `net/sockets.c` | finds sockets in the kernel's tables and in processes |
| `net/drain.c`, `net/callers.c` | for an update: end the clients' connections; find the containers that call the outside |
| `net/connect.c` | `agent connect`: whether a port responds |
| `net/resolver.c`, `net/answers.c` | the guest's name server on 127.0.0.11 |
| `net/redirect.c` | gives packets to sockets that are bound to another port or address |
| `setup/volumes.c`, `setup/volume_fill.c` | `agent volumes`: mounts, fills, grows and trims the VM's disks |
| `setup/tree*.c`, `setup/sha256.c` | `agent volumes tree`: reads and writes a volume for a client or its node |
| `setup/modules.c` | loads the kernel's optional modules on demand |
| `net/vpn/` | the network of a service that may change it, and of the services behind it |
| `attached/nfs_*.c` | `agent export`, the service of an app's file server; the mounts of its volumes |

The initramfs is the image's archives followed by one small archive per VM (`vm_config_cpio`), which a clone of a template
unpacks later:

| path | from | content |
|---|---|---|
| `/base` | image | busybox and its applets: the lowest layer of `FROM busybox` |
| `/init`, `/formation/agent` | image | the runtime; a newer node replaces it (`runtime_upgrade`) |
| `/formation/image/{name,layers,entrypoint,env,workdir,user,expose,own_init}` | per VM | how the image runs |
| `/formation/vm/{id,hostname,env,address,netmask,gateway,dns,expose,volumes,shares}` | per VM | this VM's configuration |
| `/formation/vm/{share_parts,cached_files}` | per VM | see `share_layout_cpio` |
| `/formation/vm/{mesh,mesh_ipv4,mesh_udp}` | per VM | IPv6 and IPv4 `ADDRESS PREFIX` on the mesh; the published UDP ports |
| `/formation/vm/hostname_address` | per VM | the hostname's address in /etc/hosts, if it is the one on the mesh |
| `/formation/vm/copied`, `/formation/copied/NAME` | per VM | the copied paths, and their private archives |
| `/formation/vm/root` | per VM | the revisions of the upper layer to use and of the one to keep; see `choose_root` in `init` |
| `/formation/vm/maintenance` | per VM | in maintenance, the service's command; `image/entrypoint` is then empty |
| `/formation/vm/stop_timeout_s` | per VM | seconds between the stop signal and SIGKILL, if not the default |
| `/formation/vm/{cpu_max,trims_cache}` | per VM | the service's CPU quota, as for a cgroup; whether `agent cache` runs |
| `/formation/vm/{job,service_restart}` | per VM | a job's timeout in seconds, or 0; `on-failure` or `never` |
| `/run/secrets/NAME`, `/formation/vm/secret_env` | per VM | secrets, as files of the service's user and as variables |
| `/formation/vm/{hosts,groups,limits,options,files,relay}`, `/formation/private/N` | per VM | see `options` |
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
| `exited STATUS [CAUSE]` | the service has ended for good, maybe by `oom` or `timeout`; follows its log; repeated likewise |
| `stopped STATUS` | the service of a container has ended on request; follows its log |
| `stopping` | shutdown has begun: stop signal, SIGKILL after the stop timeout, sync, log flush, power off |

Two more messages are for the agent only: `note TEXT` adds a line to the log, and `flush` delivers the rest of the log.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Address, IPv4Interface, ip_address

import msgspec

from formation.core.errors import UsageError
from formation.core.ids import check_label, is_vm_id
from formation.core.linux.architecture import AMD64, ARM64, Architecture
from formation.core.model import guest_exec
from formation.core.model.process import ProcessSpec
from formation.core.model.workload.container import Hook
from formation.core.model.workload.copied import archive_name, archive_path, hidden_path
from formation.core.model.workload.guest import BoundMount, GuestOptions, ServiceRestart, SharedMount
from formation.core.model.workload.job import JobSpec
from formation.core.model.workload.private import PrivateFile
from formation.core.model.workload.sizing import CPU_LIMIT_MILLIS_MIN
from formation.pack.fs.cpio import CpioEntry, directory, regular_file, with_parents, write_cpio
from formation.pack.guest import own_init
from formation.pack.guest.options import apply_options, file_entries, option_values
from formation.pack.manifest import BUSYBOX, ImageConfig, ImageManifest
from formation.pack.service_options import apply_process, options_of

AGENT_PROGRAM = guest_exec.AGENT
"""The agent's path in a guest. The host also runs it, as `agent volumes`."""
BUSYBOX_PROGRAM = guest_exec.BUSYBOX
ON_HOST_FILE = f"{guest_exec.GUEST_HOME}/vm/on_host"
"""It exists if the runtime uses its host's kernel."""
_SYNC = f'[ ! -e {guest_exec.GUEST_HOME}/nas -a ! -e {ON_HOST_FILE} ] || exec {AGENT_PROGRAM} volumes flush; exec "$0" "$1"'
SYNC_PROGRAM = (BUSYBOX_PROGRAM, "sh", "-c", _SYNC, BUSYBOX_PROGRAM, "sync")
"""Flushes the guest's page cache, except to a NAS, which may not respond, and to the host's own disks."""
OVERDUE_PROGRAM = (BUSYBOX_PROGRAM, "touch", "/run/formation/formation/overdue")
"""Tells the guest to stop waiting for exposed ports that the service has not opened."""
LIFT_CPU_LIMIT_PROGRAM = (BUSYBOX_PROGRAM, "sh", "-c", "echo max >/run/formation/formation/cgroup/service/cpu.max")
"""Stops throttling the service. It fails if the service never was."""
AGENT_PORT_NAME = "org.formation.agent.0"
# `quiet` and `cryptomgr.notests`: under emulation, each console line costs milliseconds and the cipher self-tests half a
# second.
# `no_timer_check`: the check fails spuriously on a busy host.
# `memhp_default_state`, `online_policy`: hot-plugged memory is usable at once. Most of it can be removed again, and the rest
# holds the kernel's own data, which would otherwise fill the boot memory.
# `swiotlb`: 2 MiB of bounce buffers (in 2 KiB slots) instead of 64 MiB, since no device of ours is limited to 4 GiB.
# `cma`: no device needs the 64 MiB of contiguous memory that the kernel would withhold from its own allocations.
# `panic=-1`: with `-no-reboot`, a kernel panic ends the hypervisor, which the host notices.
_KERNEL_ARGUMENTS = {
    AMD64: "quiet panic=-1 reboot=t cryptomgr.notests no_timer_check swiotlb=1024",
    ARM64: "quiet panic=-1 cryptomgr.notests swiotlb=1024 cma=0",
}
_MEMORY_ARGUMENTS = "memhp_default_state=online memory_hotplug.online_policy=auto-movable"
# As in Docker. A thousandth of it is 100 us.
_CPU_PERIOD_US = 100_000
NAME_SERVER = "10.0.2.3"
"""libslirp's resolver, which forwards to the host's."""
# The IPv4 steps of mesh.c for a running guest, whose agent may be that of version 0.1.0. The file `ipv4` holds what was last
# applied. A service that has bound eth0's address (0F02000A in /proc/net/tcp) stays reachable only there, until it restarts.
CONFIGURE_IPV4 = r"""
set -e
busybox=$0 address=$1 range=$2 home=/run/formation/formation old_address= old_range=
via="via 169.254.1.1 dev eth1 onlink mtu 1280"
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
    env: Mapping[str, str] = field(default_factory=dict, repr=False)
    """Overrides the image's variables."""
    files: tuple[PrivateFile, ...] = ()
    options: GuestOptions | None = None
    secrets: Mapping[str, bytes] = field(default_factory=dict, repr=False)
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
    relayed_ports: tuple[int, ...] = ()
    """Published TCP ports. With any, the hostname resolves to `mesh_ipv4` too, and the guest keeps them reachable."""
    mesh_udp: tuple[int, ...] = ()
    """The published UDP ports, whose IPv6 replies leave through the mesh interface."""
    expose: tuple[tuple[int, str], ...] | None = None
    """(port, transport) that readiness waits for; None: the image's own."""
    may_be_worker: bool = False
    """Whether readiness waits only briefly for those ports; see `ready.c`."""
    has_health_check: bool = False
    """Whether readiness leaves ports that stay closed to a health check."""
    root_revision: int = 0
    """Identifies the root's upper layer. A higher number than the disk has gives the guest a fresh one."""
    kept_root_revision: int | None = None
    """An earlier upper layer to keep for a revert."""
    keeps_root: bool = False
    """Whether a disk with a lower revision keeps its upper layer, because the owner has chosen that disk."""
    discards_root: bool = False
    """Whether this boot starts with an empty upper layer, whatever the revision."""
    volumes: tuple[tuple[str, str, bool], ...] = ()
    """(name, mount point, is read-only) of each volume."""
    shares: tuple[tuple[str, str, bool], ...] = ()
    """The same for each host directory shared by virtio-fs."""
    overlays_shares: bool = False
    """Whether changes to the writable ones stay in the guest, until its next boot."""
    cpu_limit_millis: int = 0
    """Thousandths of a vCPU to which the service is throttled; 0: it is not."""
    trims_cache: bool = False
    """Whether the guest gives unused page cache back to its host."""
    is_in_maintenance: bool = False
    """Whether the guest boots without its service."""
    job: JobSpec | None = None
    service_restart: ServiceRestart = ServiceRestart.ALWAYS
    process: ProcessSpec | None = field(default=None, repr=False)
    """Overrides of the image's service."""
    is_app_vm: bool = False
    """Whether the guest runs containers."""
    is_on_host: bool = False
    """Whether it uses its host's kernel."""
    post_start: tuple[Hook, ...] = ()
    """Only a container has hooks."""
    pre_stop: tuple[Hook, ...] = ()
    stops_before: tuple[str, ...] = ()
    """The names of the containers that keep running until this one has ended, when their app VM shuts down."""
    dependency_names: tuple[str, ...] = ()
    """The names that mean this container there. A replica also has that of its service."""


def kernel_arguments(architecture: Architecture) -> str:
    """Return a guest's kernel command line."""
    return f"console={architecture.console} {_KERNEL_ARGUMENTS[architecture]} {_MEMORY_ARGUMENTS}"


def vm_config_cpio(config: VmGuestConfig, image: ImageManifest) -> bytes:
    """Return the per-VM archive to append to the initramfs. Raises UsageError for an invalid name or address."""
    serials = [layer_serial(index) for index in range(len(image.layers))]
    return write_cpio(with_parents(config_entries(config, image, layer_serials=serials)))


def share_layout_cpio(parts: Sequence[tuple[str, str, str]], *, cached_file_count: int) -> bytes:
    """Return an archive to append to that of a VM with shares.

    Args:
      parts: for each share without a device: its name, the share that contains it, and its path there.
      cached_file_count: how many unused files of its shares the guest may remember.
    """
    listed = b"".join(os.fsencode(text) + b"\0" for part in parts for text in part)
    values = {"share_parts": listed, "cached_files": b"%d\n" % cached_file_count}
    return write_cpio(regular_file(f"formation/vm/{name}", data, 0o600) for name, data in values.items())


def config_entries(config: VmGuestConfig, image: ImageManifest, *, layer_serials: Sequence[str]) -> list[CpioEntry]:
    """Return the files that configure a guest or a container. `layer_serials` begins with the lowest layer."""
    options = config.options or GuestOptions()
    config, copied_entries = _separate_copied(config, options)
    effective = apply_options(apply_process(image.config, config.process), options)
    values = _vm_values(config)
    if config.is_in_maintenance:
        # To every version of the runtime, the image then has no service and no port to wait for.
        values |= {"vm/maintenance": encode_list(effective.entrypoint), "vm/expose": b""}
        effective = msgspec.structs.replace(effective, entrypoint=())
    values = _image_values(effective, layer_serials=layer_serials) | values
    # systemd would take /.dockerenv to mean that it does not own the machine.
    if options_of(image.config).is_pid_1 and "image/own_init" not in values:
        values["image/container"] = b""
    values |= option_values(options, mounts=[path for _, path, _ in (*config.volumes, *config.shares)], files=config.files)
    entries = [regular_file(f"formation/{name}", data, 0o600) for name, data in values.items()]
    entries += file_entries(config.files) + copied_entries
    # This becomes the guest's /run. `agent service` gives the files to the service's user.
    entries += [regular_file(f"run/secrets/{name}", data, 0o400) for name, data in sorted(config.secrets.items())]
    if own_init.has_own_init(effective):
        seed = own_init.seed_files(image.config, vm_id=config.vm_id, hostname=options.hostname or config.hostname)
        entries += [regular_file(f"formation/vm/seed/{name}", data, 0o600) for name, data in seed.items()]
        files = own_init.run_files(image.config, config.env, console=image.architecture.console)
        entries += [regular_file(f"run/systemd/{name}", data) for name, data in files.items()]
    return [directory("formation", 0o700), *entries]


def configure_ipv4_program(address: str, ipv4_range: str) -> tuple[str, ...]:
    """Return the program that gives a running guest its IPv4 mesh address. It changes nothing if the guest has it."""
    return (BUSYBOX_PROGRAM, "sh", "-c", CONFIGURE_IPV4, BUSYBOX_PROGRAM, address, ipv4_range)


def old_root_path(vm_id: str, revision: int) -> str:
    """Return the path in a guest of an earlier upper layer that it keeps."""
    return f"/run/formation/disk/upper.{vm_id}.{revision}"


def console_line_program(text: str) -> tuple[str, ...]:
    """Return the program that adds a line to the VM's log."""
    return (BUSYBOX_PROGRAM, "sh", "-c", 'printf "formation: %s\\n" "$0" >/dev/console', text)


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


def cpu_max(limit_millis: int) -> str:
    """Return a cgroup's `cpu.max` for a limit in thousandths of a vCPU."""
    return f"{max(limit_millis, CPU_LIMIT_MILLIS_MIN) * 100} {_CPU_PERIOD_US}"


def encode_expose(ports: tuple[tuple[int, str], ...]) -> bytes:
    """Encode ports as `TRANSPORT PORT HEXPORT` lines. The hex form matches /proc/net/tcp."""
    return b"".join(b"%s %d %04X\n" % (transport.encode(), port, port) for port, transport in ports)


def _separate_copied(config: VmGuestConfig, options: GuestOptions) -> tuple[VmGuestConfig, list[CpioEntry]]:
    """Return the files for `setup/copied.c`, and the config without its archives and with its volumes out of the way."""
    if not (options.copied or options.bound):
        return config, []
    attached = {(name, path) for name, path, is_read_only in config.volumes if not is_read_only}
    # A stand-in has the same options, but no volumes.
    kept = {mount.path: mount.volume for mount in options.copied if (mount.volume, mount.path) in attached}
    rows = [
        (archive_name(each.path), each.path, access_of(each.is_read_only), kept.get(each.path, "")) for each in options.copied
    ]
    rows += map(_bound_entry, options.bound or ())
    listed = [text for row in sorted(rows, key=lambda row: row[1]) for text in row]
    names = {archive_path(mount.path): archive_name(mount.path) for mount in options.copied}
    entries = [regular_file("formation/vm/copied", encode_list(listed), 0o600)]
    entries += [
        regular_file(f"formation/copied/{names[each.path]}", each.content, 0o600) for each in config.files if each.path in names
    ]
    volumes = tuple((name, hidden_path(name) if path in kept else path, is_ro) for name, path, is_ro in config.volumes)
    return replace(config, volumes=volumes, files=tuple(each for each in config.files if each.path not in names)), entries


def _bound_entry(mount: BoundMount) -> tuple[str, str, str, str]:
    """Return the row for `setup/bound.c`."""
    kind = "bound file" if mount.is_file else "bound directory"
    if mount.is_awaited:
        kind += " awaited"
    return kind, mount.path, access_of(mount.is_read_only), f"{mount.source}/./{mount.subpath}"


def _image_values(config: ImageConfig, *, layer_serials: Sequence[str]) -> dict[str, bytes]:
    service_env = [v for v in config.env if v.scope == "system" or v.scope.startswith("service:")]
    # overlayfs lists the topmost layer first, and refuses one that is repeated. `base` is the busybox directory.
    layers = list(dict.fromkeys(reversed(layer_serials))) + (["base"] if config.base == BUSYBOX else [])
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


def _shared_entry(mount: SharedMount) -> tuple[str, str, str]:
    """Return the arguments of `mount_shared` in `attached/nfs_client.c`."""
    mode = "copied" if mount.is_copied and not mount.is_read_only else access_of(mount.is_read_only)
    return f"{mount.server}:{mount.volume}/{mount.subpath}".rstrip("/"), mount.path, mode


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
            elif config.relayed_ports:
                # The runtime of 0.1.0 does not know this file, and keeps the hostname on the first interface.
                values["relay"] = "".join(f"{line}\n" for line in (config.mesh_ipv4[0], *config.relayed_ports)).encode()
        if config.mesh_udp:
            values["mesh_udp"] = b"".join(b"%d\n" % port for port in config.mesh_udp)
    if config.root_revision:
        kept = "" if config.kept_root_revision is None else config.kept_root_revision
        values["root"] = f"{config.root_revision} {kept}\n".encode()
    if config.keeps_root:
        values["keep_root"] = b""
    if config.discards_root:
        values["discard_root"] = b""
    shared = config.options.shared if config.options else ()
    if config.volumes or shared:
        mounts = [(name, path, access_of(is_ro)) for name, path, is_ro in config.volumes] + list(map(_shared_entry, shared))
        # Sort by path, so that a parent is mounted before a volume inside it.
        values["volumes"] = encode_list([text for mount in sorted(mounts, key=lambda mount: mount[1]) for text in mount])
    if config.shares:
        listed = sorted(config.shares, key=lambda share: share[1])
        values["shares"] = "".join(f"{name} {path} {access_of(is_ro)}\n" for name, path, is_ro in listed).encode()
    if config.process is not None and config.process.stop_timeout_s is not None:
        values["stop_timeout_s"] = b"%d\n" % config.process.stop_timeout_s
    if config.cpu_limit_millis:
        values["cpu_max"] = f"{cpu_max(config.cpu_limit_millis)}\n".encode()
    if config.overlays_shares:
        values["overlay_shares"] = b""
    if config.is_app_vm:
        values["app_vm"] = b""
    if config.is_on_host:
        values["on_host"] = b""
    if config.trims_cache:
        values["trims_cache"] = b""
    if config.job is not None:
        values["job"] = b"%d\n" % config.job.timeout_s
    if config.service_restart is not ServiceRestart.ALWAYS:
        values["service_restart"] = config.service_restart.encode()
    if config.may_be_worker:
        values["may_be_worker"] = b""
    if config.has_health_check:
        values["has_health_check"] = b""
    if config.expose is not None:
        values["expose"] = encode_expose(config.expose)
    return {f"vm/{name}": data for name, data in values.items()}
