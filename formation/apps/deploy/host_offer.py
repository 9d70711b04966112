"""Offers to run an app on its node's kernel, where a VM would be emulated or would limit a service."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from formation.apps.access.permissions import connected_node, get_access
from formation.apps.deploy.proposal import AppPlan, HostOffer
from formation.apps.engine.session import AppSession
from formation.compose.definition import AppDefinition
from formation.core.model.workload.host.access import HOST_KERNEL


def with_host_offer(session: AppSession, plan: AppPlan, plan_on_host: Callable[[], AppPlan]) -> AppPlan:
    """Add the offer to a plan of files whose caller has not chosen."""
    app = plan.definition
    if app is None or app.app_vm is None or app.is_on_host or app.wants_host is not None:
        return plan
    return replace(plan, on_host=HostOffer(find_reason=partial(_find_reason, session, app), plan=plan_on_host))


def _find_reason(session: AppSession, app: AppDefinition) -> str:
    """Return what the app would gain; empty if nothing, or if this user cannot put it on the connected node's kernel."""
    shown = get_access(session.api, session.owner, session.name)
    if shown is None or not shown.get("is_root") or HOST_KERNEL in connected_node(shown)["obstacles"]:
        return ""
    if app.vm_limitations:
        return f"a VM limits {app.vm_limitations[0].message}"
    node = next(each for each in session.nodes() if each["node_id"] == shown["node_id"])
    return (
        ""
        if not node["hypervisor"].endswith("/tcg")
        else f"{node['name']} has no KVM, so a VM would be emulated and many times slower"
    )
