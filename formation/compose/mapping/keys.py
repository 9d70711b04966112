"""Every key of the Compose specification, and how far it is supported.

`key_check` reports from this table, and the table in docs/reference/compose.md is generated from it. In a path, `*` stands for
a name that the file chooses, and the items of a list have the list's path. A key without children here has a free-form value.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

HOOK_KEYS = ("post_start", "pre_stop")


class Support(StrEnum):
    """What becomes of a key."""

    FULL = "yes"
    PARTIAL = "partly"
    """The mapping reports the values that it cannot honour."""
    HARMLESS = "no effect"
    """All such keys share one warning."""
    IGNORED = "ignored"
    """The service may behave differently, so the key has a warning of its own."""
    REFUSED = "refused"


@dataclass(frozen=True, slots=True)
class Row:
    """Keys of one mapping that are treated alike."""

    parent: str
    names: tuple[str, ...]
    support: Support
    note: str
    hint: str = ""


def _rows(parent: str, *rows: tuple[str, Support, str] | tuple[str, Support, str, str]) -> list[Row]:
    return [Row(parent, tuple(row[0].split()), *row[1:]) for row in rows]


FULL, PARTIAL, HARMLESS, IGNORED, REFUSED = Support
SERVICE = "services.*"
_MANAGED = "the node manages the app's processes"
_ON_LAN = "only for [an address on the LAN](ports.md#an-address-on-the-lan)"
_IN_APP_VM = "only in an [app VM](#app-vms)"
_ON_HOST = "[on the host](on-host.md#what-works)"
_HOST_PERMISSION = "on the host, it needs a [permission](on-host.md#permissions)"
_SWARM = "only Docker Swarm uses it"
_METADATA = "nothing reads it"

ROWS = (
    *_rows(
        "",
        ("name", FULL, "the app's name, as a DNS label"),
        ("services networks volumes secrets configs include", FULL, ""),
        ("version", HARMLESS, "it is obsolete"),
        ("models", HARMLESS, "a service that uses one is refused"),
    ),
    *_rows(
        SERVICE,
        ("image build extends profiles depends_on healthcheck deploy scale", FULL, ""),
        ("command entrypoint user working_dir group_add init read_only stop_signal stop_grace_period", FULL, ""),
        ("environment env_file secrets configs", FULL, "delivered as the VM's secrets"),
        ("networks shm_size", FULL, ""),
        ("sysctls", PARTIAL, "on the host, only those of the service's own namespaces, as in Docker"),
        ("container_name hostname domainname links", FULL, "DNS names in the service's networks"),
        ("expose", FULL, "as in Docker, services in one network reach all of each other's ports"),
        ("cpus cpu_count cpu_quota cpu_period mem_limit mem_reservation", FULL, "see [size](#size)"),
        ("volumes", PARTIAL, "see [data](#data)"),
        ("ports", PARTIAL, "see [ports](#ports-and-networks)"),
        ("restart", PARTIAL, "`unless-stopped` is `always`, the default is `on-failure`, and retries are not counted"),
        ("tmpfs", PARTIAL, "in a VM of its own, only the option `size` applies"),
        ("extra_hosts", FULL, "`host-gateway` and LAN addresses need a [permission](access.md)"),
        (
            "network_mode",
            PARTIAL,
            f"`host` is real {_ON_HOST}, and in a VM [an address on the LAN](ports.md#an-address-on-the-lan); "
            "`container:` must name a service of the app",
        ),
        ("pid ipc", PARTIAL, f"`pid: host` works only {_ON_HOST}; `ipc: host` has no effect"),
        (
            "devices",
            PARTIAL,
            f"any path below `/dev` or CDI name {_ON_HOST}. A VM has only [serial ports](devices.md#serial-devices), "
            "`/dev/net/tun`, `/dev/fuse`, `/dev/urandom` and the like, and leaves out `/dev/dri` with a warning",
        ),
        (
            "gpus runtime",
            PARTIAL,
            f"a GPU is shared through CDI {_ON_HOST}, and in a VM needs its model in `x-formation.gpus`; "
            "runtimes other than `nvidia` have no effect",
        ),
        ("platform", PARTIAL, "`linux/amd64` or `linux/arm64`"),
        ("pull_policy", PARTIAL, "periodic policies are `missing`; use `up --pull`"),
        (
            "cap_add",
            PARTIAL,
            f"in a VM, it applies to [the guest's kernel](devices.md#a-service-behind-a-vpn); {_HOST_PERMISSION}",
        ),
        ("device_cgroup_rules", PARTIAL, f"any rule {_ON_HOST}; in a VM, only TUN and FUSE"),
        ("labels label_file", FULL, "shown by the [Docker API](access.md#the-docker-api), and stored as secrets"),
        ("annotations attach develop", HARMLESS, _METADATA),
        ("logging", HARMLESS, "the node keeps the log"),
        ("userns_mode uts cgroup isolation", HARMLESS, "the node chooses these namespaces, also on the host"),
        ("blkio_config cgroup_parent cpu_percent cpu_shares cpu_rt_period cpu_rt_runtime cpuset", HARMLESS, _MANAGED),
        ("mem_swappiness memswap_limit oom_kill_disable oom_score_adj storage_opt", HARMLESS, _MANAGED),
        ("ulimits", FULL, "`nofile` is at most 1,048,576"),
        ("mac_address", PARTIAL, _ON_LAN),
        ("dns_opt pull_refresh_after", HARMLESS, ""),
        ("privileged", PARTIAL, f"in a VM, the service sees no device of the host; {_HOST_PERMISSION}"),
        ("tty stdin_open cap_drop pids_limit", PARTIAL, _IN_APP_VM),
        ("security_opt", PARTIAL, f"`no-new-privileges` and `seccomp=unconfined`, {_IN_APP_VM}"),
        ("volumes_from post_start pre_stop", FULL, "the service runs in the app VM"),
        ("dns dns_search", PARTIAL, "[only in an app VM](dns.md#other-name-servers)"),
        ("external_links", IGNORED, "other apps' services are found by name in a network that both join"),
        ("pre_start", PARTIAL, "each hook is a job, which runs when it is new or has changed, and lacks anonymous volumes"),
        ("use_api_socket", PARTIAL, "the read-only [Docker API](access.md#the-docker-api), without registry logins"),
        ("provider models", REFUSED, "it needs a Docker plug-in"),
        ("credential_spec", REFUSED, "it is for Windows containers"),
    ),
    *_rows(
        f"{SERVICE}.build",
        ("context dockerfile dockerfile_inline target args secrets additional_contexts network no_cache pull", FULL, ""),
        ("platforms", PARTIAL, "only those that a node runs are built, and only one for a service with data"),
        ("cache_from cache_to labels tags provenance sbom isolation shm_size ulimits", HARMLESS, ""),
        ("ssh entitlements privileged extra_hosts no_cache_filter", IGNORED, "it is not passed to the builder"),
    ),
    *_rows(f"{SERVICE}.build.secrets", ("source target", FULL, ""), ("uid gid mode", HARMLESS, "the Dockerfile sets them")),
    *_rows(
        f"{SERVICE}.depends_on.*",
        ("condition required", FULL, "also enforced after a reboot"),
        ("restart", FULL, "after `up` has updated the dependency"),
    ),
    *_rows(
        f"{SERVICE}.healthcheck",
        ("test disable interval timeout retries start_period", FULL, "in whole seconds; the image provides the rest"),
        ("start_interval", HARMLESS, ""),
    ),
    *_rows(
        f"{SERVICE}.deploy",
        ("replicas", FULL, "more than one makes a [service](vms.md#replicas), which cannot have anonymous volumes"),
        ("resources restart_policy update_config", FULL, ""),
        ("mode", PARTIAL, "`replicated-job` is a job; `global` has no effect, and `global-job` is refused"),
        ("placement", FULL, ""),
        ("labels", HARMLESS, "only Docker Swarm uses it"),
        ("endpoint_mode rollback_config", HARMLESS, _SWARM),
    ),
    *_rows(
        f"{SERVICE}.deploy.placement",
        ("max_replicas_per_node", PARTIAL, "only 1"),
        ("constraints", PARTIAL, "only `node.platform`; otherwise use `require` or `only_on` in `x-formation`"),
        ("preferences", HARMLESS, "`x-formation.spread` spreads replicas over the nodes"),
    ),
    *_rows(f"{SERVICE}.deploy.resources", ("limits reservations", FULL, "")),
    *_rows(f"{SERVICE}.deploy.resources.limits", ("cpus memory", FULL, ""), ("pids", PARTIAL, _IN_APP_VM)),
    *_rows(
        f"{SERVICE}.deploy.resources.reservations",
        ("cpus memory", FULL, ""),
        ("devices", PARTIAL, f"only GPUs, and CDI devices {_ON_HOST}"),
        ("generic_resources", REFUSED, _SWARM, "request a GPU with gpus in x-formation"),
    ),
    *(
        row
        for parent in (f"{SERVICE}.deploy.resources.reservations.devices", f"{SERVICE}.gpus")
        for row in _rows(parent, ("capabilities count driver device_ids", PARTIAL, "as `gpus`"), ("options", HARMLESS, ""))
    ),
    *_rows(f"{SERVICE}.deploy.restart_policy", ("condition", FULL, ""), ("delay max_attempts window", HARMLESS, "")),
    *_rows(
        f"{SERVICE}.deploy.update_config",
        ("order", FULL, "the default is `start-first` where that is possible"),
        ("parallelism delay failure_action monitor max_failure_ratio", HARMLESS, "a failed update is always reverted"),
    ),
    *_rows(
        f"{SERVICE}.networks.*",
        ("aliases", FULL, ""),
        (
            "ipv4_address",
            PARTIAL,
            "on the [LAN](ports.md#an-address-on-the-lan), or [within the app VM](networks.md#fixed-addresses)",
        ),
        ("ipv6_address", PARTIAL, "not assigned; refused if a service refers to the address"),
        ("mac_address", PARTIAL, _ON_LAN),
        ("interface_name link_local_ips driver_opts priority gw_priority", HARMLESS, ""),
    ),
    *_rows(
        f"{SERVICE}.ports",
        ("target published host_ip protocol", FULL, ""),
        ("mode", FULL, "`host`: only the service's node answers on the port"),
        ("name app_protocol", HARMLESS, ""),
    ),
    *_rows(
        f"{SERVICE}.volumes",
        ("type", PARTIAL, "`volume`, `bind` and `tmpfs`"),
        ("source target read_only bind volume tmpfs", FULL, ""),
        ("consistency image", HARMLESS, ""),
    ),
    *_rows(
        f"{SERVICE}.volumes.bind",
        ("create_host_path", FULL, ""),
        (
            "propagation recursive selinux",
            HARMLESS,
            "a [system path](bind-mounts.md#system-paths) follows the host's disks with a restart",
        ),
    ),
    *_rows(
        f"{SERVICE}.volumes.volume",
        ("subpath", PARTIAL, "each subpath is a volume of its own"),
        ("nocopy", PARTIAL, _IN_APP_VM),
        ("labels", HARMLESS, ""),
    ),
    *_rows(f"{SERVICE}.volumes.tmpfs", ("size", FULL, ""), ("mode", PARTIAL, _IN_APP_VM)),
    *_rows(f"{SERVICE}.secrets", ("source target uid gid mode", FULL, "")),
    *_rows(f"{SERVICE}.configs", ("source target uid gid mode", FULL, "")),
    *_rows(
        "networks.*",
        ("name external", FULL, "`up` offers to create a missing external network"),
        ("driver", PARTIAL, "`bridge`, `overlay`, and [`macvlan` and `ipvlan`](ports.md#an-address-on-the-lan)"),
        ("internal", FULL, ""),
        ("ipam driver_opts", PARTIAL, _ON_LAN),
        ("enable_ipv4 enable_ipv6 attachable labels", HARMLESS, "the mesh assigns IPv4 and IPv6 addresses"),
    ),
    *_rows(
        "volumes.*",
        ("name external", FULL, "an external volume must exist: `formation volume create`"),
        (
            "driver driver_opts",
            PARTIAL,
            "`local`, also with a bind, tmpfs, or [NFS and CIFS](volumes.md#nfs-and-cifs-volumes); others need a share",
        ),
        ("labels", HARMLESS, ""),
    ),
    *_rows(
        "secrets.*",
        ("file environment", FULL, ""),
        ("external driver template_driver", PARTIAL, "refused if a service uses the secret"),
        ("name labels driver_opts", HARMLESS, ""),
    ),
    *_rows(
        "configs.*",
        ("file environment content", FULL, ""),
        ("external template_driver", PARTIAL, "refused if a service uses the config"),
        ("name labels", HARMLESS, ""),
    ),
)

_HOOK = "command user privileged working_dir environment"
_UPDATE = "parallelism delay failure_action monitor max_failure_ratio order"
PARTS = {
    "include": "path env_file project_directory",
    "models.*": "name model context_size runtime_flags",
    "networks.*.ipam": "driver config options",
    "networks.*.ipam.config": "subnet ip_range gateway aux_addresses",
    **{f"{section}.*.external": "name" for section in ("networks", "volumes", "secrets", "configs")},
    **{
        f"{SERVICE}.{path}": names
        for path, names in {
            "blkio_config": "device_read_bps device_read_iops device_write_bps device_write_iops weight weight_device",
            **{f"blkio_config.device_{way}_{unit}": "path rate" for way in ("read", "write") for unit in ("bps", "iops")},
            "blkio_config.weight_device": "path weight",
            "build.ulimits.*": "soft hard",
            "credential_spec": "config file registry",
            "deploy.placement.preferences": "spread",
            "deploy.resources.reservations.generic_resources": "discrete_resource_spec",
            "deploy.resources.reservations.generic_resources.discrete_resource_spec": "kind value",
            "deploy.rollback_config": _UPDATE,
            "develop": "watch",
            "develop.watch": "ignore include path action target exec initial_sync",
            "develop.watch.exec": _HOOK,
            "devices": "source target permissions",
            "env_file": "path format required",
            "extends": "service file",
            "logging": "driver options",
            "models.*": "endpoint_var model_var",
            "post_start": _HOOK,
            "pre_start": f"{_HOOK} image per_replica",
            "pre_stop": _HOOK,
            "provider": "type options",
            "ulimits.*": "soft hard",
            "volumes.image": "subpath",
        }.items()
    },
}
"""The keys that have no row, because they share the fate of their parent."""


def _children() -> dict[str, dict[str, Row | None]]:
    children: dict[str, dict[str, Row | None]] = {parent: dict.fromkeys(names.split()) for parent, names in PARTS.items()}
    for row in ROWS:
        children.setdefault(row.parent, {}).update(dict.fromkeys(row.names, row))
    return children


CHILDREN = _children()
"""For the path of each mapping with fixed keys: those keys, and their rows."""
