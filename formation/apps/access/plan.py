"""Plans an app's permissions: which of its requests are allowed, which this user can allow, and which stay unmet."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path

from formation.api.apps import NodeAccess, ShownAccess
from formation.apps.access.permissions import change_access, connected_node, get_access, how_to_allow
from formation.apps.engine.progress import Reporter
from formation.apps.engine.session import AppSession
from formation.apps.planning.observed import Observed
from formation.apps.planning.steps import Problem
from formation.compose.definition import AccessRequest
from formation.core.app import ServiceRelease
from formation.core.model.workload.host.access import (
    HOST_KERNEL,
    LAN,
    PERMISSION_COUNT_MAX,
    READ_PREFIX,
    describe_permission,
    is_covered,
    is_device,
    is_for_host,
    is_local,
)
from formation.core.model.workload.host_rights import host_permissions
from formation.core.spec import VmSpec
from formation.core.spec.access import required_access
from formation.releases import Capability


@dataclass(frozen=True, slots=True, kw_only=True)
class Need:
    """A permission that some of an app's services ask for."""

    permission: str
    reason: str
    is_required: bool


@dataclass(slots=True, kw_only=True)
class AccessPlan:
    """What becomes of an app's needs."""

    actions: dict[Need, str] = field(default_factory=dict)
    """Each is `keep`, `allow` or `lack`."""
    is_reset: bool = False
    """The permissions of another project with the same name are withdrawn."""
    questions: tuple[str, ...] = ()
    warnings: list[str] = field(default_factory=list)
    problems: list[Problem] = field(default_factory=list)

    @property
    def granted(self) -> list[Need]:
        """What applying the plan allows."""
        return [need for need, action in self.actions.items() if action == "allow"]

    @property
    def has_optional(self) -> bool:
        """Whether it allows something without which the app can be deployed."""
        return not all(need.is_required for need in self.granted)

    @property
    def has_required(self) -> bool:
        """Whether it allows something without which the app cannot be deployed."""
        return any(need.is_required for need in self.granted)

    def rows(self) -> list[dict[str, object]]:
        """Return the needs as a plan shows them."""
        return [
            {"permission": need.permission, "action": action, "reason": need.reason, "is_required": need.is_required}
            for need, action in self.actions.items()
        ]


def needs_of_files(requests: Iterable[AccessRequest]) -> list[Need]:
    """Return what an app's files ask for."""
    needs = []
    for request in requests:
        reason = f"{request.service}, for {request.origin} ({request.location.path.name}:{request.location.line})"
        needs.append(Need(permission=request.permission, reason=reason, is_required=request.is_required))
    return needs


def needs_of_release(services: Iterable[ServiceRelease]) -> list[Need]:
    """Return what a release requires. It does not record its optional requests."""
    needs: list[Need] = []
    for service in services:
        needs += [Need(permission=each, reason=service.name, is_required=True) for each in required_access(service.spec)]
    return needs


def needs_on_host(specs: Collection[VmSpec]) -> list[Need]:
    """Return what an app needs to stay on the host's kernel when it changes machines. Without that, it runs in a VM."""
    if not any(spec.is_app_vm and spec.on_host for spec in specs):
        return []
    permissions = (each for spec in specs if spec.runs_in and spec.guest for each in host_permissions(spec.guest))
    return [Need(permission=each, reason="it ran on the host", is_required=False) for each in dict.fromkeys(permissions)]


def plan_access(
    session: AppSession,
    needs: Sequence[Need],
    observed: Observed,
    placement: Mapping[str, Collection[str]],
    *,
    may_grant: bool = True,
    declines_optional: bool = False,
    is_other_project: bool = False,
    may_grant_host: bool = True,
) -> AccessPlan:
    """Compare an app's needs with what the nodes in `placement` allow, or else the connected one. Nothing is changed."""
    if not (needs or is_other_project):
        return AccessPlan()
    names = set(chain.from_iterable(placement.values()))
    node_ids = [node_id for node_id, labels in observed.node_labels.items() if labels["node"] in names]
    shown = get_access(session.api, session.owner, session.name, node_ids=node_ids)
    planner = _Planner(session, shown, node_ids, is_other_project=is_other_project)
    # Of several needs for one permission, a required one counts.
    unique: dict[str, Need] = {}
    for need in (*sorted(needs, key=lambda need: not need.is_required), *planner.inherited):
        unique.setdefault(need.permission, need)
    is_on_host = HOST_KERNEL in unique
    for need in unique.values():
        is_barred = not may_grant_host and (is_for_host(need.permission) or (is_on_host and is_local(need.permission)))
        planner.decide(need, may_grant=may_grant and not is_barred and (need.is_required or not declines_optional))
    return planner.finish()


def apply_access(session: AppSession, plan: AccessPlan, report: Reporter) -> bool:
    """Allow what a confirmed plan lists, warn about the rest, and return whether anything has changed."""
    for warning in plan.warnings:
        report("warning", "", warning)
    if not (plan.granted or plan.is_reset):
        return False
    allow = [need.permission for need in plan.granted]
    change_access(session.api, lambda: session.signer, session.name, owner=session.owner, allow=allow, is_reset=plan.is_reset)
    return True


