"""`formation image pull|push|rm|prune|usage|pin|verify`: manage the images that one node stores."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Annotated

import typer

from formation.api import Operation
from formation.api import image_jobs as jobs
from formation.cli.actions.vm_columns import since_text
from formation.cli.framework.command import Yes, command
from formation.cli.framework.completion import complete_images
from formation.cli.framework.confirm import is_confirmed
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column, Format
from formation.cli.images.lookup import find_image, look_up_image, report_builder
from formation.cli.images.show import Platform, group
from formation.core.errors import ConflictError
from formation.core.model.images.tag import is_tag, parse_tag
from formation.core.units import format_size

Image = Annotated[str, typer.Argument(metavar="IMAGE", help="Name, digest or tag.", autocompletion=complete_images)]
Images = Annotated[
    list[str], typer.Argument(metavar="IMAGE...", help="Names, digests or tags.", autocompletion=complete_images)
]

_USED_COLUMNS: tuple[Column[jobs.StoredImage], ...] = (
    Column("NAME", lambda image: image["name"]),
    Column("DIGEST", lambda image: image["digest"][:19]),
    Column("SIZE", lambda image: format_size(image["size_bytes"])),
    Column("USED", lambda image: since_text(image["used_ms"])),
    Column("KEPT BY", lambda image: ", ".join(image["kept_by"]) or "nothing"),
)
_CACHE_COLUMNS: tuple[Column[jobs.CacheSize], ...] = (
    Column("CACHE", lambda cache: cache["name"]),
    Column("SIZE", lambda cache: format_size(cache["size_bytes"])),
)


def run_image_operation(
    cli: Cli, operation: Operation[jobs.ImageJob[jobs.Result]], query: Mapping[str, str], *, what: str = ""
) -> jobs.Result:
    """Run an image operation with a progress line labelled `what`. Return its result, or raise the node's error."""
    from formation.cli.actions.progress import Progress
    from formation.cli.images.session import image_session

    started_s = time.monotonic()
    with Progress(cli.out) as progress:
        return image_session(cli).run(operation, query, lambda line: progress.tick(f"{what}{line}", started_s))


def _print_result(cli: Cli, result: Mapping[str, object], text: str) -> None:
    cli.out.result(text, result, name="digest" if "digest" in result else "node")


@command(
    group,
    "pull",
    examples=("formation image pull hello              before a VM needs it", "formation image pull hello --on n2"),
    forwarded=True,
)
def pull_image(cli: Cli, image: Image, platform: Platform = None) -> None:
    """Pull an image to a node.

    An interrupted pull resumes where it stopped.
    """
    from formation.client.images.operations import HOLDER_COUNT_MAX

    found = find_image(cli, image, platform)
    holders = ",".join(found["holders"][:HOLDER_COUNT_MAX])
    result = run_image_operation(cli, jobs.PULL_IMAGE, {"image": found["digest"], "holders": holders}, what=image)
    result |= {"builders": found.get("builders", [])}
    if result["cached"]:
        _print_result(cli, result, f"{result['name']} is already on {result['node']}.")
    else:
        got = f"{format_size(result['pulled_bytes'])} from {result['pulled_from'] or 'its peers'}"
        _print_result(cli, result, f"{result['name']} is on {result['node']}: {got}.")


@command(
    group,
    "push",
    examples=(
        "formation image push hello n2          before a VM on n2 needs it",
        "formation image push hello n2 n3",
    ),
)
def push_image(
    cli: Cli,
    image: Image,
    nodes: Annotated[list[str], typer.Argument(metavar="NODE...", help="Node names or ids.")],
    platform: Platform = None,
) -> None:
    """Push an image to other nodes.

    Each node pulls the image from any node that stores it.
    """
    for node in nodes:
        pull_image(cli.at(node), image, platform)


@command(
    group,
    "rm",
    examples=(
        "formation image rm hello               from the connected node; other nodes keep it",
        "formation image rm hello --on n2       from n2",
        "formation image rm hello:1.0           only the tag; the image stays",
    ),
    aliases=("remove", "delete"),
    forwarded=True,
)
def remove_images(
    cli: Cli,
    images: Images,
    force: Annotated[bool, typer.Option("--force", help="Remove it even if it is pinned or the last copy.")] = False,
    platform: Annotated[str | None, typer.Option("--platform", metavar="PLATFORM", help="Only for this platform.")] = None,
) -> None:
    """Remove images or tags.

    Removes an image from one node. Removing the cluster's last copy needs confirmation on a terminal, or --force.
    """
    for image in images:
        if is_tag(image.rpartition("/")[2]):
            _untag(cli, image, platform)
        else:
            for digest in [find_image(cli, image, platform)["digest"]] if platform else _stored_variants(cli, image):
                _remove(cli, digest, is_forced=force)


def _stored_variants(cli: Cli, image: str) -> list[str]:
    """Return the digests of a name's images that the node stores, or else one of them."""
    from formation.cli.images.session import image_session
    from formation.client.images.platforms import variants_in

    digests = [each["digest"] for each in variants_in(report_builder(cli, look_up_image(cli, image))).values()]
    if len(digests) == 1:
        return digests
    node_id = image_session(cli).working_node()
    return [each for each in digests if node_id in look_up_image(cli, each)["holders"]] or digests[:1]


