"""What an update workflow's journal says about the app's tags and its kernel, and the problems that follow from that."""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from formation.core.model.workload.workflow import Workflow
from formation.core.workflows.journal import read_journal

TAGS_ENTRY, KERNEL_ENTRY = "tags", "kernel"
DAY_MS = 24 * 3600 * 1000
# Outages and rate limits end sooner.
FAILING_DAYS_MAX = 3
# A month of security fixes.
UNSETTLED_DAYS_MAX = 30
# The journal has 32 KiB for all tags.
TEXT_LENGTH_MAX = 200


class Failure(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Why a request keeps failing."""

    message: str
    hint: str
    since_ms: int
    is_pull: bool = False
    """A download has failed, which a successful check of the tag does not make good."""

    def is_lasting(self, now_ms: int) -> bool:
        """Whether the owner should know of it."""
        return now_ms - self.since_ms >= FAILING_DAYS_MAX * DAY_MS


class TagRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A tag, compared with an image that services run."""

    tag: str
    """The reference as the Compose file writes it."""
    running: str
    """The digest of that image in the cluster. The other digests are the registry's."""
    running_manifest: str = ""
    """Empty if the tag has never been seen to mean that image."""
    manifest: str = ""
    """What the tag means now for the image's architecture; empty: unknown."""
    index: str = ""
    """What the tag means now for all architectures."""
    checked_ms: int = 0
    seen_ms: int = 0
    """When `manifest` was first seen."""
    waiting_since_ms: int = 0
    """Since when each new image has been replaced before its days of waiting were over."""
    failure: Failure | None = None

    @property
    def has_moved(self) -> bool:
        """Whether the tag means another image."""
        return self.manifest != self.running_manifest


class TagRecords(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The journal's entry for the tags."""

    tags: tuple[TagRecord, ...] = ()
    paused_until_ms: dict[str, int] = {}
    """The end of each registry's Retry-After, by its host."""
    made: dict[str, str] = {}
    """The images that the present run has made, by their inputs."""
    answered_id: str = ""
    """The workflow whose request's `asked` has been done."""


class KernelRecord(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The journal's entry for the kernel."""

    checked_ms: int = 0
    versions: dict[str, str] = {}
    """The newest kernel that each node has been given, by the node's name and the architecture."""
    restarting: dict[str, int] = {}
    """The VMs to restart, by name, with their generation before that."""
    failure: Failure | None = None


def read_tags(workflow: Workflow) -> TagRecords:
    """Return what an update workflow knows about its tags."""
    return read_journal(workflow).load(TAGS_ENTRY, TagRecords) or TagRecords()


def tag_problems(workflow: Workflow, now_ms: int) -> Iterator[tuple[str, str]]:
    """Yield the text and the hint of each lasting reason for which an app gets no updates."""
    app = workflow.app
    for record in read_tags(workflow).tags:
        start = f"app {app} gets no updates of {record.tag}"
        if (failure := record.failure) and failure.is_lasting(now_ms):
            retry = f"formation app updates {app} {'--now' if failure.is_pull else '--refresh'}"
            yield f"{start}: {failure.message}", f"{failure.hint}; then: {retry}".removeprefix("; then: ")
        elif record.has_moved and record.seen_ms - record.waiting_since_ms >= UNSETTLED_DAYS_MAX * DAY_MS:
            hint = f"shorten the wait, or update it now: formation app updates {app} --now"
            yield f"{start}: the tag keeps moving before the days of waiting are over", hint
    kernel = read_journal(workflow).load(KERNEL_ENTRY, KernelRecord)
    if kernel and kernel.failure and kernel.failure.is_lasting(now_ms):
        yield f"the kernel update of app {app} has failed: {kernel.failure.message}", kernel.failure.hint
