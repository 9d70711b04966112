"""Finds out whether a new version uses the data of the old one.

One that looks in another place starts empty, and passes every other check. So some files that the live app works with are
chosen in each mount. In a clone, the new version must open, read, change or remove one of them.
"""

from __future__ import annotations

import re
import time
from collections.abc import Collection, Iterable, Mapping

from formation.apps.clones.ports import is_lasting
from formation.apps.engine.deployer import Deployer
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.planning.lifecycle import plan_start, plan_stop
from formation.apps.planning.observed import Observed, ObservedVm, service_of
from formation.client.backups.folders import state_folders
from formation.client.session import run_program
from formation.core.app import is_auxiliary
from formation.core.errors import UnavailableError
from formation.core.model.guest_exec import Program
from formation.core.model.guest_path import is_at_or_below
from formation.core.model.workload.copied import TREE_DIRECTORY
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.service_sample import ServiceSample, parse_sample, sample_program
from formation.core.own_names import own_name
from formation.core.spec import VmSpec

# The paths of one mount are the arguments of one command, which has room for 16 KiB.
WITNESS_COUNT_MAX = 24
PATH_SIZE_MAX_BYTES = 512
# A guest's times are in whole seconds, so a stop and the next start must be further apart.
STOP_PAUSE_S = 3.0
# Any version writes to these, wherever it keeps its data.
_INCIDENTAL = re.compile(r"(^|[/._-])(logs?|pid|lock|lck|tmp)([/._-]|$)", re.IGNORECASE)

Witnesses = Mapping[tuple[str, str], tuple[str, ...]]
"""The chosen files, by service and mount. Their names are never stored."""


def find_witnesses(session: AppSession, services: Collection[str]) -> Witnesses:
    """Choose files in each mount of these services of the live app."""
    observed = session.observe()
    states = _state_folders(session, observed)
    witnesses = {}
    for vm in _running(observed, services):
        mounts, saved = _writable_mounts(vm.spec), _saved_mounts(vm.spec, states)
        if not mounts:
            continue
        sample = take_sample(session, vm, saved)
        for mount in mounts:
            if chosen := _choose(sample, mount, mounts):
                witnesses[service_of(vm.spec), mount] = chosen
    return witnesses


def unused_data(clone: AppSession, witnesses: Witnesses) -> dict[str, str]:
    """Return the mounts whose files a clone has not used since its boot, as `SERVICE:MOUNT`, each with a sentence."""
    observed = clone.observe()
    unused = {}
    for (service, mount), paths in witnesses.items():
        for vm in _running(observed, [service]):
            if mount in _writable_mounts(vm.spec) and not _has_used(take_sample(clone, vm, paths), paths):
                unused[f"{service}:{mount}"] = f"{service} does not use its data in {mount}, and may look for it elsewhere"
    return unused


def mounts_without_open_files(session: AppSession, services: Collection[str]) -> dict[str, list[str]]:
    """Return those services that may have data only in memory, each with the mounts in which it has no file open."""
    observed = session.observe()
    states = _state_folders(session, observed)
    found = {}
    for vm in _running(observed, services):
        if mounts := _saved_mounts(vm.spec, states):
            open_files = take_sample(session, vm).open_files
            if closed := [mount for mount in mounts if not _data_in(open_files, mount, mounts)]:
                found[service_of(vm.spec)] = closed
    return found


def saving_at_stop(clone: AppSession, mounts: Mapping[str, list[str]]) -> set[str]:
    """Restart these services of a clone, and return those that write to their mounts as they stop, as Redis does."""
    observed = clone.observe()
    before = {service_of(vm.spec): take_sample(clone, vm).now_s for vm in _running(observed, mounts)}
    if not before:
        return set(mounts)
    deployer = Deployer(clone, Reporter(None), number=observed.number)
    # What it has written so far gets an earlier time.
    time.sleep(1)
    deployer.apply(plan_stop(observed, before))
    paused_s = time.monotonic() + STOP_PAUSE_S / 2
    time.sleep(STOP_PAUSE_S)
    deployer.apply(plan_start(clone.observe(), before))
    saving = set(mounts)
    for vm in _running(clone.observe(), before):
        service, age_s = service_of(vm.spec), time.monotonic() - paused_s
        sample = take_sample(clone, vm, mounts[service])
        written = [path for path, times in sample.files.items() if before[service] < times.written_s <= sample.now_s - age_s]
        if not any(_data_in(written, mount, ()) for mount in mounts[service]):
            saving.remove(service)
    return saving


