"""The cluster's images, with their tags, builders and manifests."""

from typing import NotRequired, TypedDict

from formation.api import Operation
from formation.api.records import BlobRefJson, ImageConfigJson, ImageRecordJson


class Tag(TypedDict):
    """An image tag that belongs to an account."""

    name: str
    account: str
    account_label: str


class Builder(TypedDict):
    """An account that has built or imported an image."""

    account: str
    handle: str


class ShownImage(ImageRecordJson):
    """An image's record, with its tags and locations."""

    nodes: list[str]
    """Names of the nodes that store the image."""
    built_on: str
    builders: NotRequired[list[Builder]]
    tags: list[Tag]


class ImageVariant(TypedDict):
    """What a reference means on one architecture."""

    digest: str
    source: str
    is_outdated: bool


class ImageOrigin(TypedDict):
    """The fields that identify an image and its builders."""

    name: str
    digest: str
    builders: NotRequired[list[Builder]]
    built_by: str
    built_on: str
    is_own: NotRequired[bool]


class ImageContents(TypedDict, total=False):
    """What an image's manifest says. Only a node that stores the image knows it."""

    config: ImageConfigJson
    kernel: BlobRefJson
    initramfs: list[BlobRefJson]
    layers: list[BlobRefJson]
    volumes: list[str]
    stop_signal: int
    architecture: str


class FoundImage(ShownImage, ImageContents, total=False):
    """The image that a reference names, and its relation to the account that looked it up."""

    is_own: bool
    is_explicit: bool
    """Whether the reference chose this image or its account, rather than only a name."""
    newer: str
    """The digest of a newer image of the same name that is not the account's; may be empty."""
    variants: dict[str, ImageVariant]
    source: str
    """Identifies the inputs. Only a build or an import returns it, and only a build returns `base_image`."""
    base_image: ImageOrigin


LIST_IMAGES = Operation("GET", "/v1/images", list[ShownImage])
GET_IMAGE = Operation("GET", "/v1/images/{ref:path}", FoundImage)
