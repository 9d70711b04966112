"""The images that `pull` and `build` have made for an app, and that its next deployment takes in place of the pinned ones.

They are one value of the account, so a process on any machine finds them. Each line has the digest of an image's source, as in
`ServiceRelease.source`, and that of one image. A line is dropped once it has been deployed, so a rollback stays in force.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from formation.client.images.lookup import read_value
from formation.client.images.session import ImageSession
from formation.client.intents import network_id_of, put_value
from formation.client.keystore import Signer
from formation.client.node import Client
from formation.core.app import SERVICE_COUNT_MAX, ServiceRelease
from formation.core.ids import is_digest


class StagedImages:
    """One app's waiting images. `by_source` has each architecture's digest by that of the source, the newest last."""

    def __init__(self, api: Client, signer: Signer, app: str) -> None:
        self._api, self._signer, self._key = api, signer, f"app-images/{app}"
        value = read_value(ImageSession(api, lambda: signer), self._key)
        lines = (line.partition(" ") for line in value.decode("ascii", "replace").split("\n"))
        self.by_source: dict[str, list[str]] = {}
        for source, _, image in lines:
            if is_digest(source) and is_digest(image):
                # Version 0.2.0 takes a source's last line, so the best image is there.
                self.by_source.setdefault(source, []).insert(0, image)

    def add(self, source: str, images: Sequence[str]) -> None:
        """Have the next deployment take these images for this source."""
        self._write({key: digest for key, digest in self.by_source.items() if key != source} | {source: list(images)})

    def drop_deployed(self, services: Sequence[ServiceRelease], fetched: Collection[str]) -> None:
        """Forget the images that all their services now run, and those whose sources a deployment has `fetched` itself."""
        waiting = {
            source: images
            for source, images in self.by_source.items()
            if source not in fetched
            and {set(each.bases.values()) <= set(images) for each in services if each.source == source} != {True}
        }
        if waiting != self.by_source:
            self._write(waiting)

    def _write(self, by_source: Mapping[str, list[str]]) -> None:
        self.by_source = dict(list(by_source.items())[-SERVICE_COUNT_MAX:])
        value = "\n".join(f"{source} {image}" for source, images in self.by_source.items() for image in images[::-1]).encode()
        put_value(self._api, self._signer, network_id_of(self._api), self._key, value or None)
