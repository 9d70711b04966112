"""Builds a VM's `BootRequest`, both for a boot and for an incoming migration."""

from __future__ import annotations

from collections.abc import Iterable

from formation.core.codec import encode, sha256
from formation.core.model.copies import is_automatic
from formation.core.model.secret import Secrets
from formation.core.model.workload.guest import ServiceRestart
from formation.core.model.workload.private import PrivateConfig, private_process
from formation.core.spec import GROWING_DISK_GIB, VmRecord, VmSpec, VolumeSpec
from formation.core.spec.architectures import running_image
from formation.net.dns.index import targets_of
from formation.net.lease import NicLease
from formation.pack.guest import NAME_SERVER, VmGuestConfig, vm_config_cpio
from formation.vmm.dependencies import Image
from formation.vmm.hypervisor.hardware import Size, Volume
from formation.vmm.hypervisor.interface import MAINTENANCE_MARK, BootRequest
from formation.vmm.machine.start_order import outlasting_names

# A VM that has reserved this much gains more from fewer TLB misses than its node does from the last free pages.
HUGE_PAGES_MEMORY_MIB_MIN = 2048


def boot_digest(spec: VmSpec) -> str:
    """Return a digest of the spec fields that apply only at boot. A guest is restarted when it changes."""
    # Without overrides the digest is that of version 0.1.0, so an upgraded node restarts no guest.
    # Fields that version 0.1.0 left out, such as the secrets, change only together with the boot revision.
    overrides = (part for part in (spec.process, spec.guest, spec.job, spec.local_ports, spec.boot_revision) if part)
    digest = sha256(encode((running_image(spec), sorted(spec.env.items()), spec.publish, *overrides))).hex()
    return MAINTENANCE_MARK + digest[len(MAINTENANCE_MARK) :] if spec.is_in_maintenance else digest


def boot_request(
    record: VmRecord,
    *,
    image: Image,
    nic: NicLease | None,
    runs_until_s: float,
    secrets: Secrets | None = None,
    ceiling: Size | None = None,
) -> BootRequest:
    """Build the request for a VM's certified record.

    Args:
      nic: the VM's network device and reserved ports.
      runs_until_s: the lease deadline on trio's clock.
      secrets: passed at boot; a migrated guest already has them.
      ceiling: what the guest sees, from `ceiling_of`; None: the spec's size.
    """
    spec = record.spec
    return BootRequest(
        vm_id=record.vm_id,
        owner=record.owner,
        is_app_vm=bool(spec.is_app_vm),
        generation=spec.generation,
        recipe=boot_digest(spec),
        vcpus=(ceiling or spec).vcpus,
        memory_mib=(ceiling or spec).memory_mib,
        disk_gib=max(spec.disk_gib, GROWING_DISK_GIB if spec.is_root_growing else 0),
        growing_disks=spec.growing_disks,
        has_huge_pages=not spec.may_borrow_memory and spec.memory_mib >= HUGE_PAGES_MEMORY_MIB_MIN,
        architecture=image.manifest.architecture,
        kernel_path=image.kernel_path,
        initrd_paths=image.initrd_paths,
        config_cpio=vm_config_cpio(guest_config(record.vm_id, spec, nic, secrets), image.manifest),
        layer_paths=image.layer_paths,
        nic=nic,
        runs_until_s=runs_until_s,
        volumes=volumes_of(spec),
        # An app's volumes are also captured for its backups.
        has_copies=is_automatic(spec.copies) or bool(spec.app and spec.named_volumes),
        may_sleep=spec.sleep_after_s > 0,
        run=record.status.job.open_run.number if record.status.job.open_run is not None else 0,
        stop_timeout_s=spec.process.stop_timeout_s if spec.process is not None else None,
    )


def guest_config(
    vm_id: str, spec: VmSpec, nic: NicLease | None, secrets: Secrets | None, *, containers: Iterable[VmSpec] = ()
) -> VmGuestConfig:
    """Return the configuration of a VM's guest, or of one of an app VM's `containers`."""
    mesh = nic.mesh if nic is not None else None
    known, private = (secrets.named, secrets.private) if secrets is not None else ((), PrivateConfig())
    ports = spec.host_ports
    # Only an app's guest passes traffic from its first interface to a server on its mesh address, and only TCP.
    is_relayed = spec.app is not None and all(port.transport == "tcp" for port in ports)
    published = ((port.guest_port, port.transport) for port in ports)
    volumes = tuple((volume.name, volume.path, volume.is_read_only) for volume in spec.volumes)
    shares = tuple((share.name, share.path, share.is_read_only) for share in spec.shares)
    return VmGuestConfig(
        vm_id=vm_id,
        hostname=spec.name,
        env=spec.env | private.env,
        files=private.files,
        options=spec.guest,
        secrets={secret.name: secret.value for secret in known},
        secret_env=tuple(secret.name for secret in known if secret.is_variable),
        mesh=(mesh.address, mesh.prefix) if mesh is not None else None,
        mesh_ipv4=(mesh.ipv4, mesh.ipv4_prefix) if mesh is not None and mesh.ipv4 else None,
        # A published port may use the user-mode network, which reaches only the first interface.
        is_hostname_on_mesh=not ports,
        relayed_ports=tuple(sorted({port.guest_port for port in ports})) if is_relayed else (),
        mesh_udp=tuple(sorted({port.guest_port for port in spec.publish if port.transport == "udp"})),
        # The second server responds while the node is down.
        dns=(mesh.name_server, NAME_SERVER) if mesh is not None and mesh.name_server else (NAME_SERVER,),
        # As in Docker, a service's `ports` count as exposed. Many Dockerfiles have no EXPOSE.
        expose=None if spec.app is None else tuple(dict.fromkeys((*published, *spec.expose))),
        may_be_worker=spec.app is not None and not ports,
        has_health_check=spec.app is not None and spec.health is not None,
        root_revision=spec.root_revision,
        kept_root_revision=None if spec.trial is None else spec.trial.previous_root_revision,
        keeps_root=0 < spec.root_revision <= spec.chosen_revision,
        volumes=volumes,
        shares=shares,
        overlays_shares=bool(spec.is_sealed),
        cpu_limit_millis=spec.effective_sizing.cpu_limit_millis,
        trims_cache=spec.may_borrow_memory,
        is_in_maintenance=spec.is_in_maintenance,
        job=spec.active_job,
        discards_root=spec.active_job is not None,
        service_restart=spec.guest.service_restart if spec.guest is not None else ServiceRestart.ALWAYS,
        process=private_process(spec.process, private),
        is_app_vm=bool(spec.is_app_vm),
        post_start=private.post_start or (),
        pre_stop=private.pre_stop or (),
        dependency_names=targets_of(spec),
        stops_before=outlasting_names(spec, containers) if spec.runs_in else (),
    )


def volumes_of(spec: VmSpec) -> tuple[Volume, ...]:
    """Convert a VM's volumes for the hypervisor, sorted by name so that their slots are deterministic."""
    return tuple(as_disk(volume) for volume in sorted(spec.volumes, key=lambda volume: volume.name))


def as_disk(volume: VolumeSpec) -> Volume:
    """Convert a volume for the hypervisor."""
    size_gib = max(volume.size_gib, GROWING_DISK_GIB if volume.is_growing else 0)
    return Volume(name=volume.name, size_gib=size_gib, is_read_only=volume.is_read_only)
