"""`Vm`: a VM's state, with the methods that control it."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import msgspec

from formation.api.vms import GET_VM, LIST_VMS, ShownVm
from formation.client.copies.resolver import Resolver, Source
from formation.client.facts import Finished, VmFacts, vm_fields
from formation.client.images.api import Images
from formation.client.images.lookup import ImageToRun, get_image, image_to_run, needs_of_vm
from formation.client.images.session import ImageSession
from formation.client.intents import Account
from formation.client.session import run_program
from formation.client.vm_request import desire_of
from formation.client.vms import updates
from formation.client.vms.condition import STARTING_PHASES
from formation.client.vms.containers import check_has_no_containers, is_app_vm, with_inherited
from formation.client.vms.copy_policy import changed_copy_policy
from formation.client.vms.jobs import RunOutput, await_job, await_start, job_status, run_request
from formation.client.vms.private import change_secrets, named_secrets
from formation.client.vms.recovery import (
    check_needs_recovery,
    fitting_nodes,
    is_back_with_app_vm,
    plan_service_restore,
    prepare_empty_start,
    prepare_recovery,
    prepare_service_restore,
    vm_to_recover,
)
from formation.client.vms.restriction import resolve_only_on
from formation.client.vms.sleep import SleepAction, request_sleep_action
from formation.client.vms.waiting import await_phase
from formation.core.errors import ConflictError, NotFoundError, UsageError
from formation.core.event import Event, VmCopiesSet, VmDeleted, VmRestricted, VmSleepSet
from formation.core.model.guest_exec import Program
from formation.core.model.workload.runs import JobRun
from formation.core.model.workload.sleep import check_sleep_after
from formation.core.own_names import own_name
from formation.core.spec import Definition, definition_of

# A small guest boots in under a minute even without KVM; the rest allows for the first image pull.
READY_TIMEOUT_S = 300.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Vm(VmFacts):
    """A VM's state at the time of the request, with methods to control it. Methods that change it return the new state."""

    _cloud: Account = field(repr=False, compare=False)

    def refresh(self) -> Vm:
        """Fetch the VM's current state.

        Raises:
          NotFoundError: the VM no longer exists.
        """
        return vm_of(self._cloud, self._cloud.api.fetch(GET_VM, self.id))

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
        return vm_of(self._cloud, await_phase(self._cloud.api, self.id, phase, timeout_s=timeout_s))

    def wait_completed(self, *, timeout_s: float = READY_TIMEOUT_S) -> int:
        """Wait until a job has ended, and return its exit status.

        Raises:
          ConflictError: it was interrupted or stopped, or could not be started.
          QuorumError: the timeout expired.
        """
        return await_job(self._cloud.api, self.id, generation=self.record["spec"]["generation"], timeout_s=timeout_s)

    def runs(self) -> tuple[JobRun, ...]:
        """Fetch a job's recent runs; the newest is last."""
        return job_status(self.refresh().record).runs

    def run_now(self, *, timeout_s: float = READY_TIMEOUT_S) -> int:
        """Run a job now, wait until the run has begun, and return its number.

        Raises:
          ConflictError: the VM is not a job, a run is in progress, or the schedule is suspended.
          QuorumError: the timeout expired.
        """
        event, number = run_request(self.refresh().record)
        self._cloud.submit(event, self.id)
        await_start(self._cloud.api, self.id, number, timeout_s=timeout_s)
        return number

    def run_output(self, number: int | None = None, *, follow: bool = False) -> Iterator[bytes]:
        """Yield the output of a job's run, by default the newest. With `follow`, go on until the run has ended."""
        permit = partial(self._cloud.permit, "vm.attach", self.id)
        return iter(RunOutput(self._cloud.api, self.id, number, make_permit=permit, follow=follow))

    def start(self) -> Vm:
        """Request that the VM starts."""
        vm = self.refresh()
        # The start of one of its containers may have started it.
        is_started = (
            is_app_vm(vm.record) and vm.phase in (*STARTING_PHASES, "running") and vm.record["spec"]["desired"] == "running"
        )
        return vm if is_started else self._change(desire_of(vm.record, "running"))

    def stop(self) -> Vm:
        """Request that the VM shuts down. Its disks are kept."""
        return self._change(desire_of(self.refresh().record, "stopped"))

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
        permit = self._cloud.permit(f"vm.{action}", self.id)
        return vm_of(self._cloud, request_sleep_action(self._cloud.api, self.id, action, permit=permit))

    def set_sleep_after(self, sleep_after_s: int) -> Vm:
        """Let the VM sleep after this many seconds without traffic, up to a week; 0: never. It is not restarted.

        Raises:
          UsageError: the value is out of range, or the VM is a job or has GPUs, pinned CPUs or shared directories.
          ConflictError: a member runs version 0.1.0.
        """
        return self._change(VmSleepSet(sleep_after_s=check_sleep_after(sleep_after_s)))

    def _change(self, event: Event) -> Vm:
        self._cloud.submit(event, self.id)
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
        record = self.refresh().record
        definition = definition_of(updates.spec_of(record))
        if image is not None:
            try:
                old_image = Images(self._cloud).get(definition.image).record
            except NotFoundError:
                old_image = {}
            session = Images(self._cloud).session_for(platform)
            session = session.needing(needs_of_vm(session, record))
            found = image_for(session, image)
            definition = updates.with_image(definition, found, old_image=old_image, keeps_data=bool(session.needs.data))
        try:
            definition = msgspec.convert(msgspec.to_builtins(definition) | msgspec.to_builtins(fields), Definition)
        except (msgspec.ValidationError, TypeError) as exc:
            raise UsageError(f"cannot update {own_name(self.name)}: {exc}", hint="see formation.core.spec.Definition") from exc
        signer = self._cloud.signer
        updates.update(self._cloud.api, signer, record, definition, fresh_root=fresh_root, trial_timeout_s=revert_after_s)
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
        if isinstance(unset, str):
            raise UsageError("unset: expected a list of names, found a string", hint=f"write [{unset!r}]")
        api, signer, record = self._cloud.api, self._cloud.signer, self.refresh().record
        digest = change_secrets(api, signer, record, put=named_secrets(secrets, secret_env), unset=unset)
        definition = msgspec.structs.replace(definition_of(updates.spec_of(record)), secrets=digest)
        updates.redefine(api, signer, record, definition, trial_timeout_s=revert_after_s)
        return self._await_update(timeout_s)

    def rollback(self, *, timeout_s: float = READY_TIMEOUT_S) -> Vm:
        """Return to the definition before the last update. Waits and raises like `update`."""
        updates.rollback(self._cloud.api, self._cloud.signer, self.refresh().record)
        return self._await_update(timeout_s)

    def _await_update(self, timeout_s: float) -> Vm:
        result = updates.await_update(self._cloud.api, self.id, timeout_s=timeout_s)
        if result.is_reverted:
            raise ConflictError(
                f"the update of {own_name(self.name)} was reverted: {result.reason}", hint=f"formation vm logs {self.name}"
            )
        return vm_of(self._cloud, result.vm)

    def restrict(self, only_on: Iterable[str]) -> Vm:
        """Replace the nodes that may have the VM, by name or id. An empty list lifts the restriction.

        Raises:
          DeniedError: this account is not the VM's owner.
          ConflictError: a name is ambiguous, or the VM is on another node and must move first.
        """
        return self._change(VmRestricted(only_on=resolve_only_on(self._cloud.api, only_on)))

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
        before = self.refresh().record["spec"].get("copies")
        policy = changed_copy_policy(
            before, count=copies, every_s=copy_every_s, hourly=keep_hourly, daily=keep_daily, keep_deleted_s=keep_deleted_s
        )
        return self._change(VmCopiesSet(policy=policy))

    def recover(self, *, point: int | str | None = None, to: str = "", empty: bool = False) -> Vm:
        """Give up the VM's current disks, which are retained, and start it from its newest copy that a reachable node holds.

        A VM without points starts with empty disks. `wait_ready` waits for the boot.
        For a container, `point` and `empty` apply only to its own files. A lost app VM is recovered with all its services.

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
        if empty and point is not None:
            raise UsageError("point and empty exclude each other", hint="give one of them")
        api, record = self._cloud.api, self.refresh().record
        node_id = resolve_only_on(api, (to,))[0] if to else ""
        if point is None and not to:
            if not empty and is_back_with_app_vm(api, record):
                return self._running()
            check_needs_recovery(api, record)
        if point is None:
            record = vm_to_recover(api, record, to=node_id, is_empty=empty)
        source = None if empty else Resolver(api, record["owner"]).start_point(record, "" if point is None else str(point))
        if source is not None and "runs_in" in record["spec"]:
            return self._restore_volumes(record, source, node_id)
        if source is None:
            fitting_nodes(api, record, to=node_id)
            event: Event = prepare_empty_start(api, record, self._cloud.signer.key, to=node_id)
        else:
            event = prepare_recovery(api, record, source, self._cloud.signer.key, to=node_id)
        self._cloud.submit(event, record["vm_id"])
        return self._running()

    def _restore_volumes(self, record: ShownVm, source: Source, node_id: str) -> Vm:
        key = self._cloud.signer.key
        plan = plan_service_restore(self._cloud, record, source, key, to=node_id)
        for warning in plan.warnings():
            logging.getLogger("formation.client").warning("%s: %s", self.name, warning)
        self._cloud.submit(prepare_service_restore(self._cloud, plan, source, key), self.id)
        return self._running()

    def _running(self) -> Vm:
        vm = self.refresh()
        return vm if vm.record["spec"]["desired"] == "running" else vm.start()

    def delete(self) -> None:
        """Request that the VM and its disks are deleted. Its backups and named volumes are kept.

        Raises:
          ConflictError: it is an app VM that still has containers.
        """
        if is_app_vm(self.record):
            check_has_no_containers(self.record, self._cloud.api.fetch(LIST_VMS))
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
        program = Program(arguments=arguments, user=user)
        return run_program(self._cloud.api, self.id, program, data=data, permit=self._cloud.permit("vm.exec", self.id))


def vm_of(account: Account, record: ShownVm) -> Vm:
    """Wrap a VM's API record."""
    return Vm(**vm_fields(with_inherited(record)), _cloud=account)


def image_for(session: ImageSession, reference: str) -> ImageToRun:
    """Return the image that a reference means for a VM with the session's needs."""
    session.choice().check("the VM")
    return image_to_run(session, get_image(session, reference), reference, warn=warn)


def warn(text: str) -> None:
    """Log a warning, which may contain text from a peer."""
    logging.getLogger("formation.client").warning("%s", ascii(text)[1:-1])
