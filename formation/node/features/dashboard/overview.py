"""The API route behind the first screen of the dashboard and of `formation top`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

import trio

from formation.api.apps import DataPlace, NodePorts
from formation.api.dns import IngressStatus
from formation.api.overview import GET_OVERVIEW, AppOverview, Finding, Overview
from formation.apps.engine.heartbeat import has_runner, resume_command_from
from formation.apps.engine.urls import NodeUrls
from formation.apps.status.app_status import members_of, summarise
from formation.backup.target.drills import gets_drills
from formation.core.app import AppRecord, is_clone
from formation.core.clock import NS_PER_MS
from formation.core.model.workload.clone import original_of
from formation.core.spec import VmRecord
from formation.node.features.dashboard.history import UseHistory, app_key
from formation.node.http.route import ApiRoute, RouteRequest, json_route
from formation.node.queries.drills import list_drills
from formation.node.queries.local import LocalNode
from formation.node.queries.overview import (
    NOT_FOR_CLONES,
    TargetPlaces,
    copy_finding,
    restore_finding,
    state_finding,
    summary_finding,
)
from formation.node.queries.state import StateQueries
from formation.node.queries.status import StatusReport
from formation.node.queries.vms import VmViews
from formation.p2p.kad.wire import role_key
from formation.state.service import Level

# Screens poll every few seconds, but a search for an ingress node asks other nodes.
INGRESS_SEARCH_INTERVAL_S, INGRESS_SEARCH_TIMEOUT_S = 60.0, 2.0


class Backups(Protocol):
    """What the feature for backups adds to the overview."""

    def locations(self, account: str) -> TargetPlaces:
        """Return an account's targets on all nodes."""

    def finding(self, app: AppRecord, targets: TargetPlaces, now_ms: int) -> Finding:
        """Describe an app's newest backup."""

    def data_places(self, app: AppRecord, targets: TargetPlaces) -> list[DataPlace]:
        """Return the places in which an app keeps data."""


class OverviewApi:
    """Handler for the route."""

    def __init__(
        self,
        local: LocalNode,
        vm_views: VmViews,
        status: StatusReport,
        get_ingress: Callable[[RouteRequest], Awaitable[IngressStatus]],
        get_ports: Callable[[RouteRequest], Awaitable[NodePorts]],
        backups: Backups,
    ) -> None:
        self._status, self._get_ingress, self._get_ports = status, get_ingress, get_ports
        self._local = local
        self._vm_views = vm_views
        self._backups = backups
        self.history = UseHistory()
        self._ingress_nodes: list[str] = []
        self._search_due_s = float("-inf")

    def routes(self) -> tuple[ApiRoute, ...]:
        """Return the HTTP routes."""
        return (json_route(GET_OVERVIEW, self.get_overview),)

    async def get_overview(self, request: RouteRequest) -> Overview:
        """Get the apps with their URLs, copies, backups and use, and all warnings. A user's account gets only its own apps."""
        local, owner = self._local, request.viewer
        ingress = await self._get_ingress(request)
        if ingress["published"] and not ingress["is_ingress"] and trio.current_time() >= self._search_due_s:
            self._search_due_s = trio.current_time() + INGRESS_SEARCH_INTERVAL_S
            with trio.move_on_after(INGRESS_SEARCH_TIMEOUT_S):
                self._ingress_nodes = list(await local.p2p.find_providers(role_key("ingress"), count_max=1))
        ports = await self._get_ports(request)
        # The URLs are those that `app show` prints on another device.
        urls = NodeUrls(ingress, ports, ingress_nodes=self._ingress_nodes.copy, client_host=ports["address"])
        status, now_ms = self._status.summary(owner), local.clock.now_ns() // NS_PER_MS
        members: dict[str, list[VmRecord]] = {}
        for vm in sorted((vm for vm in local.state.view.vms() if owner in ("", vm.owner)), key=lambda vm: vm.spec.name):
            members.setdefault(app_key(vm.owner, vm.spec.app.app) if vm.spec.app else "", []).append(vm)
        # The clone of a drill or a rehearsal is gone within minutes, and may well fail.
        records = [
            app for app in local.state.view.apps() if owner in ("", app.owner) and not (is_clone(app) and original_of(app.name))
        ]
        # Finding an account's targets reads all of its values, of which each app adds some.
        accounts = {app.owner for app in records}
        targets = {account: self._backups.locations(account) for account in accounts}
        apps = [
            self._app(urls, app, targets[app.owner], members.get(app_key(app.owner, app.name), []), now_ms) for app in records
        ]
        drills = {account: list_drills(local, account) for account in targets}
        failing = {(each.get("owner"), each.get("app")) for each in status["warnings"] if each.get("kind") == "service"}
        for record, app in zip(records, apps, strict=True):
            # A service in a crash loop runs for a moment each time.
            if (record.owner, record.name) in failing and app["state"]["tone"] == "good":
                app["state"] = Finding(tone="bad", text="degraded", hint="")
            if is_clone(record):
                app["copy"] = app["backup"] = NOT_FOR_CLONES
            elif targets[record.owner] and gets_drills(record):
                own = [row for row in drills[record.owner] if row["app"] == record.name]
                app["restore"] = restore_finding(own, targets[record.owner][0][1])
        apps.sort(key=lambda app: (app["state"]["tone"] != "bad", not app["vms"], app["name"]))
        others = [vm.vm_id for vm in members.get("", ()) if vm.vm_id in self.history]
        own_apps = [app for app in apps if owner or local.household.includes(app["owner"])]
        is_level = status["state"]["is_level"] or not any(peer["connected"] for peer in status["peers"])
        return {
            "summary": summary_finding(own_apps, status["warnings"], is_level=is_level),
            "warnings": status["warnings"],
            "apps": apps,
            "vm_use": {vm_id: self.history.series(vm_id, now_ms // 1000) for vm_id in others},
        }

    def _app(self, urls: NodeUrls, app: AppRecord, targets: TargetPlaces, members: list[VmRecord], now_ms: int) -> AppOverview:
        vms = [self._vm_views.show(vm) for vm in members]
        resume = resume_command_from(partial(StateQueries(self._local).value, app.owner, level=Level.CERTIFIED), app, now_ms)
        if has_runner(app, self._local.state.view.workflows()):
            resume = ""
        summary = summarise(app, vms, resume=resume)
        states = {vm["vm_id"]: state_finding(vm["state"], vm["reason"]) for vm in members_of(summary)}
        state = state_finding(summary["state"], resume)
        if any(each["tone"] == "bad" for each in states.values()):
            state["tone"] = "bad"
        return {
            "name": app.name,
            "owner": app.owner,
            "state": state,
            "vms": states,
            "urls": [{"url": each.url, "remark": each.remark} for each in urls.of_app(app.owner, vms)],
            "copy": copy_finding(vms, now_ms),
            "backup": self._backups.finding(app, targets, now_ms),
            "use": self.history.series(app_key(app.owner, app.name), now_ms // 1000),
            "data": self._backups.data_places(app, targets),
        }