class _Planner:
    def __init__(
        self, session: AppSession, shown: ShownAccess | None, node_ids: Collection[str], *, is_other_project: bool
    ) -> None:
        self._session = session
        self._plan = AccessPlan()
        self._lacking: list[str] = []
        self._hosts: list[NodeAccess] = []
        self.inherited: list[Need] = []
        if shown is None:
            self._why_unknown = f"the connected node runs a version before {Capability.APP_ACCESS.since}"
            return
        self._why_unknown = "; ".join(f"{name} cannot tell, because {why}" for name, why in shown["unknown"].items())
        self._here = connected_node(shown)
        self._is_local, self._is_root = shown["is_local"], shown.get("is_root", False)
        self._private_paths = shown.get("private_paths", [])
        possible = [each for each in shown["nodes"] if each["node_id"] in (node_ids or [shown["node_id"]])]
        self._hosts = [each for each in possible if each["has_app"]] or possible
        allowed = self._here["allowed"]
        if is_other_project and allowed and all(self._can_grant(each, self._here) for each in allowed):
            self._plan.is_reset = True
            reason = "the app had it when it was deployed from another directory"
            self.inherited = [Need(permission=each, reason=reason, is_required=False) for each in allowed]

    def decide(self, need: Need, *, may_grant: bool) -> None:
        """Choose the action for a need. One possible node is enough, because a new VM prefers a node that allows it."""
        plan, permission = self._plan, need.permission
        subject = f"{self._session.name} cannot {describe_permission(permission)}"
        able = [each for each in self._hosts if permission not in each["obstacles"]]
        if is_for_host(permission) and self._plan.problems:
            return
        is_denied = not need.is_required and any(is_covered(permission, each["denied"]) for each in able)
        plan.actions[need] = "lack"
        if not self._hosts:
            plan.warnings.append(f"{self._session.name} may lack the permission {permission}: {self._why_unknown}")
        elif not able:
            node = self._nearest_host()
            message = f"{subject} on {node['name']}: {node['obstacles'][permission]}"
            if need.is_required:
                plan.problems.append(Problem(message, "run it on another node, or change its file"))
            else:
                plan.warnings.append(message)
        elif any(self._has(permission, each) for each in able):
            plan.actions[need] = "keep"
        elif is_denied:
            return
        elif may_grant and self._has_room() and any(self._can_grant(permission, each) for each in able):
            plan.actions[need] = "allow"
        elif need.is_required:
            plan.problems.append(Problem(f"{subject} without permission", self._hint(able[0], [permission])))
        else:
            self._lacking.append(permission)

    def finish(self) -> AccessPlan:
        plan, name = self._plan, self._session.name
        if granted := [need.permission for need in plan.granted]:
            is_shared = self._here["is_owned"] and not all(map(is_local, granted))
            plan.questions = (f"on {'your nodes' if is_shared else self._here['name']}, this lets {name} {_listed(granted)}",)
            if exposing := exposing_paths(granted, self._private_paths):
                plan.questions += (f"through {exposing[0]}, it can reach the node's keys or socket, and so all of your apps",)
        if self._lacking:
            hint = self._hint(self._nearest_host(), self._lacking)
            plan.warnings.append(f"{name} may not {_listed(self._lacking, 'or')}; {hint}")
        return plan

    def _nearest_host(self) -> NodeAccess:
        return self._here if self._here in self._hosts else self._hosts[0]

    def _has(self, permission: str, node: NodeAccess) -> bool:
        is_withdrawn = self._plan.is_reset and self._can_grant(permission, node)
        allowed = [] if is_withdrawn else node["allowed"]
        if any(permission.partition(":")[0] in each["addresses"] for each in self._hosts):
            # `lan` leaves out the node on which the app runs.
            allowed = [each for each in allowed if each.partition(":")[0] != LAN]
        return is_covered(permission, (*allowed, *node["vm_reach"]))

    def _has_room(self) -> bool:
        return len(self._plan.granted) + (0 if self._plan.is_reset else len(self._here["allowed"])) < PERMISSION_COUNT_MAX

    def _can_grant(self, permission: str, node: NodeAccess) -> bool:
        is_shared = self._here["is_owned"] and node["is_owned"] and not is_local(permission)
        is_entitled = self._is_root if is_for_host(permission) else self._is_local
        return is_shared or (is_entitled and node is self._here)

    def _hint(self, node: NodeAccess, permissions: Collection[str]) -> str:
        return how_to_allow(node, self._session.name, permissions, owner=self._session.owner)


def exposing_paths(permissions: Iterable[str], private_paths: Iterable[str]) -> list[str]:
    """Return the paths among permissions that overlap the node's own on this machine. A disk may have those too."""
    private = [Path(os.path.realpath(each)) for each in private_paths]
    exposing = []
    for path in (each.removeprefix(READ_PREFIX) for each in permissions):
        real = Path(os.path.realpath(path))
        is_overlapping = path.startswith("/") and any(
            each.is_relative_to(real) or real.is_relative_to(each) for each in private
        )
        if is_overlapping or path == "/dev" or (is_device(path) and any(map(Path.is_block_device, (real, *real.rglob("*"))))):
            exposing.append(path)
    return exposing


def _listed(permissions: Iterable[str], conjunction: str = "and") -> str:
    *others, last = map(describe_permission, permissions)
    return f"{', '.join(others)}, {conjunction} {last}" if others else last
