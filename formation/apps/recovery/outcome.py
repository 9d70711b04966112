"""Examines the home at the end of a recovery.

An app with a URL that does not respond gets an entry of `core.model.recovery`, and so stays a problem until a later recovery
gets a response. The entry names only the app, because a hostname in a label is as private as a variable.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import TypedDict

from formation.api.node import GET_STATUS
from formation.api.vms import ShownVm
from formation.apps.engine.records import list_apps
from formation.apps.recovery.urls import find_urls
from formation.apps.recovery.visits import Result, Visit, visit_all
from formation.apps.status.app_status import app_vms
from formation.client.backups.targets import Targets
from formation.client.intents import Account
from formation.client.polling import poll
from formation.client.stranded import is_back
from formation.client.vms.condition import is_failing, is_one_off, service_of
from formation.client.vms.updates import spec_of
from formation.core.app import is_auxiliary, is_clone
from formation.core.errors import FormationError
from formation.core.model.recovery import Part, part_of, pending_key
from formation.core.units import format_names

# A boot on a small machine, and then that of a service which waits for the first.
START_TIMEOUT_S = 180.0
# For a service that has failed during the outage. Its guest starts it again after at most half of this.
RETRY_TIMEOUT_S = 60.0
POLL_S = 1.0
_NAMED_COUNT_MAX = 4


@dataclass(frozen=True, slots=True)
class Shortfall:
    """Something that is not as before, and its fix."""

    text: str
    hint: str


class TriedUrl(TypedDict):
    """A URL, and what a visit has shown."""

    app: str
    service: str
    url: str
    result: str


@dataclass(slots=True, kw_only=True)
class Outcome:
    """How the home is now."""

    urls: list[TriedUrl] = field(default_factory=list)
    shortfalls: list[Shortfall] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    """What its owner should know, but is no failure of the recovery."""


def is_left_stopped(vm: ShownVm) -> bool:
    """Whether a VM is a service that its owner has stopped."""
    spec = vm["spec"]
    return spec["desired"] != "running" and not (spec.get("job") or is_one_off(vm) or is_auxiliary(spec_of(vm)))


def examine_home(account: Account) -> Outcome:
    """Find the services and the backup targets that do not work, and try each URL."""
    api, owner, outcome = account.api, account.account_id, Outcome()
    members = _settled_members(account)
    running = {name: [vm for vm in vms if vm["spec"]["desired"] == "running"] for name, vms in members.items()}
    for name, vms in members.items():
        if down := [f"{service_of(vm)} ({vm['reason'] or vm['phase']})" for vm in running[name] if not is_back(vm)]:
            outcome.shortfalls.append(Shortfall(f"{name} does not run: {', '.join(down)}", f"formation app show {name}"))
        for service in sorted({service_of(vm) for vm in vms if is_left_stopped(vm)}):
            command = f"formation compose -p {name} start {service}"
            outcome.warnings.append(f"{service} of {name} was stopped, and stays so; to start it: {command}")
    for row in (each for each in Targets(api, lambda: account.signer).list() if not each["is_node_up"]):
        fix = f"formation recover --from LOCATION, or formation backup target remove {row['name']}"
        outcome.warnings.append(f"the target {row['name']} gets no backups without {row['node']}; to change that: {fix}")
    _try_urls(account, find_urls(api, owner, running), outcome)
    return outcome


def _settled_members(account: Account) -> dict[str, list[ShownVm]]:
    """Return the VMs of each app. Those that the outage has stopped on a survivor may still be starting, and get some time."""
    api, owner = account.api, account.account_id

    def read() -> dict[str, list[ShownVm]]:
        return {app.name: app_vms(api, owner, app.name) for app in list_apps(api, owner) if not is_clone(app)}

    started_s = time.monotonic()
    for members in poll(read, timeout_s=START_TIMEOUT_S, interval_s=POLL_S):
        stranded, waited_s = api.fetch(GET_STATUS)["stranded_vms"], time.monotonic() - started_s
        if not any(_is_starting(vms, stranded, waited_s=waited_s) for vms in members.values()):
            break
    return members


def _is_starting(vms: Sequence[ShownVm], stranded: Collection[str], *, waited_s: float) -> bool:
    late = [vm for vm in vms if not is_back(vm)]
    if not late or any(vm["vm_id"] in stranded or vm["phase"] == "failed" for vm in late):
        return False
    return waited_s < RETRY_TIMEOUT_S or not any(is_failing(vm["phase"], vm["reason"]) for vm in late)


def _try_urls(account: Account, visits: dict[str, list[Visit]], outcome: Outcome) -> None:
    findings = visit_all([visit for own in visits.values() for visit in own])
    silent_apps = set()
    for name, own in visits.items():
        for visit in own:
            finding = findings[visit]
            outcome.urls.append(TriedUrl(app=name, service=visit.service, url=visit.url, result=finding.result.value))
            if finding.result is Result.SILENT:
                silent_apps.add(name)
                # The node's finding is from before the visits, so it is out of date once the proxy serves the URL.
                cause = finding.cause if finding.hint else visit.problem or finding.cause
                text = f"{name} does not respond at {visit.url}: {cause}"
                outcome.shortfalls.append(Shortfall(text, finding.hint or f"formation app show {name}"))
    if unproven := [visit.url for visit, finding in findings.items() if finding.result is Result.ONLY_HERE]:
        names = format_names(unproven, count_max=_NAMED_COUNT_MAX)
        outcome.warnings.append(f"check from another device that your DNS and your router lead to this machine: {names}")
    try:
        _record_silent(account, silent_apps)
    except FormationError as exc:
        outcome.shortfalls.append(Shortfall(f"cannot record which URLs respond: {exc.message}", exc.hint))


def _record_silent(account: Account, apps: set[str]) -> None:
    recorded = {key for key in account.value_keys() if part_of(key) is Part.URLS}
    wanted = {pending_key(Part.URLS, name): name for name in apps}
    for key in sorted(recorded ^ wanted.keys()):
        account.put(key, wanted[key].encode() if key in wanted else None)
