"""What the owner can clone: an app as it is, or one of its backups."""

from __future__ import annotations

from collections.abc import Mapping

from formation.apps.backups.adaptation import adapt_services, open_secrets
from formation.apps.backups.catalog import Source, source_text
from formation.apps.backups.choice import Attempt, Finder
from formation.apps.backups.fetch import Fetch, from_cluster
from formation.apps.backups.plan import RestorePlan
from formation.apps.backups.releases import volume_holders, volumes_of
from formation.apps.backups.selection import Wanted, parse_at
from formation.apps.clones.data import CloneData, present_data, present_release, volumes_with_data
from formation.apps.clones.homes import BESIDE_ORIGINAL, choose_homes, standbys, stored_bytes, with_present_restrictions
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.engine.urls import node_ports
from formation.apps.planning.observed import Observed, service_of, target_of
from formation.apps.planning.steps import Target
from formation.client.copies import get_set
from formation.client.copies.keys import send_keys
from formation.client.copies.lookup import time_text
from formation.client.intents import now_ms
from formation.client.vms.private import send_secrets
from formation.compose.graph import reachable
from formation.core.app import AppRelease, is_auxiliary
from formation.core.crypto.keys import KeyPair
from formation.core.errors import ConflictError
from formation.core.model.restriction import permits
from formation.core.model.workload.clone import clone_volume_name
from formation.core.own_names import own_name, own_volume
from formation.core.share import NODE_ID_LABEL
from formation.core.spec import Desired


class Present:
    """An app as it is."""

    def __init__(self, session: AppSession, report: Reporter) -> None:
        self._session, self._report, self._observed = session, report, session.observe()
        release = present_release(self._observed)
        target = Target(services=release.services, stopped=_left_stopped(release, self._observed))
        self.target = with_present_restrictions(target, self._observed)
        self.questions: list[str] = []

    def homes(self, clone: AppSession) -> dict[str, str]:
        """See `choose_homes`. The app's own nodes come first, because they need no transfer."""
        nodes = (BESIDE_ORIGINAL, *standbys(self._session, self._observed))
        sizes_bytes = stored_bytes(volumes_with_data(self._session, self.target.services))
        return choose_homes(clone, self._observed, self.target, nodes, sizes_bytes=sizes_bytes)

    def data(self, _clone: str, _homes: Mapping[str, str]) -> CloneData:
        """Save the data. The nodes pass on its keys and the app's secrets by themselves."""
        return present_data(self._session, self._report, self.target.services)


class Past:
    """The backup of an app that a restore with the same options would choose."""

    def __init__(
        self, session: AppSession, report: Reporter, *, at: str | None, source: Source | None, machine: str, key: KeyPair
    ) -> None:
        self._session, self._report, self._key = session, report, key
        self._here = node_ports(session.api)["node_id"]
        self._observed = session.observe()
        finder = Finder(session, source, key)
        choice = finder.find(Wanted(until_ms=parse_at(at, now_ms()), machine=machine))
        self._found = found = choice.found
        self._targets = tuple(finder.targets)
        adapted = adapt_services(found.backup.release.services, self._observed, self._here)
        opened = open_secrets(adapted.services, found, key, session.owner)
        self._secrets = opened.secrets
        self.target = Target(services=opened.services)
        self.questions = [] if found.is_authentic else ["its target was added with another key, so anybody may have written it"]
        if choice.contest:
            self.questions.append(choice.contest)
        report("note", "", f"using the backup of {time_text(found.backup.taken_ms)} at {source_text(found.source)}")
        for warning in (*found.backup.warnings, *choice.notes, *choice.questions, *adapted.questions):
            report("warning", "", warning)
        for name in sorted(volumes_of(opened.services) - {each.name for each in found.backup.volumes}):
            report("warning", "", f"volume {own_volume(name, found.origins)} is not in this backup, and starts empty")

    def homes(self, clone: AppSession) -> dict[str, str]:
        """See `choose_homes`. What comes from a target stays on the connected node, which reads it."""
        sizes_bytes = {each.name: each.data_bytes or 0 for each in self._found.backup.volumes}
        if self._found.source is None:
            nodes = (BESIDE_ORIGINAL, *standbys(self._session, self._observed), self._here)
            return choose_homes(clone, self._observed, self.target, nodes, sizes_bytes=sizes_bytes)
        holders = [each.spec for each in self.target.services if each.spec.named_volumes]
        for spec in holders:
            if not permits(spec.only_on, self._here) or spec.require.get(NODE_ID_LABEL, self._here) != self._here:
                raise ConflictError(
                    f"{own_name(spec.name)} is tied to another node than the one that reads {source_text(self._found.source)}",
                    hint="run the command on its node, with --from LOCATION",
                )
        fixed = dict.fromkeys(sizes_bytes, self._here)
        nodes = (self._here, BESIDE_ORIGINAL)
        return choose_homes(clone, self._observed, self.target, nodes, sizes_bytes=sizes_bytes, fixed=fixed)

    def data(self, clone: str, homes: Mapping[str, str]) -> CloneData:
        """Bring the backup's volumes or their keys, its images and its secrets to the nodes."""
        session, services = self._session, self.target.services
        plan = self._restore_plan(homes)
        if plan.found.source is None:
            volumes = from_cluster(session, plan)
        else:
            stored_as = {name: clone_volume_name(clone, name) for name in plan.homes}
            volumes = Fetch(session, plan, self._report, stored_as).run()
        for set_id, node_id in sorted({(each.point.set_id, each.node_id) for each in volumes if each.point}):
            send_keys(session.api, get_set(session.api, set_id), node_id, plan.key)
        for service in services:
            send_secrets(session.api, plan.secrets.get(service.spec.secrets, b""), service.spec.only_on)
        succeeded = plan.found.backup.succeeded if volumes else ()
        return CloneData(taken_ms=plan.taken_ms, volumes=tuple(volumes), succeeded=succeeded)

    def _restore_plan(self, homes: Mapping[str, str]) -> RestorePlan:
        """Return the plan that fetches each volume to the node of its service. It is never applied."""
        holders = volume_holders(self.target.services)
        return RestorePlan(
            name=self._session.name,
            questions=(),
            found=self._found,
            key=self._key,
            targets=self._targets,
            observed=self._observed,
            target=self.target,
            homes={name: homes[holder.name] for name, holder in holders.items()},
            secrets=self._secrets,
            attempt=Attempt(request="", until_ms=self._found.until_ms, started_ms=now_ms()),
        )


def _left_stopped(release: AppRelease, observed: Observed) -> frozenset[str]:
    """Return the services that their owner has stopped, and that no other needs. Of a stopped app, all services start."""
    running = {service_of(vm.spec) for vm in observed.members() if vm.spec.desired is Desired.RUNNING}
    services = [each for each in release.services if not is_auxiliary(each.spec)]
    if not any(each.name in running and each.spec.job is None for each in services):
        return frozenset()
    names = {target_of(each.spec): each.name for each in release.services}
    needs = {}
    for service in release.services:
        needs[service.name] = {names[each.name] for each in service.spec.depends_on if each.name in names}
    needed = reachable(running, needs)
    return frozenset(each.name for each in services if each.name not in needed)
