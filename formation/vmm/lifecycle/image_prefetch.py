"""Prefetches what a recovery needs: a second copy of each image in use, and the image of each point that this node holds."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial

import structlog
import trio

from formation.core.app import AppRecord, Outcome
from formation.core.errors import FormationError
from formation.core.ids import Digest, NodeId
from formation.core.model.restriction import permits
from formation.core.spec import VmRecord
from formation.core.spec.architectures import images_of, offered_architecture
from formation.vmm.allocator.placement import Placer
from formation.vmm.allocator.scoring import weight
from formation.vmm.dependencies import Pack, State
from formation.vmm.lifecycle.provisioner import FETCH_DEADLINE_S

log = structlog.get_logger(__name__)

POLL_S = 3.0
# A provider may be busy or down. After a success, the state must first list this node as one.
PREFETCH_PAUSE_S = 60.0


async def prefetch_images(node_id: NodeId, state: State, pack: Pack, placer: Placer) -> None:
    """Fetch one image at a time, until cancelled. A pull that times out is resumed after the others have had a turn."""
    not_before: dict[str, float] = {}
    while True:
        await trio.sleep(POLL_S)
        not_before = {digest: at_s for digest, at_s in not_before.items() if at_s > trio.current_time()}
        held = ((each, point) for each in state.view.backup_sets() for point in each.points[::-1] if node_id in point.holders)
        needed = (digest for backups, point in held for digest in backups.images_of(point))
        for digest in dict.fromkeys((*_sole_images(node_id, state, placer), *_standby_images(node_id, state), *needed)):
            if digest in not_before or node_id in (providers := _live_providers(digest, state, placer)) or not providers:
                continue
            try:
                with trio.fail_after(FETCH_DEADLINE_S):
                    await pack.resolve_image(Digest(digest), holders=providers, progress=lambda _: None)
                log.info("image.spared", digest=digest)
            except (FormationError, trio.TooSlowError) as exc:
                log.info("image.not_spared", digest=digest, reason=str(exc))
            not_before[digest] = trio.current_time() + PREFETCH_PAUSE_S


def _live_providers(digest: str, state: State, placer: Placer) -> list[NodeId]:
    return [NodeId(each) for each in image.holders if placer.is_up(each)] if (image := state.view.image(digest)) else []


def _standby_images(node_id: NodeId, state: State) -> Iterator[str]:
    """Yield the current images of the containers whose app VM has a point on this node."""
    for vm in state.view.vms():
        backup_set = state.view.backup_set(vm.spec.runs_in_id) if vm.spec.runs_in_id else None
        if backup_set is not None and any(node_id in point.holders for point in backup_set.points):
            yield vm.spec.image


def _sole_images(node_id: NodeId, state: State, placer: Placer) -> Iterator[str]:
    """Yield the images in use that have only one provider, if rendezvous hashing picks this node as the second."""
    hosts = {node.node_id: offered_architecture(node.labels) for node in placer.live_nodes() if node.hypervisor}
    for digest, architecture, only_on in _needed_images(state.view.vms(), state.view.apps()) if node_id in hosts else ():
        providers = _live_providers(digest, state, placer)
        others = [each for each in hosts if each not in providers and permits(only_on, each)]
        # A node of another architecture can at least keep the image for a machine that replaces the lost one.
        others = [each for each in others if hosts[each] == architecture] or others
        if len(providers) == 1 and max(others, key=partial(weight, digest), default="") == node_id:
            yield digest


def _needed_images(vms: Iterable[VmRecord], apps: Iterable[AppRecord]) -> list[tuple[str, str, tuple[str, ...]]]:
    """Return (digest, architecture, restriction) for placed VMs, then for what an app's next update or a rollback needs."""
    specs = (vm.spec for vm in vms if vm.placement is not None and not vm.spec.clone_of)
    placed = {(digest, name, spec.only_on) for spec in specs for name, digest in images_of(spec).items()}
    releases = (release for app in apps if app.releases[-1].outcome is not Outcome.REMOVED for release in app.releases)
    released = {
        (digest, name, service.spec.only_on)
        for release in releases
        for service in release.services
        for name, digest in (*images_of(service.spec).items(), *service.bases.items())
        if release.outcome is Outcome.APPLIED and not service.spec.clone_of
    }
    in_use = {digest for digest, *_ in placed}
    return [*sorted(placed), *sorted(each for each in released if each[0] not in in_use)]
