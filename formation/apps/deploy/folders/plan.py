"""Plans an app's host folders: the node that each service is tied to, and the offers that this node has yet to make.

A service requires its node's id, because another machine may have other files under the same path.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from pathlib import Path

from formation.api.apps import LIST_FOLDERS, OFFER_FOLDER, OfferResult, ShownFolders
from formation.apps.deploy.data.history import as_deployed
from formation.apps.deploy.folders.backups import plan_folder_backups
from formation.apps.deploy.folders.kinds import KindPlan
from formation.apps.engine.session import AppSession
from formation.apps.planning.contents import services_of
from formation.apps.planning.observed import Observed
from formation.apps.planning.steps import Problem
from formation.client.backups.folders import choose_folder, choose_kind
from formation.client.intents import Account
from formation.client.vms.restriction import resolve_only_on
from formation.compose.definition import AppDefinition, HostFolder, ServiceDefinition
from formation.core.errors import ConflictError, DeniedError, HostError, NotFoundError, UsageError
from formation.core.model.restriction import permits
from formation.core.share import NODE_ID_LABEL, ShareSpec, folder_share_name, lacking_share, offer_command, share_label

_ALTERNATIVE = "or keep the files in a volume with `data` in x-formation.mounts"


@dataclass(frozen=True, slots=True, kw_only=True)
class FolderPlan:
    """What an app's host folders need."""

    app: AppDefinition
    """The app, with each service that has a folder tied to its node."""
    offers: tuple[HostFolder, ...] = ()
    """What the connected node would offer."""
    refused: frozenset[Path] = frozenset()
    """The directories that this user cannot have offered. One whose disk is only not mounted is not among them."""
    backed_up: tuple[str, ...] = ()
    """The shares that would be added to the backups."""
    kinds: KindPlan = field(default_factory=KindPlan)
    questions: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    problems: tuple[Problem, ...] = ()

    @property
    def pending(self) -> frozenset[str]:
        """The names of the shares that a placement preview should take as offered."""
        return frozenset(folder_share_name(path) for path in _sources(self.app))


def plan_folders(session: AppSession, app: AppDefinition, observed: Observed) -> FolderPlan:
    """Choose the nodes of an app's host folders, and check the offers that are needed. Nothing is changed."""
    if not any(service.folders for service in app.services):
        return FolderPlan(app=app)
    try:
        shown = session.api.fetch(LIST_FOLDERS)
    except NotFoundError:
        problem = Problem("host folders need version 0.3.0 on the connected node", f"upgrade it, {_ALTERNATIVE}")
        return FolderPlan(app=app, problems=(problem,))
    planner = _Planner(session, observed, shown)
    services = tuple(planner.tie(service) if service.folders else service for service in app.services)
    offers = tuple(planner.check_offers())
    app = dataclasses.replace(app, services=services)
    backups = plan_folder_backups(session, app, observed)
    return FolderPlan(
        app=app,
        backed_up=backups.added,
        offers=offers,
        refused=frozenset(planner.refused),
        questions=tuple(planner.questions),
        notes=(*dict.fromkeys(planner.notes), *backups.notes),
        problems=tuple(planner.problems),
    )


def replaceable_folders(
    session: AppSession, loaded: AppDefinition, observed: Observed, paths: Iterable[Path]
) -> frozenset[Path]:
    """Return those of an app's host folders that can be volumes instead, as in version 0.2.0.

    Such a directory is empty, and neither the files nor a release have given it a kind. No node offers it in any way, because
    it may have files there.
    """
    labels = set(chain.from_iterable(observed.node_labels.values()))
    unoffered = frozenset(path for path in paths if share_label(folder_share_name(path), session.owner) not in labels)
    if not unoffered:
        return unoffered
    try:
        app = as_deployed(loaded, observed, unoffered=unoffered)
    except UsageError:
        # A service cannot have that many volumes, or none at all.
        return frozenset()
    return unoffered & (_sources(as_deployed(loaded, observed)) - _sources(app))


def _sources(app: AppDefinition) -> set[Path]:
    folders = chain.from_iterable(service.folders for service in app.services)
    return {folder.source for folder in folders}


def offer_folders(session: AppSession, plan: FolderPlan) -> None:
    """Make a confirmed plan's offers, record its choices, and return once placement can see the offers."""
    account = Account(session.api, lambda: session.signer)
    for share in dict.fromkeys((*plan.backed_up, *plan.kinds.included)):
        choose_folder(account, share, is_included=True)
    for share, kind in plan.kinds.kinds.items():
        choose_kind(account, share, kind)
    for folder in plan.offers:
        _offer(session, folder, is_preview=False)


