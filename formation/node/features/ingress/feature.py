"""The proxy that serves published hostnames and ports."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial

import msgspec

from formation.core.clock import NS_PER_S
from formation.core.model.saved_settings import SavedDomain, SavedSettings
from formation.net.ingress.certificates import validity_of
from formation.net.ingress.service import IngressService
from formation.net.rotation.watcher import Watcher
from formation.node.feature import Feature
from formation.node.features.ingress.api import IngressApi
from formation.node.features.ingress.domains import DomainsApi
from formation.node.features.ingress.role import IngressRoles
from formation.node.observability.prometheus import MetricSnapshot, counter, gauge
from formation.node.owner.problem import Problem
from formation.node.owner.settings import OwnerSettings
from formation.node.queries.local import LocalNode
from formation.node.queries.problems import START_DELAY_S, certificate_problem
from formation.supervision import Service, Task, TaskStatus

INGRESS_OPEN = gauge("formation_ingress_open", "Open ingress connections, to clients and to guests.")
INGRESS_CONNECTIONS = counter("formation_ingress_connections_total", "Connections accepted by the ingress.")
INGRESS_REQUESTS = counter("formation_ingress_requests_total", "HTTP requests received by the ingress.")
INGRESS_REFUSED = counter("formation_ingress_refused_total", "Connections and requests rejected by the ingress.")


def ingress_feature(
    local: LocalNode, ingress: IngressService, api: IngressApi, rotation: Watcher, owners: OwnerSettings
) -> Feature:
    """Declare the feature."""
    roles = IngressRoles(local, ingress, owners)
    return Feature(
        name="ingress",
        host_tasks=[Task("ingress role", roles.run)],
        port_tasks=[Service("ingress", partial(_serve, local, ingress, rotation))],
        routes=(*api.routes(), *DomainsApi(local, ingress, owners).routes(), *roles.routes()),
        problems=[partial(_ingress, local, ingress)],
        settings=[partial(_add_domains, ingress), roles.add_to],
        metrics=[partial(_put_ingress, ingress)],
    )


def _add_domains(ingress: IngressService, saved: SavedSettings, account: str, _app: str) -> SavedSettings:
    domains = tuple(
        SavedDomain(name=each.name, provider=each.provider, credentials=each.credentials, sets_address=bool(each.address))
        for each in ingress.domains.all()
        if each.account == account
    )
    return msgspec.structs.replace(saved, domains=domains)


async def _serve(local: LocalNode, ingress: IngressService, rotation: Watcher, *, task_status: TaskStatus[None]) -> None:
    await rotation.wait_heard({vm.placement.node_id for vm in local.state.view.vms() if vm.placement is not None})
    await ingress.run(task_status=task_status)


def _ingress(local: LocalNode, ingress: IngressService) -> Iterator[Problem]:
    now_s = local.clock.now_ns() / NS_PER_S
    for certificate in ingress.served_certificates:
        begins_s, ends_s = validity_of(certificate.pem)
        if problem := certificate_problem(certificate.hosts, begins_s=begins_s, ends_s=ends_s, now_s=now_s):
            # A certificate that serves several accounts is one of the operator's files.
            account, *others = set(map(ingress.publisher_of, certificate.hosts))
            yield problem if others else replace(problem, account=account)
    for what, why in ingress.problems().items():
        text = f"ingress: {what}: {why}"
        yield Problem(
            kind="ingress",
            subject=what,
            text=text,
            hint="formation doctor",
            account=ingress.account_of_problem(what),
            delay_s=START_DELAY_S,
            is_expected=True,
        )


def _put_ingress(ingress: IngressService, snapshot: MetricSnapshot) -> None:
    report = ingress.report
    snapshot.put(INGRESS_OPEN, report.open_count)
    snapshot.put(INGRESS_CONNECTIONS, report.connection_count)
    snapshot.put(INGRESS_REQUESTS, report.request_count)
    snapshot.put(INGRESS_REFUSED, report.refused_count)
