"""High-level API for VMs, images and events, as returned by `formation.client.connect`.

For anything without a method here, use `get` or `post_json` of `Cloud.api`, or pass an event from `formation.core.event` to
`Cloud.submit`. No connection stays open between calls, so threads can share these objects.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any

from formation.client.apps.api import Apps
from formation.client.backups.api import Backups
from formation.client.backups.volume_files.api import VolumesWithFiles
from formation.client.facts import Event, Finished, VmFacts, vm_fields
from formation.client.images.api import Images as Images
from formation.client.node import Client, segment
from formation.client.vms.condition import start_failure
from formation.core.errors import ConflictError, NotFoundError, QuorumError, UsageError

if TYPE_CHECKING:
    from collections.abc import Callable

    from formation.client.images.session import ImageSession
    from formation.client.keystore import Signer
    from formation.client.vms.sleep import SleepAction
    from formation.core.event import Event as CoreEvent
    from formation.core.ids import NetworkId
    from formation.core.model.images.kernel import NodeKernel
    from formation.core.model.workload.job import JobSpec
    from formation.core.model.workload.runs import JobRun
    from formation.core.spec import PortMap

# A small guest boots in under a minute even without KVM; the rest allows for the first image pull.
READY_TIMEOUT_S = 300.0
# Polling is cheap, because the node responds from memory.
POLL_INTERVAL_S = 0.25


class Cloud:
    """A cluster, accessed through one node as one account."""

    def __init__(self, api: Client, find_signer: Callable[[], Signer]) -> None:
        self.api = api
        """The low-level client, for endpoints that have no method here."""
        self._find_signer = find_signer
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
        return dict(self.api.get("/v1/status"))

    def usage(self) -> tuple[dict[str, Any], ...]:
        """Return what each account uses on each node, and its limits there, as `formation account usage -o json` does."""
        return tuple(self.api.rows("/v1/usage", "usage"))

    def update_kernel(self, *nodes: str) -> tuple[NodeKernel, ...]:
        """Download the newest guest kernel on these nodes, or on all. Each result has the node's `changes` or its `error`."""
        from formation.client.images.kernel import UPDATE, change_kernels

        return tuple(change_kernels(self.images.session, UPDATE, nodes=nodes))

    def rollback_kernel(self, *nodes: str) -> tuple[NodeKernel, ...]:
        """Undo the last `update_kernel`. Like that, it restarts nothing."""
        from formation.client.images.kernel import ROLLBACK, change_kernels

        return tuple(change_kernels(self.images.session, ROLLBACK, nodes=nodes))

    def events(self, *, since: str = "", follow: bool = True, **filters: str | list[str]) -> Iterator[Event]:
        """Yield events as the node learns of them. Without `follow`, stop after the stored ones.

        Args:
          since: an event's `cursor`, or a time such as `10m`; empty means from now.
          filters: `topic`, `object`, `level` and the others in docs/reference/streams.md.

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

    def submit(self, event: CoreEvent, object_id: str = "") -> str:
        """Sign an event as an intent of this account, wait until it takes effect, and return its object's id.

        Raises:
          FormationError: the intent was rejected, or no quorum was reached in time.
        """
        from formation.client.intents import sign_and_submit

        return sign_and_submit(self.api, self._find_signer(), self.network_id, event, object_id)

    wish = submit

    def permit(self, verb: str, object_id: str) -> bytes:
        """Sign a permit to read a VM's console (`vm.attach`) or run commands in it (`vm.exec`), on any node."""
        from formation.client.intents import sign_permit

        return sign_permit(self._find_signer(), self.network_id, verb, object_id)

    @cached_property
    def account_id(self) -> str:
        """The id of the account that signs intents."""
        return self._find_signer().account_id

    @cached_property
    def network_id(self) -> NetworkId:
        """The id of the cluster that intents are signed for."""
        from formation.client.intents import network_id_of

        return network_id_of(self.api)