class _Planner:
    def __init__(self, session: AppSession, observed: Observed, shown: ShownFolders) -> None:
        self._session, self._observed = session, observed
        self._here, self._may_offer = shown["node_id"], shown["may_offer"]
        self._missing = {row["share"]: row["missing"] for row in shown["folders"] if row["account"] == session.owner}
        self._needed: dict[tuple[str, Path], HostFolder] = {}
        self.questions: list[str] = []
        self.notes: list[str] = []
        self.problems: list[Problem] = []
        self.refused: set[Path] = set()

    def tie(self, service: ServiceDefinition) -> ServiceDefinition:
        """Return the service with its node, and note what that node does not offer."""
        before = _tied_node(self._observed, service.name)
        if not (node_id := self._choose(service, before)):
            self.refused.update(each.source for each in service.folders)
            return service
        name = self._name(node_id)
        paths = ", ".join(dict.fromkeys(str(each.source) for each in service.folders))
        if before not in ("", node_id):
            self.questions.append(f"{service.name} would use {paths} on {name}, no longer those on {self._name(before)}")
        self.notes.append(f"{service.name} runs only on {name}, where it uses {paths} in place")
        for folder in service.folders:
            known = self._needed.get((node_id, folder.source))
            why_missing = self._missing.get(folder_share_name(folder.source))
            if not self._offers(node_id, (folder,)) and (known is None or known.is_read_only):
                self._needed[node_id, folder.source] = folder
            elif node_id == self._here and why_missing:
                self.notes.append(f"{service.name} will wait for {folder.source}: {why_missing}")
        require = {**service.fields.get("require", {}), NODE_ID_LABEL: node_id}
        return dataclasses.replace(service, fields={**service.fields, "require": require})

    def check_offers(self) -> Iterator[HostFolder]:
        """Yield the offers that the user can make."""
        for (node_id, path), folder in self._needed.items():
            name = self._name(node_id)
            access = "read" if folder.is_read_only else "write"
            command = offer_command(str(path), self._session.owner, is_read_only=folder.is_read_only)
            if node_id != self._here or not self._may_offer:
                message = f"{name} does not give your account {access} access to {path}"
                self.problems.append(Problem(message, f"have its operator run this there: {command}; {_ALTERNATIVE}"))
                self.refused.add(path)
                continue
            try:
                owners = _offer(self._session, folder, is_preview=True)["owners"]
            except (ConflictError, DeniedError, HostError, NotFoundError, UsageError) as exc:
                hint = f"run: sudo {command}" if exc.hint.endswith("sudo") else exc.hint
                self.problems.append(Problem(exc.message, f"{hint}; {_ALTERNATIVE}"))
                if not isinstance(exc, ConflictError):
                    self.refused.add(path)
                continue
            creates = "creates and " if folder.is_new else ""
            self.questions.append(f"this {creates}gives the app {access} access to {path} on {name}")
            if owners:
                self.notes.append(f"{path}: {owners}")
            yield folder

    def _choose(self, service: ServiceDefinition, before: str) -> str:
        """Prefer the service's previous node, then this machine if it has the folders, then a node that offers them."""
        only_on = resolve_only_on(self._session.api, service.fields.get("only_on", ()))
        required = service.fields.get("require", {}).items()
        usable = []
        for node_id, labels in self._observed.node_labels.items():
            if labels["hypervisor"] and permits(only_on, node_id) and required <= labels.items():
                usable.append(node_id)
        if before in usable:
            return before
        offering = [node_id for node_id in usable if self._offers(node_id, service.folders)]
        is_present = all(each.is_new or os.path.exists(each.source) for each in service.folders)
        is_local = self._may_offer and not self._session.api.ssh and is_present
        if self._here in usable and (is_local or self._here in offering or not offering):
            return self._here
        choices = offering or usable
        if len(choices) == 1:
            return choices[0]
        count = "several nodes" if choices else "no node"
        hint = "name one in its x-formation: `require: {node: NAME}`"
        self.problems.append(Problem(f"{count} could run {service.name} with its host folders", hint))
        return ""

    def _offers(self, node_id: str, folders: Sequence[HostFolder]) -> bool:
        shares = (
            ShareSpec(name=folder_share_name(one.source), path=one.path, is_read_only=one.is_read_only) for one in folders
        )
        return not lacking_share(shares, self._observed.node_labels[node_id], owner=self._session.owner)

    def _name(self, node_id: str) -> str:
        return self._observed.node_labels.get(node_id, {}).get("node", "a node that has left")


def _offer(session: AppSession, folder: HostFolder, *, is_preview: bool) -> OfferResult:
    body = {"path": str(folder.source), "account": session.owner, "is_read_only": folder.is_read_only, "is_preview": is_preview}
    return session.api.post(OFFER_FOLDER, body=body | ({"may_create": True} if folder.is_new else {}))


def _tied_node(observed: Observed, service: str) -> str:
    """Return the node whose folders a service uses, or used before the app was taken down."""
    earlier = [each.spec for each in services_of(reversed(observed.releases)) if each.name == service]
    specs = [vm.spec for vm in observed.members(service)] or earlier
    return next((spec.require.get(NODE_ID_LABEL, "") for spec in specs), "")