def take_sample(session: AppSession, vm: ObservedVm, paths: Iterable[str] = ()) -> ServiceSample:
    """Ask a running guest. Raises `FormationError`."""
    vm_id, program = vm.record.vm_id, Program(arguments=sample_program(tuple(paths)))
    done = run_program(session.api, vm_id, program, permit=session.permit("vm.exec", vm_id))
    if (sample := parse_sample(done.output)) is None:
        raise UnavailableError(f"{own_name(vm.spec.name)} did not list its files", hint="check the disks that it mounts")
    return sample


def _choose(sample: ServiceSample, mount: str, mounts: Collection[str]) -> tuple[str, ...]:
    """Prefer the files that the service has open. Otherwise, it needs one of the newest or one of the topmost."""
    if open_files := _data_in(sorted(sample.open_files), mount, mounts):
        return tuple(open_files[:WITNESS_COUNT_MAX])
    topmost = _data_in(sample.files, mount, mounts)
    newest = sorted(topmost, key=lambda path: -sample.files[path].written_s)
    return tuple(dict.fromkeys((*newest[: WITNESS_COUNT_MAX // 2], *topmost)))[:WITNESS_COUNT_MAX]


def _has_used(sample: ServiceSample, paths: Collection[str]) -> bool:
    """A single file that is missing may have been a temporary one of the live app."""
    present = [sample.files[path] for path in paths if path in sample.files]
    if not present or not sample.open_files.isdisjoint(paths):
        return True
    return any(max(times.read_s, times.written_s) >= sample.booted_s for times in present)


def _data_in(paths: Iterable[str], mount: str, mounts: Collection[str]) -> list[str]:
    """Return those paths that are in a mount and in none inside it, and that may be data."""
    inner = [each for each in mounts if each != mount and is_at_or_below(each, mount)]
    found = []
    for path in paths:
        is_inside = is_at_or_below(path, mount) and not any(is_at_or_below(path, each) for each in inner)
        fits = len(path.encode(errors="surrogateescape")) <= PATH_SIZE_MAX_BYTES and "\0" not in path
        if is_inside and fits and not _INCIDENTAL.search(path.removeprefix(mount)):
            found.append(path)
    return found


def _writable_mounts(spec: VmSpec) -> list[str]:
    return _saved_mounts(spec, [share.name for share in spec.shares])


def _saved_mounts(spec: VmSpec, states: Collection[str]) -> list[str]:
    """Return where a service can write to a volume, or to one of these shares."""
    guest = spec.guest or GuestOptions()
    copied = [each for each in guest.copied if each.volume]
    shares = [each for each in spec.shares if each.name in states]
    paths: list[str] = []
    for mounts in (spec.volumes, guest.shared, guest.bound or (), copied, shares):
        paths += [each.path for each in mounts if not each.is_read_only]
    return [path for path in dict.fromkeys(paths) if not is_at_or_below(path, TREE_DIRECTORY)]


def _state_folders(session: AppSession, observed: Observed) -> set[str]:
    return state_folders(session.api, session.owner, [vm.spec for vm in observed.members()])


def _running(observed: Observed, services: Collection[str]) -> list[ObservedVm]:
    """Return a VM of each of these services that runs."""
    vms = (vm for vm in observed.members() if is_lasting(vm) and vm.has_booted and not is_auxiliary(vm.spec))
    return list({service_of(vm.spec): vm for vm in vms if service_of(vm.spec) in services}.values())
