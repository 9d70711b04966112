"""The jobs that build, fetch and remove images, and that update the guests' kernel."""

from typing import Generic, NotRequired, TypedDict, TypeVar

from formation.api import Operation
from formation.api.images import Builder, FoundImage, ImageContents
from formation.api.records import KernelChangeJson

Result = TypeVar("Result")


class ImageProgress(TypedDict, total=False):
    """A step of a job, or the `platforms` of an image that lacks the requested one."""

    step: str
    text: str
    platforms: list[str]
    retry_after_s: float
    """Precedes the error of a registry that has asked for a pause."""


class ImageJob(ImageProgress, Generic[Result], total=False):
    """A line of progress. The last line has the `result` instead."""

    done_bytes: int
    total_bytes: int
    missing: list[tuple[str, int]]
    """The SHA-256 of each file that the node lacks, and the offset to upload it from."""
    result: Result


class ImageProvenance(TypedDict):
    """The nodes that built an exported image and signed its statement."""

    built_by: str
    signed_by: str


class BuildLine(ImageProgress, total=False):
    """A line of a build's or an import's progress. The last line has the `image` instead."""

    image: FoundImage
    cached: bool
    provenance: list[ImageProvenance]
    was_container: bool


class ImageOnNode(TypedDict):
    """An image, and the name of the node that ran the job."""

    node: str
    digest: str
    name: str
    size_bytes: int
    builders: NotRequired[list[Builder]]


class DescribedImage(ImageOnNode, ImageContents):
    """A stored image and its manifest."""

    registry_digests: NotRequired[list[str]]
    """The digests of the manifest and the indexes from which this node has imported it. Since 0.5.0."""


class PulledImage(ImageOnNode):
    """The result of a pull; `cached` means that the node already had the image."""

    pulled_bytes: int
    pulled_from: str
    cached: bool


class VerifiedImage(ImageOnNode):
    """The digests of the damaged blobs, and whether the image is intact now."""

    checked_bytes: int
    damaged: list[str]
    is_whole: bool
    pulled_bytes: int


class PinnedImage(ImageOnNode):
    """Whether an image is now pinned."""

    is_pinned: bool


class StoredImage(TypedDict):
    """An image on a node's disk, and why it is kept."""

    digest: str
    name: str
    size_bytes: int
    used_ms: int
    kept_by: list[str]


class ImageRemoval(TypedDict):
    """What was removed, and the caches that stay because a build uses them."""

    freed_bytes: int
    images: list[StoredImage]
    busy_caches: NotRequired[list[str]]


class RemovedImage(ImageOnNode, ImageRemoval):
    """A removed image, and the nodes that still store it."""

    still_on: list[str]


class PrunedImages(ImageRemoval):
    """The result of pruning a node."""

    node: str


class CacheSize(TypedDict):
    """The disk usage of a cache."""

    name: str
    size_bytes: int


class ImageDiskUsage(TypedDict):
    """The disk usage of a node's images. `loose_bytes` belong to no image, and `total_bytes` include the caches."""

    node: str
    size_bytes: int
    loose_bytes: int
    quota_bytes: int
    free_bytes: int
    images: list[StoredImage]
    caches: NotRequired[list[CacheSize]]
    total_bytes: NotRequired[int]


class OfferedContext(TypedDict):
    """The id of a build context, and how much of it the node lacks."""

    context: str
    missing_bytes: int


class ReceivedFiles(TypedDict):
    """The size of an upload."""

    received_bytes: int


class TagComparison(TypedDict):
    """Whether a registry's tag now means another image."""

    has_moved: bool
    is_known: NotRequired[bool]
    """With `platform`: whether the node has imported the image. If not, the tag counts as moved."""
    digest: NotRequired[str]
    """With `platform`: the tag's digest in the registry."""
    manifest: NotRequired[str]
    """With `platform`: the digest of that platform's manifest."""


class KernelChanges(TypedDict):
    """The change for each architecture of a node's VMs."""

    changes: list[KernelChangeJson]


OFFER_CONTEXT = Operation("POST", "/v1/images/context", ImageJob[OfferedContext])
UPLOAD_FILES = Operation("POST", "/v1/images/files", ImageJob[ReceivedFiles])
BUILD_IMAGE = Operation("POST", "/v1/images/build", BuildLine)
IMPORT_IMAGE = Operation("POST", "/v1/images/import", BuildLine)
REBASE_IMAGE = Operation("POST", "/v1/images/rebase", BuildLine)
COMPARE_TAG = Operation("POST", "/v1/images/compare", ImageJob[TagComparison])
DESCRIBE_IMAGE = Operation("POST", "/v1/images/describe", ImageJob[DescribedImage])
PULL_IMAGE = Operation("POST", "/v1/images/pull", ImageJob[PulledImage])
VERIFY_IMAGE = Operation("POST", "/v1/images/verify", ImageJob[VerifiedImage])
PIN_IMAGE = Operation("POST", "/v1/images/pin", ImageJob[PinnedImage])
REMOVE_IMAGE = Operation("POST", "/v1/images/remove", ImageJob[RemovedImage])
PRUNE_IMAGES = Operation("POST", "/v1/images/prune", ImageJob[PrunedImages])
MEASURE_IMAGES = Operation("POST", "/v1/images/usage", ImageJob[ImageDiskUsage])
UPDATE_KERNEL = Operation("POST", "/v1/images/update-kernel", ImageJob[KernelChanges])
ROLLBACK_KERNEL = Operation("POST", "/v1/images/rollback-kernel", ImageJob[KernelChanges])
