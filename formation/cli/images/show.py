"""`formation image list|show`: the cluster's images."""

from __future__ import annotations

import shlex
from functools import partial
from typing import Annotated

import typer

from formation.api.images import LIST_IMAGES, FoundImage, ShownImage
from formation.cli.actions.lookup import own_account
from formation.cli.actions.vm_columns import since_text
from formation.cli.framework.command import command, root_group
from formation.cli.framework.completion import complete_images
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.cli.images.lookup import look_up_variant
from formation.core.model.gpu import gpus_text
from formation.core.model.images.origin import builders_text
from formation.core.units import format_size

group = root_group("image")

Platform = Annotated[
    str | None, typer.Option("--platform", metavar="PLATFORM", help="linux/amd64 or linux/arm64. Default: as the nodes need.")
]
Platforms = Annotated[
    str | None,
    typer.Option("--platform", metavar="PLATFORM,…", help="linux/amd64, linux/arm64 or both. Default: as the nodes need."),
]


def _platform(image: ShownImage) -> str:
    return f"linux/{image.get('architecture', 'amd64')}"


def _platforms(image: FoundImage) -> str:
    """Name an image's platform and the reference's others, unless there is only amd64."""
    variants, own = image.get("variants", {}), image.get("architecture", "amd64")
    marks = {name: " (outdated)" if each["is_outdated"] else "" for name, each in variants.items()}
    others = "".join(f"; also linux/{name}{mark}" for name, mark in marks.items() if name != own)
    return f"{_platform(image)}{marks.get(own, '')}{others}" if others or own != "amd64" else ""


def _resources(image: ShownImage) -> str:
    wanted = image["resources"]
    gpus = gpus_text(wanted.get("gpus", {}))
    return f"{wanted['vcpus']} vCPU, {wanted['memory_mib']}MiB, {wanted['disk_gib']}GiB" + (f", {gpus}" if gpus else "")


def _expose(image: ShownImage) -> str:
    return ", ".join(f"{port}/{transport}" for port, transport in image["expose"])


def _tags(own_id: str, image: ShownImage) -> str:
    """List an image's tags. Tags of other accounts are prefixed with the account."""
    return ", ".join(
        tag["name"] if tag["account"] == own_id else f"{tag['account_label'] or tag['account']}/{tag['name']}"
        for tag in image["tags"]
    )


def _builders(own_id: str, image: ShownImage) -> str:
    builders = image.get("builders", ())
    return ", ".join("you" if each["account"] == own_id else each["handle"] or each["account"] for each in builders)


def _layers(image: FoundImage) -> str:
    layers = image.get("layers", [])
    return f"{len(layers)}, {format_size(sum(layer['size_bytes'] for layer in layers))}" if layers else ""


def image_columns(own_id: str, *, shows_platform: bool = False) -> tuple[Column[ShownImage], ...]:
    """Return the columns of the image list. Tags of the account `own_id` are shown without a prefix."""
    return (
        Column("NAME", lambda image: image["name"]),
        Column("TAGS", partial(_tags, own_id)),
        Column("DIGEST", lambda image: image["digest"][:19]),
        Column("SIZE", lambda image: format_size(image["size_bytes"])),
        Column("NODES", lambda image: ", ".join(image["nodes"]) or "0"),
        Column("EXPOSE", _expose),
        Column("AGE", lambda image: since_text(image["built_ms"])),
        Column("DEFAULTS", _resources, wide=True),
        Column("FULL DIGEST", lambda image: image["digest"], wide=True),
        Column("BUILDER", partial(_builders, own_id)),
        Column("PLATFORM", _platform, wide=not shows_platform),
    )


def print_image(cli: Cli, image: FoundImage) -> None:
    """Print an image's details."""
    fields: tuple[Column[FoundImage], ...] = (
        Column("Name", lambda image: image["name"]),
        Column("Tags", partial(_tags, own_account(cli).get("account", ""))),
        Column("Digest", lambda image: image["digest"]),
        Column("Size", lambda image: format_size(image["size_bytes"])),
        Column("From", lambda image: image["config"]["base"] if "config" in image else ""),
        Column("Layers", _layers),
        Column("Runs", lambda image: shlex.join(image["config"]["entrypoint"]) if "config" in image else ""),
        Column("Defaults", _resources),
        Column("Exposes", _expose),
        Column("Volumes", lambda image: ", ".join(image.get("volumes", ()))),
        Column("Stored on", lambda image: ", ".join(image["nodes"]), released="Held by"),
        Column("Builder", builders_text),
        Column("Built by", lambda image: image["built_on"]),
        Column("Age", lambda image: since_text(image["built_ms"])),
        Column("Platform", _platforms),
    )
    cli.out.record(image, fields, name="digest")


@command(group, "list", examples=("formation image list", "formation image list -o json"), aliases=("ls",))
def list_images(
    cli: Cli,
    platform: Annotated[
        str | None, typer.Option("--platform", metavar="PLATFORM", help="Only the images for this platform.")
    ] = None,
) -> None:
    """List the cluster's images."""
    from formation.client.images.platforms import named_platforms

    rows = cli.client.fetch(LIST_IMAGES)
    rows.sort(key=lambda image: (image["name"], -image["built_ms"]))
    shows_platform = any(_platform(image) != "linux/amd64" for image in rows)
    wanted = [f"linux/{name}" for name in named_platforms(platform)]
    rows = [image for image in rows if not wanted or _platform(image) in wanted]
    columns = image_columns(own_account(cli).get("account", ""), shows_platform=shows_platform)
    cli.out.rows(rows, columns, name="digest", empty="No images yet. Build one: formation image build DIRECTORY")


@command(
    group, "show", examples=("formation image show hello", "formation image show hello -o json"), aliases=("inspect", "info")
)
def show_image(
    cli: Cli,
    image: Annotated[
        str,
        typer.Argument(metavar="IMAGE", help="Image name, digest, or unique digest prefix.", autocompletion=complete_images),
    ],
    platform: Platform = None,
) -> None:
    """Show an image."""
    print_image(cli, look_up_variant(cli, image, platform))
