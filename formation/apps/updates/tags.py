"""The first step of an unattended update: finds the tags that have moved, decides when they are due, and pulls them.

1. A check is one HEAD request for each tag, one after another. A registry that is busy gets no further request in that run,
nor before its Retry-After has passed.
2. The days of waiting start again whenever the tag moves, because a quickly replaced image is often a faulty one.
3. A pull takes the digest that was checked, wherever the tag points by then. Pulls also run one after another, because
nobody waits for them, and the app keeps running beside them.
4. A registry's failure never fails the workflow. It is recorded, and becomes a problem if it lasts.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

import msgspec
from msgspec.structs import replace

from formation.api.images import FoundImage
from formation.apps.engine.turn import ClaimedTurn
from formation.apps.updates.new_image import has_same_content, with_image
from formation.apps.updates.outdated import tagged_services
from formation.apps.updates.registry import RegistryBusyError, compare_tag, images_of_turn, pull_exactly, rebase_image
from formation.apps.updates.request import Asked, UpdateRequest
from formation.apps.updates.tag_records import DAY_MS, TAGS_ENTRY, TEXT_LENGTH_MAX, Failure, TagRecord, TagRecords
from formation.client.images.names import docker_reference
from formation.client.images.operations import describe_image
from formation.client.intents import now_ms
from formation.core.app import AppRelease, ServiceRelease
from formation.core.errors import FormationError, NotFoundError, UnavailableError
from formation.core.model.images.builds import source_of
from formation.core.model.workload.update_policy import UpdatePolicy
from formation.core.spec.architectures import architecture_of, images_of

# A run that is resumed or repeated within this time does not ask again.
_FRESH_MS_MAX = 10 * 60_000
# Gives a failed request three more chances in the default window.
_RETRY_MS = 30 * 60_000
# Docker Hub's longest limit lasts six hours.
_PAUSE_MS_MAX = DAY_MS
# Spreads the apps over the start of their window, for the sake of both the machine and the registry.
_STAGGER_MS_MAX = 10 * 60_000


class MovedTag(msgspec.Struct, frozen=True, kw_only=True):
    """A tag that means another image than its services run."""

    image: str
    """The reference as the Compose file writes it."""
    digest: str
    """That of the registry's manifest for the services' architecture, so other platforms' updates do not change it."""
    index: str
    services: tuple[str, ...]
    seen_ms: int


