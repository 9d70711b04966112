"""The containers of an app VM, and the archive that configures one.

Each container has a *sub-guest*: a supervisor and an agent in namespaces of their own, which look like the inside of a plain
guest. Its root is the container's, and its `/run/formation` is the unpacked archive. The same code as in a plain guest
therefore mounts volumes, tmpfs and files, and the host's programs (`cp`, `ssh`, `agent run`) see them also while the service is
down. crun runs the service on that root, but without the sub-guest's own mounts, processes and privileges.

| file | purpose |
|---|---|
| `commands.c`, `tunnel.c` | `agent containers`, which `vmm/guest/containers.py` runs |
| `app_vm.c`, `state.c` | the boot and shutdown of the app VM; what it knows about a container |
| `keeper.c`, `archive.c` | the process that starts a sub-guest, and removes what it leaves |
| `root.c`, `restore.c`, `volumes.c`, `tmpfs.c` | a sub-guest's root and mounts |
| `reserve.c` | the space on the root disk that lets a container start after another one has filled it |
| `crun.c`, `oci.py`, `seccomp.py` | the call of crun, and its configuration |
| `host_access.py` | what a container on the host has of it |
| `launch.c` | `agent launch`, the first program in a container |
| `join.c`, `hooks.c` | further programs in a running container |
| `docker_socket.c` | the Docker socket, and its relay to the node |
| `streams.c` | the service's terminal, input and standard error |

Besides the files of a plain guest, the archive has these below `/formation/container`:

| file | content |
|---|---|
| `name`, `pid_of`, `ipc_of` | the container's name, and those of others |
| `dependency_names`, `stops_before` | the names by which others depend on it, and those on which it depends |
| `sources` | the app VM's mount points that the container uses |
| `oci`, `oci_process`, `oci_linux` | the members of crun's configuration that the host knows |
| `capabilities`, `seccomp`, `no_new_privileges` | the same restrictions for `join.c` |
| `docker_id` | its id in the Docker API, if it has the socket |
| `host_pids`, `host_network` | whether it joins those namespaces of the host |
| `terminal` | whether the service has a terminal |
| `post_start.N`, `pre_stop.N` | hooks, as payloads of a START frame |

Its upper layers are in `containers/ID` on the app VM's root disk, with the layout of a plain guest's root disk.
"""

from __future__ import annotations

import stat
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import msgspec
from msgspec import UNSET

from formation.core.model.guest_exec import Program, start_payload
from formation.core.model.workload.container import SHARES_DIRECTORY, ContainerOptions, Hook, docker_id
from formation.core.model.workload.copied import hidden_path
from formation.core.model.workload.guest import EXPORTS_DIRECTORY, GuestOptions, SharedMount
from formation.core.model.workload.host.attached import NasMount
from formation.pack.fs.cpio import CpioEntry, character_device, directory, regular_file, symbolic_link, with_parents, write_cpio
from formation.pack.guest import VmGuestConfig, access_of, config_entries, encode_list
from formation.pack.guest.container.attached import serial_entries
from formation.pack.guest.container.host_access import HostView
from formation.pack.guest.container.oci import oci_values
from formation.pack.manifest import ImageManifest

# The sub-guest follows links that the container has made, so it has no disks in its /dev.
_DEVICES = {"null": (1, 3), "zero": (1, 5), "random": (1, 8), "urandom": (1, 9), "tty": (5, 0), "fuse": (10, 229)}
# Flags of a START frame that only the guest uses; see begin.c.
_IS_PRIVILEGED, _IS_HOOK = 4, 8
_LIBRARY_PATH = "LD_LIBRARY_PATH"


def container_cpio(
    config: VmGuestConfig, image: ImageManifest, *, layer_serials: Sequence[str], host: HostView | None = None
) -> bytes:
    """Return the archive for `GuestContainers.start`. Raises UsageError for an invalid setting.

    Args:
      config: its `hostname` is the name by which other containers refer to this one.
      layer_serials: those of the image's plugged layers, lowest first.
      host: set if the app runs on the host.
    """
    config = config if host is None else _on_host(config, image, host)
    options = config.options
    assert options is not None
    assert isinstance(options.container, ContainerOptions)
    assert len(layer_serials) == len(image.layers)
    # A copied path finds its volume among these.
    config = replace(config, volumes=tuple((mount.volume, mount.path, False) for mount in options.shared))
    values = _container_values(config, options, options.container) | oci_values(config, options, image.architecture, host)
    is_in_host_network = host is not None and "host_network" in values
    entries = [
        *config_entries(config, image, layer_serials=layer_serials),
        regular_file("formation/vm/volumes", _volume_list(options, options.container), 0o600),
        *(regular_file(f"formation/container/{name}", data, 0o600) for name, data in values.items()),
        *(_host_network_entries(host, options) if host and is_in_host_network else ()),
        *_runtime_entries(options.container),
        *serial_entries(config.vm_id, options.container.serial_devices),
    ]
    return write_cpio(with_parents(entries))


