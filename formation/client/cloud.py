"""High-level API for VMs, images and events, as returned by `formation.client.connect`.

For anything without a method here, use `get` or `post_json` of `Cloud.api`, or pass an event from `formation.core.event` to
`Cloud.submit`. No connection stays open between calls, so threads can share these objects.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from formation.api.host import LIST_USAGE
from formation.api.image_jobs import ROLLBACK_KERNEL, UPDATE_KERNEL
from formation.api.node import GET_STATUS, LIST_NODES
from formation.api.vms import LIST_VMS
from formation.client.apps.api import Apps
from formation.client.backups.api import Backups
from formation.client.facts import Event, VmFacts
from formation.client.images.api import Images as Images
from formation.client.images.kernel import change_kernels
from formation.client.images.lookup import needs_of_new_vm
from formation.client.intents import Account
from formation.client.keystore import Signer
from formation.client.node import Client
from formation.client.polling import POLL_INTERVAL_S as POLL_INTERVAL_S
from formation.client.vm_request import request_of
from formation.client.vms.condition import has_reached
from formation.client.vms.containers import is_app_vm
from formation.client.vms.copy_policy import changed_copy_policy, with_default_copies
from formation.client.vms.growing_disks import with_growing_root
from formation.client.vms.handle import READY_TIMEOUT_S as READY_TIMEOUT_S
from formation.client.vms.handle import Vm as Vm
from formation.client.vms.handle import image_for, vm_of, warn
from formation.client.vms.lookup import find_vm
from formation.client.vms.private import named_secrets, upload_named
from formation.client.vms.restriction import resolve_only_on
from formation.client.vms.waiting import late_error
from formation.client.volumes.api import VolumesWithFiles
from formation.core.errors import QuorumError, UsageError
from formation.core.model.images.kernel import NodeKernel
from formation.core.model.images.origin import is_own, origin_text
from formation.core.model.process import ProcessSpec
from formation.core.model.workload.job import JobSpec
from formation.core.spec import PortMap


class Cloud(Account):
    """A cluster, accessed through one node as one account."""

    def __init__(self, api: Client, find_signer: Callable[[], Signer]) -> None:
        super().__init__(api, find_signer)
        self.vms = Vms(self)
        self.images = Images(self)
        self.backups = Backups(api, find_signer)
        self.volumes = VolumesWithFiles(api, find_signer)
        self.apps = Apps(api, find_signer, self.images.session)

    def __enter__(self) -> Cloud:
        return self

    def __exit__(self, *_: object) -> None:
        """End the SSH session, if there is one. No other connection stays open between calls."""
        self.api.close()

    def status(self) -> dict[str, Any]:
        """Return the status of the node and its view of the cluster."""
        return dict(self.api.fetch(GET_STATUS))

    def usage(self) -> tuple[dict[str, Any], ...]:
        """Return what each account uses on each node, and its limits there, as `formation account usage -o json` does."""
        return tuple(map(dict, self.api.fetch(LIST_USAGE)))

    def update_kernel(self, *nodes: str) -> tuple[NodeKernel, ...]:
        """Download the newest guest kernel on these nodes, or on all. Each result has the node's `changes` or its `error`."""
        return tuple(change_kernels(self.images.session, UPDATE_KERNEL, nodes=nodes))

    def rollback_kernel(self, *nodes: str) -> tuple[NodeKernel, ...]:
        """Undo the last `update_kernel`. Like that, it restarts nothing."""
        return tuple(change_kernels(self.images.session, ROLLBACK_KERNEL, nodes=nodes))

    def events(self, *, since: str = "", follow: bool = True, **filters: str | list[str]) -> Iterator[Event]:
        """Yield events as the node learns of them. Without `follow`, stop after the stored ones.

        Args:
          since: an event's `cursor`, or a time such as `10m`; empty means from now.
          filters: `topic`, `object`, `level` and the others in docs/reference/api.md.

        Raises:
          UnavailableError: the connection broke; resume by passing the last `cursor` as `since`.
        """
        query = {**filters, "follow": "1" if follow else "0"} | ({"since": since} if since else {})
        for message in self.api.events(query):
            if message is not None and message.kind:
                data = message.data
                yield Event(
                    verb=message.kind,
                    object_id=str(data.get("object_id", "")),
                    level=str(data.get("level", "")),
                    cursor=message.cursor,
                    record=data,
                )

    wish = Account.submit