def _remove(cli: Cli, digest: str, *, is_forced: bool) -> None:
    query = {"image": digest, "force": str(int(is_forced))}
    try:
        result = run_image_operation(cli, jobs.REMOVE_IMAGE, query)
    except ConflictError as exc:
        # An image that a VM uses cannot be forced, and then the hint does not mention --force.
        if is_forced or "--force" not in exc.hint or not cli.is_interactive():
            raise
        if not typer.confirm(f"{exc.message[:1].upper()}{exc.message[1:]}. Remove it permanently?", err=True):
            cli.out.remark("Nothing was removed.")
            return
        result = run_image_operation(cli, jobs.REMOVE_IMAGE, query | {"force": "1"})
    still = f"; still on {', '.join(result['still_on'])}" if result["still_on"] else ""
    _print_result(
        cli, result, f"Removed {result['name']} from {result['node']}, {format_size(result['freed_bytes'])} freed{still}."
    )


def _untag(cli: Cli, tag: str, platform: str | None) -> None:
    from formation.cli.images.session import image_session
    from formation.client.images.lookup import untag

    name, session = parse_tag(tag), image_session(cli, platform=platform)
    untag(session, name, session.needs.allowed)
    text = f"Removed tag {name} for {platform}." if platform else f"Removed tag {name}."
    _print_result(cli, {"digest": "", "name": str(name), "removed": True}, text)


@command(
    group,
    "prune",
    examples=(
        "formation image prune                  superseded builds, caches and leftover files",
        "formation image prune --all            also unused images that other nodes store",
        "formation image prune --dry-run        only show what would be removed",
    ),
    forwarded=True,
)
def prune_images(
    cli: Cli,
    all_: Annotated[bool, typer.Option("--all", "-a", help="Also named images, if other nodes store them.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", "-n", help="Only show what would be removed.")] = False,
    yes: Yes = False,
) -> None:
    """Remove a node's unused images and caches."""
    query = {"all": str(int(all_))}
    found = run_image_operation(cli, jobs.PRUNE_IMAGES, query | {"dry_run": "1"})
    if cli.out.is_for_people and found["images"]:
        cli.out.rows(found["images"], _USED_COLUMNS[:4], name="digest")
    if not dry_run and found["freed_bytes"]:
        question = f"Free {format_size(found['freed_bytes'])}?"
        if not yes and not is_confirmed(cli, question, refusal=None, declined="Nothing was removed."):
            return
        found = run_image_operation(cli, jobs.PRUNE_IMAGES, query)
    if cli.out.quiet or cli.out.format is Format.NAME:
        cli.out.rows(found["images"], (), name="digest")
    else:
        would = "could be" if dry_run else "were"
        _print_result(cli, found, f"{format_size(found['freed_bytes'])} {would} freed on {found['node']}.")
    if busy := found.get("busy_caches"):
        cli.out.remark(f"A build or import is using these caches, so they were kept: {', '.join(busy)}.")


@command(
    group,
    "usage",
    examples=("formation image usage", "formation image usage --on n2 -o json"),
    aliases=("df",),
    forwarded=True,
)
def show_usage(cli: Cli) -> None:
    """Show the disk usage of images and caches."""
    usage = run_image_operation(cli, jobs.MEASURE_IMAGES, {})
    if not cli.out.is_for_people:
        cli.out.record(usage, (), name="node")
        return
    cli.out.rows(usage["images"], _USED_COLUMNS, name="digest", empty=f"No images on {usage['node']}.")
    # A node of version 0.2.0 reports no caches.
    caches = [cache for cache in usage.get("caches", ()) if cache["size_bytes"]]
    if caches:
        cli.out.line("")
        cli.out.rows(caches, _CACHE_COLUMNS, name="name")
    cached = f", and caches {format_size(sum(cache['size_bytes'] for cache in caches))}" if caches else ""
    limit = f" of {format_size(usage['quota_bytes'])}" if usage["quota_bytes"] else ""
    loose = f", {format_size(usage['loose_bytes'])} of it leftovers" if usage["loose_bytes"] else ""
    cli.out.line(
        f"\nImages use {format_size(usage['size_bytes'])}{limit} on {usage['node']}{loose}{cached}; "
        f"{format_size(usage['free_bytes'])} are free."
    )


@command(
    group,
    "pin",
    examples=("formation image pin hello              never evict it to free space", "formation image pin hello --remove"),
    forwarded=True,
)
def pin_image(
    cli: Cli,
    image: Image,
    remove: Annotated[bool, typer.Option("--remove", help="Unpin it.")] = False,
    platform: Platform = None,
) -> None:
    """Pin an image on a node.

    A pinned image is kept even when the disk is full.
    """
    result = run_image_operation(
        cli, jobs.PIN_IMAGE, {"image": find_image(cli, image, platform)["digest"], "unpin": str(int(remove))}
    )
    _print_result(cli, result, f"{result['name']} is {'pinned' if result['is_pinned'] else 'unpinned'} on {result['node']}.")


@command(
    group,
    "verify",
    examples=("formation image verify hello           reads the whole image", "formation image verify hello --repair"),
    forwarded=True,
)
def verify_image(
    cli: Cli,
    image: Image,
    repair: Annotated[bool, typer.Option("--repair", help="Pull damaged parts again from other nodes.")] = False,
    platform: Platform = None,
) -> int:
    """Verify an image against its digest.

    Checks one node's copy. Exits with status 1 if it is damaged.
    """
    result = run_image_operation(
        cli, jobs.VERIFY_IMAGE, {"image": find_image(cli, image, platform)["digest"], "repair": str(int(repair))}, what=image
    )
    name, node, damaged = result["name"], result["node"], len(result["damaged"])
    if not damaged:
        text = f"{name} on {node} is intact: {format_size(result['checked_bytes'])} read."
    elif result["is_whole"]:
        text = f"{name} on {node} is repaired: {damaged} damaged, {format_size(result['pulled_bytes'])} pulled."
    else:
        text = f"{name} on {node} is damaged ({damaged} of its files) and no longer used; --repair pulls them again."
    _print_result(cli, result, text)
    return 0 if result["is_whole"] else 1
