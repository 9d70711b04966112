"""The images that `pull` and `build` have made for an app, and that its next deployment takes in place of the pinned ones.

They are one value of the account, so a process on any machine finds them. Each line has the digest of an image's source, as in
`ServiceRelease.source`, and that of one image. A line is dropped once it has been deployed, so a rollback stays in force.
A further line for each source, which version 0.3.0 ignores, has the number of the release after which it was pulled.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence

from formation.client.images.lookup import read_value
from formation.client.images.session import ImageSession
from formation.client.intents import network_id_of, put_value
from formation.client.keystore import Signer
from formation.client.node import Client
from formation.core.app import SERVICE_COUNT_MAX, AppRelease, ServiceRelease, release_in_use
from formation.core.ids import is_digest


class StagedImages:
    """One app's waiting images. `by_source` has each architecture's digest by that of the source, the newest last."""

    def __init__(self, api: Client, signer: Signer, app: str) -> None:
        self._api, self._signer, self._key = api, signer, f"app-images/{app}"
        value = read_value(ImageSession(api, lambda: signer), self._key)
        lines = (line.partition(" ") for line in value.decode("ascii", "replace").split("\n"))
        self.by_source: dict[str, list[str]] = {}
        self._after: dict[str, int] = {}
        for source, _, image in lines:
            if re.fullmatch("[0-9]{1,9}", image):
                self._after[source] = int(image)
            if is_digest(source) and is_digest(image):
                # Version 0.2.0 takes a source's last line, so the best image is there.
                self.by_source.setdefault(source, []).insert(0, image)

    def waiting(self, releases: Sequence[AppRelease]) -> dict[str, list[str]]:
        """Return `by_source` without the images that an unattended update has overtaken. They would be a downgrade."""
        if not releases:
            return self.by_source
        waiting = dict(self.by_source)
        for service in (each for each in release_in_use(releases).services if each.source in self._after):
            first = next((each.number for each in releases if any(other.bases == service.bases for other in each.services)), 0)
            if first > self._after[service.source] and service.digests.isdisjoint(waiting.get(service.source, ())):
                waiting.pop(service.source, None)
        return waiting

    def add(self, by_source: Mapping[str, list[str]], *, after: int) -> None:
        """Have the next deployment take these images for their sources. `after` is the app's newest release."""
        self._after |= dict.fromkeys(by_source, after)
        self._write({key: digests for key, digests in self.by_source.items() if key not in by_source} | dict(by_source))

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
        lines = [f"{source} {image}" for source, images in self.by_source.items() for image in images[::-1]]
        lines += [f"{source} {number}" for source, number in self._after.items() if source in self.by_source]
        value = "\n".join(lines).encode()
        put_value(self._api, self._signer, network_id_of(self._api), self._key, value or None)