@dataclass(frozen=True, slots=True)
class Vms:
    """The cluster's VMs."""

    _cloud: Cloud

    def list(self) -> tuple[Vm, ...]:
        """List the VMs of all accounts. App VMs come last, so that a loop can stop or delete all."""
        return tuple(vm_of(self._cloud, record) for record in sorted(self._cloud.api.fetch(LIST_VMS), key=is_app_vm))

    def get(self, name: str) -> Vm:
        """Find a VM by name, id or id prefix. Names are unique per account, so a name matches only this account's VMs.

        Raises:
          NotFoundError, ConflictError: no VM matches, or several do.
        """
        return vm_of(self._cloud, find_vm(self._cloud.api, name, lambda: self._cloud.account_id, is_own_name=True))

    def create(
        self,
        /,
        image: str,
        *,
        name: str | None = None,
        platform: str = "",
        vcpus: int | None = None,
        memory_mib: int | None = None,
        disk_gib: int | None = None,
        publish: Iterable[PortMap] | None = None,
        env: Mapping[str, str] | None = None,
        secrets: Mapping[str, str | bytes] | str | None = None,
        secret_env: Mapping[str, str | bytes] | None = None,
        args: Sequence[str] | None = None,
        entrypoint: str | Sequence[str] | None = None,
        user: str = "",
        workdir: str = "",
        stop_timeout_s: int | None = None,
        only_on: Iterable[str] = (),
        attach: Mapping[str, str] | None = None,
        job: JobSpec | bool = False,
        copies: int | None = None,
        copy_every_s: int | None = None,
        keep_hourly: int | None = None,
        keep_daily: int | None = None,
        keep_deleted_s: int | None = None,
        sleep_after_s: int | None = None,
        **more: Any,
    ) -> Vm:
        """Create a VM. Returns once the cluster has accepted it; `wait_ready` waits for the boot.

        Args:
          image: a reference, as for `Images.get`. The builder of another account's image is logged as a warning.
          platform: such as `linux/arm64`; by default that of its volumes' data, or of the nodes that it may run on.
          publish: ports to publish. By default, each TCP port that the image exposes gets a free port on the node.
          secrets: files in `/run/secrets` by name, or the digest of secrets that were uploaded before.
          secret_env: secrets that are also environment variables of the service.
          args: replace the image's default arguments (`CMD`).
          entrypoint: a program, or a program with arguments. It replaces the image's entrypoint and drops its `CMD`.
            An empty one removes the entrypoint, so that `args` is the whole command.
          user: `USER[:GROUP]` of the service, by name or number.
          workdir: the service's working directory.
          stop_timeout_s: seconds between the stop signal and SIGKILL.
          only_on: names or ids of the only nodes that may have the VM, its disks and its secrets.
          copies, copy_every_s, keep_hourly, keep_daily, keep_deleted_s: see `Vm.set_copies`. A VM with a volume gets
            the defaults if all members run version 0.2.0.
          sleep_after_s: see `Vm.set_sleep_after`.
          attach: the names of named volumes, each with its mount point in the guest.
          job: True runs the command once; a `formation.core.model.workload.job.JobSpec` adds a schedule or a timeout. A job
            publishes no port by default. `wait_completed` waits for its exit status.
          more: further fields of `formation.core.event.VmSubmitted`.

        Raises:
          FormationError: the image does not exist, the name is taken, or there is no quorum.
        """
        if isinstance(args, str):
            raise UsageError("args: expected a list of arguments, found a string", hint="split it, as with shlex.split")
        if isinstance(entrypoint, str):
            entrypoint = [entrypoint] if entrypoint else []
        if entrypoint is not None and not entrypoint and not args:
            raise UsageError("entrypoint is empty, so no command is left to run", hint="give the command in args")
        process = ProcessSpec(
            entrypoint=None if entrypoint is None else tuple(entrypoint),
            args=tuple(args) if args else None,
            user=user,
            workdir=workdir,
            stop_timeout_s=stop_timeout_s,
        )
        policy = {"count": copies, "every_s": copy_every_s, "hourly": keep_hourly, "daily": keep_daily}
        policy["keep_deleted_s"] = keep_deleted_s
        given = {
            "copies": changed_copy_policy(None, **policy) if any(value is not None for value in policy.values()) else None,
            "process": process,
            "job": JobSpec() if job is True else job or None,
            "only_on": resolve_only_on(self._cloud.api, only_on),
            "sleep_after_s": sleep_after_s,
            "name": name,
            "vcpus": vcpus,
            "memory_mib": memory_mib,
            "disk_gib": disk_gib,
            "publish": None if publish is None else tuple(publish),
            "env": None if env is None else dict(env),
        }
        wanted: dict[str, Any] = {key: value for key, value in given.items() if value is not None} | more
        if attach:
            mounts = tuple(self._cloud.volumes.get(volume).mounted_at(path) for volume, path in attach.items())
            wanted["volumes"] = (*wanted.get("volumes", ()), *mounts)
            wanted["named_volumes"] = (*wanted.get("named_volumes", ()), *(mount.name for mount in mounts))
        session = self._cloud.images.session_for(platform)
        found = image_for(session.needing(needs_of_new_vm(session, wanted)), image)
        if not is_own(found):
            warn(origin_text(found))
        if isinstance(secrets, str):
            if secret_env:
                raise UsageError("secret_env cannot be added to a digest of secrets", hint="give secrets as a mapping")
            wanted["secrets"] = secrets
        elif secrets or secret_env:
            named, signer = named_secrets(secrets, secret_env), self._cloud.signer
            wanted["secrets"] = upload_named(self._cloud.api, signer, named, wanted["only_on"])
        request = request_of(found, **wanted)
        if request.volumes or disk_gib is None:
            nodes = self._cloud.api.fetch(LIST_NODES)
            request = with_default_copies(with_growing_root(request, nodes) if disk_gib is None else request, nodes)
        return self.get(self._cloud.submit(request))


def has_phase(vm: VmFacts, phase: str) -> bool:
    """Return whether the VM is in `phase`.

    Raises:
      ConflictError: the VM failed instead.
    """
    return has_reached(vm.record, phase)


def timeout_error(vm: VmFacts, phase: str, timeout_s: float) -> QuorumError:
    """Build the error for a VM that did not reach `phase` in time."""
    return late_error(vm.record, f"is not {phase}", timeout_s)


# Released names, kept for compatibility like `Cloud.wish` and `Vm.look`.
is_in, too_slow, LOOK_INTERVAL_S = has_phase, timeout_error, POLL_INTERVAL_S