def _on_host(config: VmGuestConfig, image: ImageManifest, host: HostView) -> VmGuestConfig:
    options = config.options
    assert options is not None
    assert options.container is not UNSET
    own = {each.key: each.value for each in image.config.env} | dict(config.env)
    env = {name: value for name, value in host.env.items() if name not in own}
    if host.library_directories:
        env[_LIBRARY_PATH] = ":".join(filter(None, dict.fromkeys((own.get(_LIBRARY_PATH), *host.library_directories))))
    if options.on_host and options.on_host.shares_network:
        config = replace(config, mesh=None, mesh_ipv4=None, address="")
        options = msgspec.structs.replace(options, hostname=options.hostname or host.hostname)
    # A hook gets no more than its container is allowed.
    hooks = {
        kind: tuple(msgspec.structs.replace(each, is_privileged=False) for each in getattr(config, kind))
        for kind in ("post_start", "pre_stop")
    }
    options = msgspec.structs.replace(options, groups=(*options.groups, *host.groups))
    if options.ulimits:
        options = msgspec.structs.replace(options, ulimits=tuple(_lowered(each, host.hard_limits) for each in options.ulimits))
    return replace(config, is_on_host=True, options=options, env={**config.env, **env}, **hooks)  # type: ignore[arg-type]


def _lowered(limit: tuple[str, int, int], ceilings: Mapping[str, int]) -> tuple[str, int, int]:
    """Return a resource limit that the node can grant. A negative value is unlimited."""
    name, *values = limit
    if (ceiling := ceilings.get(name)) is None:
        return limit
    soft, hard = (ceiling if value < 0 else min(value, ceiling) for value in values)
    return name, soft, hard


def _host_network_entries(host: HostView, options: GuestOptions) -> Iterator[CpioEntry]:
    """These replace the files of a container that is in a namespace of the app."""
    hosts = encode_list([*(f"{address}\t{name}" for name, address in options.extra_hosts), *host.hosts])
    for name, data in (("dns", host.resolver), ("hosts", hosts), ("hostname_address", b"127.0.0.1\n"), ("unpublished", b"")):
        yield regular_file(f"formation/vm/{name}", data, 0o644)


def _container_values(config: VmGuestConfig, options: GuestOptions, container: ContainerOptions) -> dict[str, bytes]:
    sources = {f"{EXPORTS_DIRECTORY}/{mount.volume}" for mount in options.shared}
    sources |= {f"{EXPORTS_DIRECTORY}/{mount.volume.guest_name}" for mount in container.nas_mounts}
    sources |= {f"{SHARES_DIRECTORY}/{name}" for name, _, _ in config.shares}
    values = {
        "name": config.hostname.encode(),
        "dependency_names": encode_list(config.dependency_names),
        "stops_before": encode_list(config.stops_before),
        "sources": encode_list(sorted(sources)),
    }
    if container.pid_of and not config.is_in_maintenance:
        values["pid_of"] = container.pid_of.encode()
    if container.ipc_of and not config.is_in_maintenance:
        values["ipc_of"] = container.ipc_of.encode()
    if config.is_on_host and options.on_host and options.on_host.shares_pids:
        values["host_pids"] = b""
    if config.is_on_host and options.on_host and options.on_host.shares_network:
        values["host_network"] = b""
    if container.docker_sockets:
        values["docker_id"] = docker_id(config.vm_id).encode()
    if container.has_terminal:
        values["terminal"] = b""
    for kind, hooks in (("post_start", config.post_start), ("pre_stop", config.pre_stop)):
        values |= {f"{kind}.{index}": _hook_payload(hook) for index, hook in enumerate(hooks)}
    return values


def _hook_payload(hook: Hook) -> bytes:
    variables = tuple(f"{name}={value}" for name, value in hook.env.items())
    payload = start_payload(Program(arguments=hook.command, user=hook.user, folder=hook.workdir, variables=variables))
    return bytes([_IS_HOOK | (_IS_PRIVILEGED if hook.is_privileged else 0)]) + payload[1:]


def _volume_list(options: GuestOptions, container: ContainerOptions) -> bytes:
    """Encode the rows for `volumes.c`. They are sorted by path, so that a parent is mounted before a volume inside it."""
    rows = {_volume_row(mount, options, container) for mount in options.shared}
    rows |= {_nas_row(mount, container) for mount in container.nas_mounts}
    return encode_list([text for row in sorted(rows) for text in row])


def _nas_row(mount: NasMount, container: ContainerOptions) -> tuple[str, ...]:
    is_filled = not mount.is_read_only and mount.path not in container.unfilled_paths
    return mount.path, mount.volume.guest_name, mount.subpath, access_of(mount.is_read_only), "try" if is_filled else ""


def _volume_row(mount: SharedMount, options: GuestOptions, container: ContainerOptions) -> tuple[str, ...]:
    if any((copied.volume, copied.path) == (mount.volume, mount.path) for copied in options.copied):
        return hidden_path(mount.volume), mount.volume, mount.subpath, "rw", ""
    is_filled = not mount.is_copied and mount.path not in container.unfilled_paths
    return mount.path, mount.volume, mount.subpath, access_of(mount.is_read_only), "fill" if is_filled else ""


def _runtime_entries(container: ContainerOptions) -> Iterator[CpioEntry]:
    for name in ("base", "disk", "ssh", "dev/pts", "dev/shm", "formation/cgroup"):
        yield directory(name)
    for name, (major, minor) in _DEVICES.items():
        yield character_device(f"dev/{name}", major, minor, 0o666)
    yield symbolic_link("dev/ptmx", "pts/ptmx")
    for name in ("log", "error_log", "words", *(["input"] if container.has_open_input else [])):
        yield CpioEntry(name=f"formation/{name}", mode=stat.S_IFIFO | 0o600)
