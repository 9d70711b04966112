"""`cloud.images`: list, pull and build images."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import cast

from formation.api.images import LIST_IMAGES, FoundImage
from formation.client.facts import Image, image_of
from formation.client.images.lookup import get_image, image_to_inspect
from formation.client.images.platforms import Needs, named_platform
from formation.client.images.session import ImageSession, OnLine, ignore_line
from formation.client.intents import Account


@dataclass(frozen=True, slots=True)
class Images:
    """The cluster's images."""

    _cloud: Account

    @property
    def session(self) -> ImageSession:
        """What the functions of `formation.client.images` take."""
        return ImageSession(self._cloud.api, self._cloud._find_signer)

    def session_for(self, platform: str) -> ImageSession:
        """Return the session for a platform such as `linux/arm64`. Without one, the nodes decide."""
        return self.session.needing(Needs(allowed=named_platform(platform), origin="platform"))

    def list(self) -> tuple[Image, ...]:
        """List the images that at least one node has."""
        return tuple(image_of(record) for record in self.session.api.fetch(LIST_IMAGES))

    def get(self, reference: str, *, platform: str = "") -> Image:
        """Find an image by digest, digest prefix or `[ACCOUNT/]NAME[:TAG]`. A bare name means this account's build first.

        Args:
          platform: such as `linux/arm64`; by default the one that suits the nodes best.

        Raises:
          NotFoundError, ConflictError: no image matches, or several do.
        """
        session = self.session_for(platform)
        checked = cast("FoundImage", image_of(get_image(session, reference)).record)
        return image_of(image_to_inspect(session, checked, reference))

    def pull(self, reference: str, *, name: str = "", platform: str = "", on_line: OnLine = ignore_line) -> Image:
        """Import a container image from a registry. As with Docker, `nginx` and `user/app:1.2` are on Docker Hub.

        Args:
          name: its name in the cluster; by default one that no other repository or tag gets.
          platform: as for `get`.
          on_line: called with each progress message.

        Raises:
          FormationError: the reference is invalid, or the registry does not serve the image.
        """
        from formation.client.images.operations import pull_image

        return image_of(pull_image(self.session_for(platform), reference, name=name, on_line=on_line))

    def build(
        self,
        directory: Path | str,
        *,
        name: str = "",
        file: Path | str | None = None,
        args: Mapping[str, str] | None = None,
        target: str = "",
        secrets: Mapping[str, bytes] | None = None,
        no_cache: bool = False,
        pull: bool = False,
        builder: str = "",
        platform: str = "",
        on_line: OnLine = ignore_line,
    ) -> Image:
        """Build a directory's Formfile on the node, or else its Dockerfile or Containerfile on this machine.

        For a Formfile, all files that `.formignore` leaves are uploaded.

        Args:
          name: by default the Formfile's NAME, or for a Dockerfile the directory's name.
          file: the file to build, relative to `directory`.
          args, target, secrets, no_cache, pull: for a Dockerfile, as in `docker build`.
          builder: `docker`, `podman` or `buildah`; by default as `client.builder` says.
          platform: as for `get`.
          on_line: called with each progress message.

        Raises:
          FormationError: there is no such file or no builder, or the build failed.
        """
        from formation.client.images.context import find_build_file
        from formation.client.images.dockerfile import build_image
        from formation.compose.definition import Build

        context = Path(directory).resolve()
        build = Build(
            context=context,
            dockerfile=str(file or find_build_file(context)),
            target=target,
            args=args or {},
            secrets=secrets or {},
            no_cache=no_cache,
            pull=pull,
        )
        session = replace(self.session_for(platform), builder=builder or self.session.builder)
        return image_of(build_image(session, build, name=name, on_line=on_line))
