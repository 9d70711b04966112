"""Decides which services are containers in the app VM.

Services that share a volume or a namespace form a *group*, and any other service is a group of one. The first of these rules
that applies decides for the whole group:

1. If a service cannot be a container, each has its own VM, and a file server has their shared volumes.
2. If a service can only be a container, all are. It is an error if rule 1 applies too.
3. Services that have a file server keep it. Any others that share are containers.
4. Replicas get their own VMs, unless they write to a host directory in common.
5. A deployed service stays where it is, unless its app runs on the host.
6. A service with VM settings of its own gets its own VM.
7. Any other service follows its app.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal

from formation.compose.definition import Grouping
from formation.compose.graph import connected
from formation.compose.history import History
from formation.compose.mapping.draft import Draft
from formation.compose.mapping.extension import Setting
from formation.compose.mapping.key_check import EXTENSION
from formation.compose.mapping.keys import HOOK_KEYS
from formation.compose.mapping.lifecycle import has_replicas, replica_range
from formation.compose.mapping.network.lan_options import requires_lan
from formation.compose.mapping.storage.docker_api import needs_docker_api
from formation.compose.mapping.storage.volume_uses import Use
from formation.core.app import SERVICE_COUNT_MAX
from formation.core.model.workload.host.on_host import OnHost
from formation.core.spec.merged_settings import PLACEMENT_KEYS, STRICTEST, merged
from formation.releases import Capability

DEFAULT_VM = "shared"
"""The top-level `x-formation.vm` of a new app whose files have none."""
_VM_KEYS = ("cpus", "memory", "disk", "apart", "spread", "sleep_after", *PLACEMENT_KEYS, *STRICTEST)


@dataclass(eq=False)
class Layout:
    """`shared` has the uses of each shared volume, and `stated` is the top-level `vm`."""

    drafts: Sequence[Draft]
    shared: Sequence[Sequence[Use]]
    stated: Setting | None
    history: History

    def decide(self) -> None:
        """Set each service's `grouping`."""
        if self.stated is not None and self.history.is_down:
            self.history = replace(self.history, containers=frozenset(), own_vms=frozenset(), served=frozenset())
        if self.history.is_on_host:
            self.history, self.stated = replace(self.history, own_vms=frozenset(), served=frozenset()), None
        links = [[use.mount.draft for use in uses] for uses in self.shared]
        links += [[draft, *draft.implied_dependencies.values()] for draft in self.drafts]
        groups = connected(self.drafts, links)
        is_whole = self._is_whole([group[0] for group in groups if len(group) == 1])
        # Where placements conflict, the containers that exist and the services that share have precedence.
        for group in sorted(groups, key=lambda group: (group[0].name not in self.history.containers, len(group) == 1)):
            self._decide_group(group, is_whole=is_whole)

    def _is_whole(self, single: Sequence[Draft]) -> bool:
        """Whether new services join the app VM. The deployed ones that could run in either place show the app's layout."""
        free = [draft for draft in single if not (self._obstacle(draft) or self._requirement(draft) or _why_own_vm(draft))]
        names = {draft.name for draft in free if not self._common_folder(draft)}
        wanted = DEFAULT_VM if self.stated is None else self.stated.value
        if names & self.history.containers:
            actual = "shared"
        else:
            actual = "own" if names & self.history.own_vms or self.history.served else wanted
        if self.stated is not None and actual != wanted and free:
            command = f"formation app regroup {free[0].app}{' --separate' if wanted == 'own' else ''}"
            message = f"{EXTENSION}.vm does not change a deployed app; to apply it: {command}"
            free[0].findings.warn(self.stated.node.location, message)
        return bool(actual == "shared")

    def _decide_group(self, group: Sequence[Draft], *, is_whole: bool) -> None:
        obstacles = {draft: why for draft in group if (why := self._obstacle(draft) or self._misplaced(draft, group))}
        is_required = any(map(self._requirement, group))
        is_wanted = is_required or self._prefers_app_vm(group, is_whole=is_whole)
        for draft, why in obstacles.items():
            if is_required or (len(group) > 1 and draft.own_setting("vm") == "own"):
                place = "on the host" if self.history.is_on_host else "in the app VM"
                message = f"it must run {place} because {self._reason(draft, group)}, but cannot because {why}"
                draft.error(draft.node, message, "remove one of the two causes")
        for draft in group:
            if is_wanted and not obstacles:
                reason = self._reason(draft, group)
            elif is_wanted:
                reason = obstacles.get(draft) or f"it shares files with {next(iter(obstacles)).name}, which needs its own"
            else:
                reason = _why_own_vm(draft) if is_whole else ""
            required_vm: Literal["shared", "own"] | None = "shared" if is_required else draft.own_setting("vm")
            draft.grouping = Grouping(is_container=is_wanted and not obstacles, reason=reason, required_vm=required_vm)

    def _prefers_app_vm(self, group: Sequence[Draft], *, is_whole: bool) -> bool:
        history, names = self.history, {draft.name for draft in group}
        if len(group) > 1:
            return bool(names & history.containers) or not names & history.served
        if names & history.containers and not has_replicas(group[0]):
            return True
        if names & history.own_vms:
            return False
        return bool(self._common_folder(group[0])) or (is_whole and not _why_own_vm(group[0]))

    def _obstacle(self, draft: Draft) -> str:
        """Return why a service cannot be a container."""
        if older := self.history.nodes_without_app_vms:
            return f"{older[0]} runs a version before {Capability.APP_VMS.since}"
        low, high = replica_range(draft)
        obstacles = (
            (draft.own_setting("vm") == "own", f"it sets {EXTENSION}.vm to own"),
            (low != high, "it scales automatically"),
            (high > 1 and any(draft.name in other.implied_dependencies for other in self.drafts), "it has replicas"),
            (high > 1 and any(each.volume for each in draft.copied), "each of its replicas would copy files into one volume"),
            (draft.setting("gpus"), "it has a GPU"),
            (len(self.drafts) >= SERVICE_COUNT_MAX - 1, f"the app has {len(self.drafts)} services"),
        )
        return next((text for applies, text in obstacles if applies), self.history.obstacles.get(draft.name, ""))

    def _misplaced(self, draft: Draft, group: Sequence[Draft]) -> str:
        together = [*(each for each in self.drafts if each.grouping.is_container), *group]
        others = (each.own_setting("apart") for each in together if each is not draft)
        if len(group) == 1 and (name := draft.own_setting("apart")) and name in others:
            return f"another service is also in its group {name}"
        for key in (key for key in PLACEMENT_KEYS if key in draft.settings):
            if merged(key, [each.setting(key) for each in together if key in each.settings]) is None:
                return f"no node meets both its {key} and that of the other services"
        return ""

    def _reason(self, draft: Draft, group: Sequence[Draft]) -> str:
        """Return why a service belongs in the app VM, whatever the layout of its app."""
        if why := self._requirement(draft):
            return why
        if user := next((each for each in group if draft.name in each.implied_dependencies), None):
            return f"{user.name} uses its {'namespace' if draft in user.namespaces.values() else 'volumes'}"
        for uses in self.shared:
            if own := next((use for use in uses if use.mount.draft is draft), None):
                other = next(use.mount.draft for use in uses if use.mount.draft is not draft)
                return f"it shares {own.origin} with {other.name}"
        return self._common_folder(draft)

    def _common_folder(self, draft: Draft) -> str:
        """Name a host directory that it and another service or replica write to, because locks hold only within one VM."""
        if has_replicas(draft) and (folder := next((each for each in draft.folders if not each.is_read_only), None)):
            return f"its replicas share {folder.path}"
        written = {share.name: share.path for share in draft.fields.get("shares", ()) if not share.is_read_only}
        for other in self.drafts if written else ():
            if other is draft or other.name in self.history.own_vms or self._obstacle(other):
                continue
            for share in other.fields.get("shares", ()):
                if share.name in written and not share.is_read_only:
                    return f"it shares {written[share.name]} with {other.name}"
        return ""

    def _requirement(self, draft: Draft) -> str:
        """Return why a service can only be a container."""
        reasons = [f"its {key} is that of {other.name}" for key, other in draft.namespaces.items()]
        reasons += [f"it mounts the volumes of {other.name}" for other, _ in draft.volumes_from]
        reasons += [f"it mounts {each.volume.source}" for each in draft.nas_mounts]
        reasons += [f"it uses {each.source}" for each in draft.serial_devices]
        reasons += ["it uses its host"] if draft.host != OnHost() else []
        reasons += [f"it has {key} hooks" for key in HOOK_KEYS if draft.node.value_at(key)]
        reasons += ["it uses the Docker socket"] if needs_docker_api(draft) else []
        reasons += ["it has an address on the LAN"] if requires_lan(draft) else []
        reasons += [f"it sets {EXTENSION}.vm to shared"] if draft.own_setting("vm") == "shared" else []
        # A file server has only the volumes of several services.
        servable = {use.volume for uses in self.shared for use in uses}
        if has_replicas(draft) and any(each.name not in servable for each in draft.fields.get("volumes", ())):
            reasons.append("its replicas share a volume")
        return next(iter(reasons), "")


def _why_own_vm(draft: Draft) -> str:
    """Return why a service that shares nothing gets its own VM."""
    if has_replicas(draft):
        return "it has replicas"
    return next((f"it sets {EXTENSION}.{key}" for key in _VM_KEYS if draft.own_setting(key) is not None), "")