class TagWatch:
    """One run's view of an app's tags."""

    def __init__(self, turn: ClaimedTurn, policy: UpdatePolicy) -> None:
        self._turn, self.policy = turn, policy
        self._records = turn.journal.load(TAGS_ENTRY, TagRecords) or TagRecords()
        self._busy: dict[str, RegistryBusyError] = {}
        is_answered = self._records.answered_id == turn.workflow.workflow_id
        self.asked: Asked = "" if is_answered else turn.request(UpdateRequest).asked

    def may_apply(self) -> bool:
        """Whether an update may begin now."""
        return self.asked == "apply" or (not self.asked and self.policy.mode == "apply" and self.policy.is_open(now_ms()))

    def check(self, release: AppRelease) -> tuple[MovedTag, ...]:
        """Return the release's tags that have moved, as far as their registries have said so."""
        groups: dict[tuple[str, str], list[ServiceRelease]] = {}
        for service, _ in tagged_services(self._turn.session.api, release):
            if service.name not in self.policy.excluded:
                groups.setdefault(_key_of(service), []).append(service)
        records = [self._checked(services[0]) for services in groups.values()]
        self._save(tags=tuple(records))
        moved = []
        for record, services in zip(records, groups.values(), strict=True):
            if record.has_moved:
                names = tuple(each.name for each in services)
                moved.append(
                    MovedTag(
                        image=record.tag, digest=record.manifest, index=record.index, services=names, seen_ms=record.seen_ms
                    )
                )
        return tuple(moved)

    def due(self, moved: Sequence[MovedTag]) -> tuple[MovedTag, ...]:
        """Return those to apply now. If the last check of a tag has failed, its image may have been withdrawn."""
        unconfirmed = {each.tag for each in self._records.tags if each.failure and not each.failure.is_pull}
        ripe = (each for each in moved if self.asked == "apply" or self._has_waited(each.seen_ms))
        return tuple(each for each in ripe if each.image not in unconfirmed) if self.may_apply() else ()

    def pull(self, release: AppRelease, moved: Sequence[MovedTag]) -> tuple[ServiceRelease, ...] | None:
        """Return all of a release's services, with the new images of these tags; None if there is nothing to apply now.

        Raises:
          ConflictError: only the owner can make this update.
        """
        by_service: dict[str, MovedTag] = {}
        for tag in moved:
            by_service |= dict.fromkeys(tag.services, tag)
        services = []
        for service in release.services:
            updated = self._updated(service, by_service[service.name]) if service.name in by_service else service
            if updated is None:
                return None
            services.append(updated)
        return None if tuple(services) == release.services else tuple(services)

    def finish(self) -> int:
        """End the run, and return when the next one is due."""
        self._save(made={}, answered_id=self._turn.workflow.workflow_id)
        policy, session, at_ms = self.policy, self._turn.session, now_ms()
        times_ms = [at_ms + policy.every_s * 1000]
        if policy.mode == "apply" and (opening_ms := policy.next_opening_ms(at_ms)) is not None:
            times_ms.append(opening_ms + zlib.crc32(f"{session.owner}/{session.name}".encode()) % _STAGGER_MS_MAX)
        is_unfinished = any(each.failure or (self.asked and each.has_moved) for each in self._records.tags)
        if is_unfinished and policy.is_open(at_ms + _RETRY_MS):
            times_ms.append(at_ms + _RETRY_MS)
        return min(times_ms)

    def _checked(self, service: ServiceRelease) -> TagRecord:
        record, architecture = self._record_of(service), architecture_of(service.spec)
        if not self.asked and 0 <= now_ms() - record.checked_ms < min(_FRESH_MS_MAX, self.policy.every_s * 1000 // 2):
            return record
        record = replace(record, checked_ms=now_ms())
        try:
            self._check_pause(record.tag)
            found = compare_tag(self._turn, record.tag, image=record.running, architecture=architecture)
            is_running = not found["has_moved"]
            if not found["is_known"] and not record.manifest:
                # Another node has pulled the running image, so only their contents can be compared.
                pulled = self._pulled(record.tag, found["digest"], architecture)
                is_running = has_same_content(self._describe(record.running), self._describe(pulled))
        except FormationError as exc:
            return self._failed(record, exc, is_pull=False)
        if found["manifest"] != record.manifest:
            is_waiting = self.policy.mode == "apply" and record.has_moved and not self._has_waited(record.seen_ms)
            since_ms = record.waiting_since_ms if is_waiting else now_ms()
            record = replace(record, manifest=found["manifest"], seen_ms=now_ms(), waiting_since_ms=since_ms)
        if is_running:
            record = replace(record, running_manifest=record.manifest)
        may_still_fail = record.has_moved and record.failure and record.failure.is_pull
        return replace(record, index=found["digest"], failure=record.failure if may_still_fail else None)

    def _updated(self, service: ServiceRelease, tag: MovedTag) -> ServiceRelease | None:
        record, digests = self._record_of(service), dict[str, str]()
        try:
            old = self._describe(record.running)
            for architecture, image in images_of(service.spec).items():
                base = digests[service.bases[architecture]] = self._pulled(tag.image, tag.index, architecture)
                if service.base_image:
                    digests[image] = self._made(source_of(image, base), partial(rebase_image, self._turn, image, base=base))
            new = self._describe(digests[record.running])
        except FormationError as exc:
            self._put(self._failed(record, exc, is_pull=True))
            return None
        if has_same_content(old, new):
            self._put(replace(record, failure=None, running_manifest=tag.digest))
            return service
        self._put(replace(record, failure=None))
        return with_image(service, digests, old=old, new=new)

    def _pulled(self, tag: str, index: str, architecture: str) -> str:
        def pull() -> FoundImage:
            self._check_pause(tag)
            with self._turn.report.task("", f"pulled {tag}"):
                return pull_exactly(self._turn, tag, digest=index, architecture=architecture)

        return self._made(source_of(tag, index, architecture), pull)

    def _made(self, inputs: str, make: Callable[[], FoundImage]) -> str:
        """Make an image only once in a run, unless it has been collected or its node is gone."""
        if inputs in self._records.made:
            with suppress(NotFoundError, UnavailableError):
                return self._describe(self._records.made[inputs])["digest"]
        digest = make()["digest"]
        self._save(made=self._records.made | {inputs: digest})
        return digest

    def _describe(self, digest: str) -> FoundImage:
        return describe_image(images_of_turn(self._turn), digest)

    def _has_waited(self, seen_ms: int) -> bool:
        return max(0, now_ms() - seen_ms) >= self.policy.wait_days * DAY_MS

    def _check_pause(self, tag: str) -> None:
        """The owner's own request ends a pause, because it may come with a login that has another limit."""
        host = docker_reference(tag).host
        if host in self._busy:
            raise UnavailableError(self._busy[host].message, hint=self._busy[host].hint)
        if not self.asked and now_ms() < self._records.paused_until_ms.get(host, 0):
            raise UnavailableError(f"{host} has asked for a pause", hint=f"a login may raise its limit: docker login {host}")

    def _failed(self, record: TagRecord, error: FormationError, *, is_pull: bool) -> TagRecord:
        if isinstance(error, RegistryBusyError):
            host = docker_reference(record.tag).host
            self._busy[host] = error
            pauses = self._records.paused_until_ms | {host: now_ms() + min(int(error.retry_after_s * 1000), _PAUSE_MS_MAX)}
            self._save(paused_until_ms={name: until_ms for name, until_ms in pauses.items() if until_ms > now_ms()})
        earlier = record.failure
        failure = Failure(
            message=error.message[:TEXT_LENGTH_MAX],
            hint=error.hint[:TEXT_LENGTH_MAX],
            since_ms=earlier.since_ms if earlier else now_ms(),
            is_pull=is_pull or bool(earlier and earlier.is_pull),
        )
        return replace(record, failure=failure)

    def _record_of(self, service: ServiceRelease) -> TagRecord:
        tag, running = _key_of(service)
        known = (each for each in self._records.tags if (each.tag, each.running) == (tag, running))
        return next(known, TagRecord(tag=tag, running=running))

    def _put(self, record: TagRecord) -> None:
        key = record.tag, record.running
        self._save(tags=tuple(record if (each.tag, each.running) == key else each for each in self._records.tags))

    def _save(self, **changes: object) -> None:
        if (changed := replace(self._records, **changes)) != self._records:
            self._turn.journal.save(TAGS_ENTRY, changed)
            self._records = changed


def _key_of(service: ServiceRelease) -> tuple[str, str]:
    return service.spec.image_name, service.base_image or service.spec.image
