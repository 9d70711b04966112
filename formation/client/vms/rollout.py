"""Starts and restarts the replicas of a service. They restart one at a time, so that one always serves.

An app's planner orders its replicas in the same way, but starts a stand-in where this module starts a standby replica.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial

import msgspec

from formation.api.node import LIST_NODES
from formation.api.vms import GET_VM, ShownVm
from formation.client.intents import Account, now_ms
from formation.client.polling import poll
from formation.client.vm_request import nodes_older_than
from formation.client.vms.condition import ENDED_PHASES, is_standby, label_of, reason_of, service_name, start_failure
from formation.client.vms.lookup import find_replicas
from formation.client.vms.waiting import watch_vm
from formation.core.errors import DeniedError, FormationError, QuorumError
from formation.core.event import ValuePut, VmScaled
from formation.core.model.activity import Activity, rollout_key
from formation.core.own_names import own_name
from formation.core.scaling import Scaling
from formation.core.units import format_duration
from formation.releases import Capability

# A node claims a needed replica within a few seconds, unless none has capacity for it.
PLACEMENT_WAIT_S_MAX = 20.0


@dataclass(frozen=True, slots=True, kw_only=True)
class ServiceRollout:
    """The waits and restarts of one command. The timeout applies to each replica."""

    account: Account
    timeout_s: float
    note: Callable[[str], None]
    warn: Callable[[str], None]
    tick: Callable[[str], None]
    """Called often with what is being waited for, and with an empty string afterwards."""

    def await_minimum(self, scaling: Scaling) -> ShownVm | None:
        """Wait until any `replicas_min` replicas run, or return one whose failure prevents that. Raises QuorumError."""
        service, count, reported = scaling.service, scaling.replicas_min, set[str]()
        read = partial(find_replicas, self.account.api, service, lambda: self.account.account_id)
        for replicas in poll(read, timeout_s=self.timeout_s):
            running = [vm for vm in replicas if vm["phase"] == "running"]
            for vm in running:
                if vm["vm_id"] not in reported:
                    reported.add(vm["vm_id"])
                    self.note(f"{own_name(label_of(vm))} is running on {vm['node']}")
            if len(running) >= count:
                return None
            # A standby replica replaces one that has failed, but not one that its node keeps trying.
            failed, retried = [vm for vm in replicas if vm["phase"] == "failed"], list(filter(start_failure, replicas))
            if retried or (failed and len(replicas) - len(failed) < count):
                return (retried or failed)[0]
            self.tick(f"{count} replicas ({len(running)} running)")
        why = next((reason_of(vm) for vm in replicas if vm not in running and reason_of(vm)), "they are not ready")
        raise QuorumError(
            f"{len(running)} of {count} replicas of {service} are running after {format_duration(self.timeout_s)}: {why}",
            hint=f"the cluster keeps trying: formation vm show {service}",
        )

    def restart_each(self, vms: Sequence[ShownVm], restart: Callable[[ShownVm], int], *, is_waited_for: bool = True) -> int:
        """Call `restart` for each VM, and return the last result that is not 0.

        If a service was serving, each of its replicas must serve again before the next one is restarted. Standby replicas come
        last, so that they can replace one that fails to start again.
        """
        groups: dict[tuple[str, str], list[ShownVm]] = {}
        for vm in sorted(vms, key=lambda vm: (is_standby(vm), bool(vm.get("serving")))):
            groups.setdefault((vm["owner"], service_name(vm) or vm["vm_id"]), []).append(vm)
        status = 0
        for group in groups.values():
            is_gated = is_waited_for and len(group) > 1 and any(vm.get("serving") for vm in group)
            if is_waited_for and not is_gated and sum(vm["phase"] == "running" and "serving" in vm for vm in group) > 1:
                self.warn("no replica serves now, so a broken one will not stop the others from being restarted")
            extra = _extra_replica(group) if is_gated else None
            if extra is not None:
                status = restart(extra) or status
            with self._started(extra, group):
                for vm in group:
                    if vm is not extra:
                        status = restart(vm) or status
                        if is_gated:
                            self._await_serving(vm["vm_id"])
        return status

    @contextmanager
    def _started(self, extra: ShownVm | None, replicas: Sequence[ShownVm]) -> Iterator[None]:
        """Keep a standby replica running during the block."""
        # The first replica's policy is the service's.
        first = min(replicas, key=lambda vm: vm["spec"]["replica"])
        # The block waits three times: for the extra replica, for the restart of the other one, and until that serves.
        if extra is None or not self._keep_two(first, for_s=PLACEMENT_WAIT_S_MAX + 3 * self.timeout_s):
            yield
            return
        try:
            self.note(f"Starting {own_name(label_of(extra))} first, so that the service stays available.")
            if all(
                map(is_standby, watch_vm(self.account.api, extra["vm_id"], timeout_s=min(self.timeout_s, PLACEMENT_WAIT_S_MAX)))
            ):
                self.warn(f"no node has capacity for {own_name(label_of(extra))}; the service is unavailable while it restarts")
            self._await_serving(extra["vm_id"])
            yield
        finally:
            self._keep_two(first, for_s=0)

    def _keep_two(self, first: ShownVm, *, for_s: float) -> bool:
        """Make the nodes run two replicas for this long, even if this process is killed. Return whether they will."""
        account = self.account
        if (
            not nodes_older_than(Capability.ROLLOUT_RECORDS.since, account.api.fetch(LIST_NODES))
            and first["owner"] == account.account_id
        ):
            value = msgspec.json.encode(Activity(until_ms=now_ms() + round(for_s * 1000) if for_s else 0))
            account.submit(ValuePut(value=value), f"{first['owner']}/{rollout_key(service_name(first))}")
            return True
        # Older nodes know only the minimum, and only the owner can write the activity.
        before, after = (1, 2) if for_s else (2, 1)
        scaling = msgspec.convert(account.api.fetch(GET_VM, first["vm_id"])["spec"]["scaling"], Scaling)
        if scaling.replicas_min != before:
            return False
        try:
            account.submit(VmScaled(scaling=msgspec.structs.replace(scaling, replicas_min=after)), first["vm_id"])
        except DeniedError:
            return False
        return True

    def _await_serving(self, vm_id: str) -> None:
        """Wait until a replica gets traffic, unless it is not meant to run."""
        for vm in watch_vm(self.account.api, vm_id, timeout_s=self.timeout_s):
            if vm.get("serving") or vm["spec"]["desired"] != "running" or is_standby(vm):
                return self.tick("")
            name, why = label_of(vm), reason_of(vm) or "its published port does not accept connections from outside the VM"
            if failure := f"{own_name(name)} failed: {why}" if vm["phase"] in ENDED_PHASES else start_failure(vm):
                break
            self.tick(f"{own_name(name)} to serve ({why if vm['phase'] == 'running' else vm['phase']})")
        raise FormationError(
            failure or f"{own_name(name)} does not serve after {format_duration(self.timeout_s)}: {why}",
            hint=f"the remaining replicas were not changed; see the cause with: formation vm logs {name}",
        )


def _extra_replica(replicas: Sequence[ShownVm]) -> ShownVm | None:
    """Return the standby replica to start first, if only one replica runs."""
    able = [vm for vm in replicas if vm["spec"]["desired"] == "running" and vm["phase"] not in ENDED_PHASES]
    able.sort(key=lambda vm: vm["spec"]["replica"])
    # The autoscaler starts the lowest number and stops the highest. It must not keep a broken new replica in place of the old.
    if len(able) < 2 or is_standby(able[0]) or not all(map(is_standby, able[1:])):
        return None
    scaling = able[0]["spec"]["scaling"]
    has_range = scaling is not None and (scaling["replicas_min"], scaling["replicas_max"]) == (1, len(replicas))
    # Another replica would serve from other volumes.
    return able[1] if has_range and not able[0]["spec"]["volumes"] else None
