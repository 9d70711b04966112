"""Derives from the replicated state which images this node must protect from garbage collection."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import chain

from formation.core.app import AppRecord, AppRelease, Outcome
from formation.core.ids import Digest, NodeId
from formation.core.model.copies import BackupSet
from formation.core.model.images.builds import BUILDS_KEY_PREFIX, read_builds
from formation.core.own_names import own_name, vm_title
from formation.core.spec import ImageRecord, VmRecord
from formation.core.spec.architectures import architecture_of, images_of, running_architecture, running_image
from formation.core.spec.image_variants import variants_of_name
from formation.pack.store.gc_policy import ImageNeed, Protection
from formation.state.view import View

# Includes this node's copy. A VM that fails over needs a copy outside the node that was lost.
COPY_COUNT_MIN = 2


def image_needs(view: View, node_id: NodeId, digests: Collection[Digest]) -> Mapping[Digest, Sequence[ImageNeed]]:
    """Return the reasons to keep each local image. A name protects each account's newest build for each architecture."""
    records = {image.digest: image for image in view.images()}
    builds = read_builds(view.values_below(BUILDS_KEY_PREFIX))
    recorded = set(chain.from_iterable(each.digests for each in builds))
    # Builds that no account has recorded count as those of one more account.
    by_age = sorted(records.values(), key=lambda image: (image.built_ms, image.digest))
    unrecorded = {(image.name, architecture_of(image)): image.digest for image in by_age if image.digest not in recorded}
    newest = {(name, digest) for (name, _), digest in unrecorded.items()}
    for each in builds:
        newest.update(
            (each.name, variant.record.digest) for variant in variants_of_name(each, records.get) if variant.record.holders
        )
    names: defaultdict[str, list[str]] = defaultdict(list)
    for name, digest in sorted(newest):
        names[digest].append(f"its name {name}")
    for tag in view.image_tags():
        names[tag.digest].append(f"its tag {tag.name}")
    users: defaultdict[str, list[VmRecord]] = defaultdict(list)
    for vm in view.vms():
        for digest in _images_used_by(vm):
            users[digest].append(vm)
    pinned = _backup_needs(view.backup_sets(), records, node_id)
    for digest, need in _release_needs(view.apps(), records, node_id):
        pinned.setdefault(digest, []).append(need)
    for workflow in view.workflows():
        for digest in workflow.scope.images:
            pinned.setdefault(digest, []).append(ImageNeed(Protection.KEPT, f"an unfinished change of app {workflow.app}"))
    return {
        digest: (*_needs_of(records.get(digest), users[digest], names[digest], node_id), *pinned.get(digest, ()))
        for digest in digests
    }


def _release_needs(
    apps: Sequence[AppRecord], records: Mapping[str, ImageRecord], node_id: NodeId
) -> Iterator[tuple[str, ImageNeed]]:
    """A rollback needs the images of a release, also after a node is lost. An app that is down keeps only one copy."""
    for app in apps:
        count_min = 1 if app.releases[-1].outcome is Outcome.REMOVED else COPY_COUNT_MIN
        newest: dict[str, int] = {}
        for release in app.releases:
            for service in release.services:
                newest |= {digest: release.number for digest in service.digests if digest in records}
        unattended = _brought_by_updates(app.releases)
        for digest, number in newest.items():
            protection = Protection.KEPT if len({*records[digest].holders, node_id}) <= count_min else Protection.NAMED
            yield digest, ImageNeed(protection, f"release {number} of app {app.name}", is_unattended=digest in unattended)


def _brought_by_updates(releases: Sequence[AppRelease]) -> set[str]:
    """Return the images that first appear in an unattended release. The oldest release does not show what was new in it."""
    seen: set[str] = set()
    brought: set[str] = set()
    for release in releases:
        digests = {digest for service in release.services for digest in service.digests}
        if release.is_unattended and seen:
            brought |= digests - seen
        seen |= digests
    return brought


def _backup_needs(sets: Sequence[BackupSet], records: Mapping[str, ImageRecord], node_id: NodeId) -> dict[str, list[ImageNeed]]:
    """A point cannot boot without its image. Its holders keep the image, and so does every node until one of them has it."""
    needs: dict[str, list[ImageNeed]] = {}
    for backups in sets:
        digests = set()
        for point in backups.points:
            is_holder = node_id in (*point.holders, *backups.holders)
            for digest in backups.images_of(point):
                is_with_a_holder = digest in records and not set(point.holders).isdisjoint(records[digest].holders)
                if is_holder or not is_with_a_holder:
                    digests.add(digest)
        for digest in sorted(digests):
            needs.setdefault(digest, []).append(ImageNeed(Protection.KEPT, f"the backups of {own_name(backups.name)}"))
    return needs


def _needs_of(
    image: ImageRecord | None, vms: Sequence[VmRecord], names: Sequence[str], node_id: NodeId
) -> tuple[ImageNeed, ...]:
    if image is None:
        # The record is written just after the image. An image that never gets one must be removed manually.
        return (ImageNeed(Protection.KEPT, "pending registration in the cluster"),)
    needs = [
        ImageNeed(Protection.USED, vm_title(vm.spec.name))
        if running_image(vm.spec) == image.digest or vm.spec.trial is not None
        else ImageNeed(Protection.KEPT, f"a rollback of {vm_title(vm.spec.name)}")
        for vm in vms
        if vm.placement is not None and vm.placement.node_id == node_id
        if image.digest
        in (running_image(vm.spec), vm.spec.previous and images_of(vm.spec.previous).get(running_architecture(vm.spec)))
    ]
    copy_count = len({*image.holders, node_id})
    if vms and copy_count <= COPY_COUNT_MIN:
        needs.append(ImageNeed(Protection.KEPT, f"{vm_title(vms[0].spec.name)} on another node (failover copy)"))
    if copy_count == 1:
        needs += [ImageNeed(Protection.KEPT, f"{name} (only copy)") for name in names]
    else:
        needs += [ImageNeed(Protection.NAMED, name) for name in names]
    return tuple(needs)


def _images_used_by(vm: VmRecord) -> set[str]:
    """Return a VM's images, and those that it would go back to."""
    digests = set(images_of(vm.spec).values())
    if vm.spec.previous:
        digests.update(images_of(vm.spec.previous).values())
    return digests
