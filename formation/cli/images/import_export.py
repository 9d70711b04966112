"""`formation image export|import`: exchange images as OCI layouts, and import container images."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from formation.api.image_jobs import PULL_IMAGE
from formation.cli.framework.command import command
from formation.cli.framework.context import Cli
from formation.cli.images.lookup import find_image
from formation.cli.images.manage import Image, run_image_operation
from formation.cli.images.show import Platform, Platforms, group, print_image
from formation.core.errors import ConflictError, HostError
from formation.core.units import format_size


@command(
    group,
    "export",
    examples=(
        "formation image export hello hello.tar     a reproducible tar archive",
        "formation image export hello layout/       an OCI layout directory",
    ),
    aliases=("save",),
)
def export_image(
    cli: Cli,
    image: Image,
    to: Annotated[str, typer.Argument(metavar="FILE|DIR/", help="A tar file, or a directory if it ends in a slash.")],
    force: Annotated[bool, typer.Option("--force", help="Overwrite an existing file.")] = False,
    platform: Platform = None,
) -> None:
    """Export an image.

    Writes an OCI layout that includes a signed statement of the image's build inputs.
    """
    from formation.cli.actions.download import download
    from formation.client.node import segment

    target, is_directory = Path(to), to.endswith("/")
    if target.exists() and (target.is_dir() or not force):
        raise ConflictError(
            f"{target} already exists", hint="choose another name" + ("" if target.is_dir() else ", or use --force")
        )
    found = find_image(cli, image, platform)
    digest = found["digest"]
    if "layers" not in found:
        # A node can export only an image that it stores.
        run_image_operation(cli, PULL_IMAGE, {"image": digest}, what=image)
    part = target.with_name(f"{target.name}.tar.part") if is_directory else target
    size_bytes = download(cli, f"/v1/exports/{segment(digest)}", part)
    if is_directory:
        unpack_export(part, target)
    shown = {"path": str(target), "digest": digest, "size_bytes": size_bytes, "builders": found.get("builders", [])}
    cli.out.result(f"Exported {found['name']} to {target}: {format_size(size_bytes)}", shown, name="path")


def unpack_export(part: Path, folder: Path) -> None:
    """Unpack an exported image into a new directory, and delete the archive."""
    import tarfile

    from formation.core.files.safe_tar import Unpacker

    try:
        folder.mkdir(parents=True)
        unpacker = Unpacker(folder, what="exported image")
        with tarfile.open(part, "r:") as archive:
            for member in archive:
                unpacker.write(archive, member)
    except (OSError, tarfile.TarError) as exc:
        raise HostError(f"cannot write {folder}: {exc}", hint="check free space and permissions") from exc
    finally:
        part.unlink(missing_ok=True)


@command(
    group,
    "import",
    examples=(
        "formation image import hello.tar                          an exported image, which keeps its digest",
        "formation image import oci:docker.io/library/nginx:1.27   convert a container image",
        "formation image import saved.tar --name db                an archive from docker save",
    ),
    aliases=("load",),
    forwarded=True,
)
def import_image(
    cli: Cli,
    source: Annotated[str, typer.Argument(metavar="FILE|DIR|oci:…", help="A tar archive, OCI layout or registry image.")],
    name: Annotated[
        str | None, typer.Option("--name", "-t", metavar="NAME", help="Name for a container image. Default: from the source.")
    ] = None,
    platform: Platforms = None,
) -> None:
    """Import an image or container image.

    The source is a file, a directory or a registry. Every node of the image's architecture can then run it.
    """
    from formation.cli.images.importer import import_source
    from formation.cli.images.session import sessions_per_platform, warn_about_variants

    for session in sessions_per_platform(cli, platform):
        last = import_source(cli, session, source, name=name)
        print_image(cli, last["image"])
        if cli.out.is_for_people and not last["was_container"]:
            signers = ", ".join(f"{each['signed_by']} (built by {each['built_by']})" for each in last["provenance"])
            cli.out.line(f"Signed    {signers or 'no'}")
    warn_about_variants(cli, last["image"]["name"])
