"""What a plan says about updaters that are left out, and about labels that no proxy reads. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator

from formation.client.apps.planning.observed import Observed
from formation.compose.definition import AppDefinition
from formation.core.spec.layout import options_of

_PROXY_LABEL = re.compile(r"traefik\.(http|tcp|udp)\.|caddy([._]|$)")


def updater_questions(app: AppDefinition, observed: Observed) -> Iterator[str]:
    """Yield a question for each updater that no earlier `up` has left out."""
    confirmed = observed.project_names.left_out if observed.project_names else ()
    for name in app.project_names.left_out if app.project_names else ():
        if name not in confirmed and name not in app.inactive_services:
            yield f"the updater {name} would be left out; formation app updates turns on unattended updates in its place"


def proxy_notes(app: AppDefinition, observed: Observed) -> Iterator[str]:
    """Yield a note if services have a proxy's labels, but no service of the account has a Docker socket."""
    options = [*(each.container for each in app.services), *(options_of(vm.spec) for vm in observed.vms.values())]
    labelled = [each.name for each in app.services if any(map(_PROXY_LABEL.match, each.private.labels or ()))]
    if labelled and not any(each and each.docker_sockets for each in options):
        yield f"no reverse proxy reads the labels of {', '.join(labelled)} yet; deploy yours too, or set x-formation.hostname"
