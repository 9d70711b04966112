"""`formation image tag`: per-account tags for images."""

from __future__ import annotations

from typing import Annotated

import typer

from formation.cli.framework.command import command
from formation.cli.framework.completion import complete_images
from formation.cli.framework.context import Cli
from formation.cli.images.lookup import find_image, look_up_variant
from formation.cli.images.show import group, print_image
from formation.core.errors import UsageError


@command(
    group,
    "tag",
    examples=(
        "formation image tag hello hello:1.0        tag the newest build of hello",
        "formation image tag hello:1.0 hello:stable add a second tag",
        "formation create hello:stable              create a VM from the tag",
        "formation image rm hello:1.0               remove the tag",
    ),
)
def tag_image(
    cli: Cli,
    image: Annotated[str, typer.Argument(metavar="IMAGE", help="Name, digest or tag.", autocompletion=complete_images)],
    tag: Annotated[str, typer.Argument(metavar="NAME:TAG", help="The tag, in your account.")],
    platform: Annotated[str | None, typer.Option("--platform", metavar="PLATFORM", help="Only for this platform.")] = None,
) -> None:
    """Tag an image.

    An existing tag moves to this image on each architecture that the image has. Other accounts refer to it as ACCOUNT/NAME:TAG.
    """
    from formation.cli.images.session import image_session, warn_about_variants
    from formation.client.images import lookup
    from formation.core.model.images.tag import LATEST, parse_tag

    name = parse_tag(tag)
    if name.tag == LATEST:
        raise UsageError(
            f"{tag} is reserved for the newest build of {name.name}", hint=f"choose another tag, such as {name.name}:1.0"
        )
    found = find_image(cli, image, platform)
    tagged = lookup.tag_image(image_session(cli, platform=platform), name, found)
    if cli.out.is_for_people:
        for architecture, each in tagged.items():
            suffix = "" if list(tagged) == ["amd64"] else f" on linux/{architecture}"
            cli.out.line(f"{name} is {found['name']} {each['digest'][:19]}{suffix}")
    else:
        print_image(cli, look_up_variant(cli, tag, platform))
    warn_about_variants(cli, tag)