@dataclass(frozen=True, slots=True)
class Vms:
    """The cluster's VMs."""

    _cloud: Cloud

    def list(self) -> tuple[Vm, ...]:
        """List the VMs of all accounts."""
        return tuple(self._vm(record) for record in self._cloud.api.rows("/v1/vms", "vms"))

    def get(self, name: str) -> Vm:
        """Find a VM by name, id or id prefix. Names are unique per account, so a name matches only this account's VMs.

        Raises:
          NotFoundError, ConflictError: no VM matches, or several do.
        """
        try:
            found = self._vm(self._cloud.api.get(f"/v1/vms/{segment(name)}"))
        except ConflictError:
            own = [vm for vm in self.list() if (vm.name, vm.owner) == (name, self._cloud.account_id)]
            if len(own) != 1:
                raise
            return own[0]
        if found.name == name and found.owner != self._cloud.account_id:
            raise NotFoundError(f"VM {name} belongs to another account", hint=f"to use that VM anyway, give its id: {found.id}")
        return found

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
        from formation.client.images.lookup import needs_of_new_vm
        from formation.client.vm_request import request_of
        from formation.client.vms.copy_policy import changed_copy_policy, with_default_copies
        from formation.client.vms.growing_disks import with_growing_root
        from formation.client.vms.restriction import resolve_only_on
        from formation.core.model.images.origin import is_own, origin_text
        from formation.core.model.process import ProcessSpec
        from formation.core.model.workload.job import JobSpec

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
        wanted = {key: value for key, value in given.items() if value is not None} | more
        if attach:
            mounts = tuple(self._cloud.volumes.get(volume).mounted_at(path) for volume, path in attach.items())
            wanted["volumes"] = (*wanted.get("volumes", ()), *mounts)
            wanted["named_volumes"] = (*wanted.get("named_volumes", ()), *(mount.name for mount in mounts))
        session = self._cloud.images.session_for(platform)
        found = _image_for(session.needing(needs_of_new_vm(session, wanted)), image)
        if not is_own(found):  # type: ignore[arg-type]
            _warn(origin_text(found))  # type: ignore[arg-type]
        if isinstance(secrets, str):
            if secret_env:
                raise UsageError("secret_env cannot be added to a digest of secrets", hint="give secrets as a mapping")
            wanted["secrets"] = secrets
        elif secrets or secret_env:
            from formation.client.vms.private import named_secrets, upload_named

            named, signer = named_secrets(secrets, secret_env), self._cloud._find_signer()
            wanted["secrets"] = upload_named(self._cloud.api, signer, named, wanted["only_on"])
        request = request_of(found, **wanted)
        if request.volumes or disk_gib is None:
            nodes = self._cloud.api.rows("/v1/nodes", "nodes")
            request = with_default_copies(with_growing_root(request, nodes) if disk_gib is None else request, nodes)
        return self.get(self._cloud.submit(request))

    def _vm(self, record: Any) -> Vm:
        return Vm(**vm_fields(record), _cloud=self._cloud)


def _image_for(session: ImageSession, reference: str) -> dict[str, Any]:
    from formation.client.facts import image_of
    from formation.client.images.lookup import get_image, image_to_run

    session.choice().check("the VM")
    return image_to_run(session, image_of(get_image(session, reference)).record, reference, warn=_warn)  # type: ignore[return-value, arg-type]


def _warn(text: str) -> None:
    import logging

    logging.getLogger("formation.client").warning("%s", ascii(text)[1:-1])


