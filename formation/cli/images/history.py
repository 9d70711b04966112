"""`formation image history`: an image's build steps."""

from __future__ import annotations

from typing import TypedDict

from formation.api.images import ImageContents
from formation.cli.framework.command import command
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.cli.images.lookup import find_image
from formation.cli.images.manage import Image
from formation.cli.images.show import Platform, group
from formation.core.errors import NotFoundError, UnavailableError
from formation.core.units import format_size


class _Step(TypedDict):
    step: str
    size_bytes: int
    layer: str


_COLUMNS: tuple[Column[_Step], ...] = (
    Column("STEP", lambda step: step["step"], whole=True),
    Column("SIZE", lambda step: format_size(step["size_bytes"]) if step["size_bytes"] else ""),
    Column("LAYER", lambda step: step["layer"][:19]),
)


@command(
    group, "history", examples=("formation image history web", "formation image history web:1.2 -o json"), aliases=("steps",)
)
def show_history(cli: Cli, image: Image, platform: Platform = None) -> None:
    """Show an image's build steps."""
    from formation.cli.images.session import image_session
    from formation.client.images.operations import describe_image

    digest = find_image(cli, image, platform)["digest"]
    try:
        found = describe_image(image_session(cli), digest)
    except NotFoundError as exc:
        raise UnavailableError(f"no node stores {image} any more", hint="build it again") from exc
    cli.out.rows(_steps(found), _COLUMNS, name="layer")


def _steps(about: ImageContents) -> list[_Step]:
    """List the base and then each step. Where steps share a layer, the last one shows its size."""
    layers, history = about["layers"], about["config"]["history"]
    last = {step["layer"]: number for number, step in enumerate(history)}
    below = min((layer for layer in last if layer is not None), default=len(layers))
    size_bytes = sum(layer["size_bytes"] for layer in layers[:below])
    steps: list[_Step] = [
        {"step": f"FROM {about['config']['base']}", "size_bytes": size_bytes, "layer": layers[0]["digest"] if below else ""}
    ]
    for number, step in enumerate(history):
        layer = None if step["layer"] is None else layers[step["layer"]]
        size_bytes = layer["size_bytes"] if layer and last[step["layer"]] == number else 0
        steps.append({"step": step["text"], "size_bytes": size_bytes, "layer": layer["digest"] if layer else ""})
    return steps