@dataclass(frozen=True, slots=True, kw_only=True)
class Vm(VmFacts):
    """A VM's state at the time of the request, with methods to control it. Methods that change it return the new state."""

    _cloud: Cloud = field(repr=False, compare=False)

    def refresh(self) -> Vm:
        """Fetch the VM's current state.

        Raises:
          NotFoundError: the VM no longer exists.
        """
        return self._cloud.vms.get(self.id)

    look = refresh

    def wait_ready(self, *, timeout_s: float = READY_TIMEOUT_S) -> Vm:
        """Wait until the guest reports that it is ready.

        Raises:
          ConflictError: the VM failed, or is unhealthy or restarting and was left running; the message gives the reason.
          QuorumError: the timeout expired.
        """
        return self.wait("running", timeout_s=timeout_s)

    def wait(self, phase: str, *, timeout_s: float = READY_TIMEOUT_S) -> Vm:
        """Wait until the VM reaches `phase`, which may also be `sleeping`. Raises the same errors as `wait_ready`."""
        deadline_s = time.monotonic() + timeout_s
        while not has_phase(vm := self.refresh(), phase):
            if time.monotonic() > deadline_s:
                raise timeout_error(vm, phase, timeout_s)
            time.sleep(POLL_INTERVAL_S)
        return vm

    def wait_completed(self, *, timeout_s: float = READY_TIMEOUT_S) -> int:
        """Wait until a job has ended, and return its exit status.

        Raises:
          ConflictError: it was interrupted or stopped, or could not be started.
          QuorumError: the timeout expired.
        """
        from formation.client.vms.jobs import await_job

        return await_job(self._cloud.api, self.id, generation=self.record["spec"]["generation"], timeout_s=timeout_s)

    def runs(self) -> tuple[JobRun, ...]:
        """Fetch a job's recent runs; the newest is last."""
        from formation.client.vms.jobs import job_status

        return job_status(self.refresh().record).runs

    def run_now(self, *, timeout_s: float = READY_TIMEOUT_S) -> int:
        """Run a job now, wait until the run has begun, and return its number.

        Raises:
          ConflictError: the VM is not a job, a run is in progress, or the schedule is suspended.
          QuorumError: the timeout expired.
        """
        from formation.client.vms.jobs import await_start, run_request

        event, number = run_request(self.refresh().record)
        self._cloud.submit(event, self.id)
        await_start(self._cloud.api, self.id, number, timeout_s=timeout_s)
        return number

    def run_output(self, number: int | None = None, *, follow: bool = False) -> Iterator[bytes]:
        """Yield the output of a job's run, by default the newest. With `follow`, go on until the run has ended."""
        from formation.client.vms.jobs import RunOutput

        cloud = self._cloud
        return iter(
            RunOutput(cloud.api, self.id, number, make_permit=lambda: cloud.permit("vm.attach", self.id), follow=follow)
        )

    def start(self) -> Vm:
        """Request that the VM starts."""
        return self._desire("running")

    def stop(self) -> Vm:
        """Request that the VM shuts down. Its disks are kept."""
        return self._desire("stopped")

    def sleep(self) -> Vm:
        """Save the VM to disk until the next connection, and wait for that. It needs no quorum.

        Raises:
          ConflictError: the VM is not running, or cannot sleep; the message gives the reason.
          UnavailableError: its node does not respond.
        """
        return self._sleep_or_wake("sleep")

    def wake(self) -> Vm:
        """Wake the VM if it is sleeping, and wait until it runs. Raises the same errors as `sleep`."""
        return self._sleep_or_wake("wake")

    def _sleep_or_wake(self, action: SleepAction) -> Vm:
        from formation.client.vms.sleep import request_sleep_action

        permit = self._cloud.permit(f"vm.{action}", self.id)
        return self._cloud.vms._vm(request_sleep_action(self._cloud.api, self.id, action, permit=permit))

    def set_sleep_after(self, sleep_after_s: int) -> Vm:
        """Let the VM sleep after this many seconds without traffic, up to a week; 0: never. It is not restarted.

        Raises:
          UsageError: the value is out of range, or the VM is a job or has GPUs, pinned CPUs or shared directories.
          ConflictError: a member runs version 0.1.0.
        """
        from formation.core.event import VmSleepSet
        from formation.core.model.workload.sleep import check_sleep_after

        self._cloud.submit(VmSleepSet(sleep_after_s=check_sleep_after(sleep_after_s)), self.id)
        return self.refresh()

    def _desire(self, phase: str) -> Vm:
        from formation.client.vm_request import desire_of

        self._cloud.submit(desire_of(self.refresh().record, phase), self.id)
        return self.refresh()

    def update(
        self,
        /,
        *,
        image: str | None = None,
        platform: str = "",
        fresh_root: bool = False,
        revert_after_s: int | None = None,
        timeout_s: float = READY_TIMEOUT_S,
        **fields: Any,
    ) -> Vm:
        """Change the VM's definition, and wait until it has restarted and stayed healthy. A stopped VM is not started.

        Args:
          image: as for `Vms.create`. It brings its health check, unless the VM has its own.
          platform: that of the image. A VM with data keeps its own.
          fresh_root: discard the files that the guest changed outside its volumes.
          revert_after_s: the time that the VM gets to become ready and healthy; 0: the change is never reverted.
          fields: fields of `formation.core.spec.Definition`, such as `env` or `publish`. Each replaces the whole value.

        Raises:
          ConflictError: the change is not possible, or was reverted; the message gives the reason.
          QuorumError: the timeout expired. The VM's node still confirms or reverts the change.
        """
        import msgspec

        from formation.client.images.lookup import needs_of_vm
        from formation.client.vms.updates import spec_of, update, with_image
        from formation.core.spec import Definition, definition_of

        record = self.refresh().record
        definition = definition_of(spec_of(record))
        if image is not None:
            try:
                old_image = self._cloud.images.get(definition.image).record
            except NotFoundError:
                old_image = {}
            session = self._cloud.images.session_for(platform)
            session = session.needing(needs_of_vm(session, record))  # type: ignore[arg-type]
            found = _image_for(session, image)
            definition = with_image(definition, found, old_image=old_image, keeps_data=bool(session.needs.data))
        try:
            definition = msgspec.convert(msgspec.to_builtins(definition) | msgspec.to_builtins(fields), Definition)
        except (msgspec.ValidationError, TypeError) as exc:
            raise UsageError(f"cannot update {self.name}: {exc}", hint="see formation.core.spec.Definition") from exc
        signer = self._cloud._find_signer()
        update(self._cloud.api, signer, record, definition, fresh_root=fresh_root, trial_timeout_s=revert_after_s)
        return self._await_update(timeout_s)

    def set_secrets(
        self,
        secrets: Mapping[str, str | bytes] | None = None,
        *,
        secret_env: Mapping[str, str | bytes] | None = None,
        unset: Iterable[str] = (),
        revert_after_s: int | None = None,
        timeout_s: float = READY_TIMEOUT_S,
    ) -> Vm:
        """Add, replace or remove secrets, and keep the others. Waits and raises like `update`.

        Raises:
          DeniedError: this account is not the VM's owner.
          NotFoundError: a secret in `unset` does not exist.
          UnavailableError: no reachable node has the current secrets.
        """
        import msgspec

        from formation.client.vms.private import change_secrets, named_secrets
        from formation.client.vms.updates import redefine, spec_of
        from formation.core.spec import definition_of

        if isinstance(unset, str):
            raise UsageError("unset: expected a list of names, found a string", hint=f"write [{unset!r}]")
        api, signer, record = self._cloud.api, self._cloud._find_signer(), self.refresh().record
        digest = change_secrets(api, signer, record, put=named_secrets(secrets, secret_env), unset=unset)
        definition = msgspec.structs.replace(definition_of(spec_of(record)), secrets=digest)
        redefine(api, signer, record, definition, trial_timeout_s=revert_after_s)
        return self._await_update(timeout_s)

    def rollback(self, *, timeout_s: float = READY_TIMEOUT_S) -> Vm:
        """Return to the definition before the last update. Waits and raises like `update`."""
        from formation.client.vms.updates import rollback

        rollback(self._cloud.api, self._cloud._find_signer(), self.refresh().record)
        return self._await_update(timeout_s)

    def _await_update(self, timeout_s: float) -> Vm:
        from formation.client.vms.updates import await_update

        result = await_update(self._cloud.api, self.id, timeout_s=timeout_s)
        if result.is_reverted:
            raise ConflictError(
                f"the update of {self.name} was reverted: {result.reason}", hint=f"formation vm logs {self.name}"
            )
        return self._cloud.vms._vm(result.vm)

    def restrict(self, only_on: Iterable[str]) -> Vm:
        """Replace the nodes that may have the VM, by name or id. An empty list lifts the restriction.

        Raises:
          DeniedError: this account is not the VM's owner.
          ConflictError: a name is ambiguous, or the VM is on another node and must move first.
        """
        from formation.client.vms.restriction import resolve_only_on
        from formation.core.event import VmRestricted

        self._cloud.submit(VmRestricted(only_on=resolve_only_on(self._cloud.api, only_on)), self.id)
        return self.refresh()

    def set_copies(
        self,
        copies: int | None = None,
        *,
        copy_every_s: int | None = None,
        keep_hourly: int | None = None,
        keep_daily: int | None = None,
        keep_deleted_s: int | None = None,
    ) -> Vm:
        """Change how the VM's disks are copied. None keeps a setting. `record["copies"]` shows the state of the copies.

        Args:
          copies: the number of other nodes that keep a copy, by default 1. With 0, points are taken only on request.
          copy_every_s: seconds between copies, by default 60.
          keep_hourly, keep_daily: the number of backups to keep, by default 24 and 7. Fewer delete backups at once.
          keep_deleted_s: how long the backups outlive the VM, by default a week.

        Raises:
          UsageError: a value is out of range.
          DeniedError: this account is not the VM's owner.
          ConflictError: a member runs version 0.1.0.
        """
        from formation.client.vms.copy_policy import changed_copy_policy
        from formation.core.event import VmCopiesSet

        before = self.refresh().record["spec"].get("copies")
        policy = changed_copy_policy(
            before, count=copies, every_s=copy_every_s, hourly=keep_hourly, daily=keep_daily, keep_deleted_s=keep_deleted_s
        )
        self._cloud.submit(VmCopiesSet(policy=policy), self.id)
        return self.refresh()

    def recover(self, *, point: int | str | None = None, to: str = "", empty: bool = False) -> Vm:
        """Give up the VM's current disks, which are retained, and start it from its newest copy that a reachable node holds.

        A VM without points starts with empty disks. `wait_ready` waits for the boot.

        Args:
          point: the number or name of another point.
          to: the name or id of the node to start on.
          empty: start with empty disks even if there is a copy.

        Raises:
          UsageError: both `point` and `empty` are given.
          NotFoundError: there is no such point or node.
          ConflictError: no reachable node holds the point or can take the VM. Or its own node is reachable, and neither `point`
            nor `to` is given.
        """
        from formation.client.vms.recovery import check_needs_recovery, find_point, fitting_nodes, prepare_recovery
        from formation.client.vms.restriction import resolve_only_on
        from formation.core.event import VmRecovered

        if empty and point is not None:
            raise UsageError("point and empty exclude each other", hint="give one of them")
        api, record = self._cloud.api, self.refresh().record
        node_id = resolve_only_on(api, (to,))[0] if to else ""
        if point is None and not to:
            check_needs_recovery(api, record)
        source = None if empty else find_point(api, record, "" if point is None else str(point))
        event: CoreEvent = VmRecovered(node_id=node_id, disk_id="")
        if source is None:
            fitting_nodes(api, record, to=node_id)
        else:
            event = prepare_recovery(api, record, source[0], source[1].number, self._cloud._find_signer().key, to=node_id)
        self._cloud.submit(event, self.id)
        return self.refresh() if record["spec"]["desired"] == "running" else self.start()

    def delete(self) -> None:
        """Request that the VM and its disks are deleted. Its backups and named volumes are kept."""
        from formation.core.event import VmDeleted

        self._cloud.submit(VmDeleted(), self.id)

    def logs(self, *, lines: int = 200, follow: bool = False) -> Iterator[bytes]:
        """Yield the guest's console output as it arrives."""
        query = {"tail": str(lines), "follow": "1" if follow else "0"}
        permit = self._cloud.permit("vm.attach", self.id)
        pieces = self._cloud.api.stream(f"/v1/vms/{self.id}/logs", query, permit=permit, timeout_s=None if follow else 30.0)
        return (piece for piece in pieces if piece)

    def run(self, *arguments: str, data: bytes = b"", user: str = "") -> Finished:
        """Run a command in the guest and wait for it to exit.

        Args:
          arguments: the program and its arguments; no shell interprets them.
          data: the command's standard input.
          user: user name or id in the guest; empty means root.

        Raises:
          FormationError: the command could not be started, or its exit status was lost.
        """
        from formation.client.session import run_program
        from formation.core.model.guest_exec import Program

        program = Program(arguments=arguments, user=user)
        return run_program(self._cloud.api, self.id, program, data=data, permit=self._cloud.permit("vm.exec", self.id))


def has_phase(vm: VmFacts, phase: str) -> bool:
    """Return whether the VM is in `phase`.

    Raises:
      ConflictError: the VM failed instead.
    """
    if vm.phase == "failed" and phase != "failed":
        raise ConflictError(f"{vm.name} failed: {vm.reason}", hint=f"formation vm logs {vm.name}")
    if phase == "running" and (failure := start_failure(vm.record)):
        raise ConflictError(failure, hint=f"formation vm logs {vm.name}")
    return vm.is_asleep if phase == "sleeping" else vm.phase == phase


def timeout_error(vm: VmFacts, phase: str, timeout_s: float) -> QuorumError:
    """Build the error for a VM that did not reach `phase` in time."""
    what = f"{vm.name} is {vm.phase}, not {phase}, after {timeout_s:.0f} s"
    return QuorumError(f"{what}: {vm.reason}" if vm.reason else what, hint=f"formation vm why {vm.name}")


# Released names, kept for compatibility like `Cloud.wish` and `Vm.look`.
is_in, too_slow, LOOK_INTERVAL_S = has_phase, timeout_error, POLL_INTERVAL_S
