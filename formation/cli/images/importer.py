"""Imports an image from a registry or a file, for `image import` and for commands that take such a reference as IMAGE."""

from __future__ import annotations

import time
from pathlib import Path
from tempfile import TemporaryDirectory

from formation.api.image_jobs import BuildLine
from formation.api.images import FoundImage
from formation.cli.actions.progress import Progress
from formation.cli.framework.context import Cli
from formation.cli.images.build_output import BuildLines
from formation.client.images.operations import build_formfile, import_image
from formation.client.images.session import ImageSession, OnLine
from formation.client.images.upload import describe_files
from formation.core.errors import NotFoundError, UsageError
from formation.core.model.build_context import ContextItem


def import_source(cli: Cli, session: ImageSession, source: str, *, name: str | None = None) -> BuildLine:
    """Import an image and show the progress. Return the node's last response, which has the image under `image`.

    Args:
      source: `oci:HOST/PATH[:TAG]`, or the path of a tar archive or an OCI layout. `oci:./PATH[:TAG]` selects a tag in one.
      name: the name for a container image; None derives it from the source.

    Raises:
      FormationError: there is no such image, or the node rejects it.
    """
    from formation.cli.images.formfile import layout_path

    started_s = time.monotonic()
    reference, directory = source, None
    items: tuple[ContextItem, ...] = ()
    with Progress(cli.out) as progress:
        lines = BuildLines(progress, cli.out.warn)
        if source.startswith("oci:./") or not source.startswith("oci:"):
            path, selector = layout_path(source)
            if not path.exists():
                is_registry = "/" in source and "." in source.partition("/")[0].strip(".") and not source.startswith("oci:")
                hint = f"for a registry image, write oci:{source}" if is_registry else "check the path"
                raise NotFoundError(f"{source} does not exist", hint=hint)
            reference, directory, items = _describe_local(path, lines.take)
            reference += selector
        last = import_image(session, reference, name=name or "", directory=directory, items=items, on_line=lines.take)
        lines.finish()
        progress.step(
            f"{'built' if last['was_container'] else 'imported'} {last['image']['name']}", time.monotonic() - started_s
        )
    return last


def _describe_local(path: Path, on_line: OnLine) -> tuple[str, Path, tuple[ContextItem, ...]]:
    """Return the reference, context directory and files of a tar or OCI layout. Raises UsageError if it is not an image."""
    from formation.pack.oci.source import check_local
    from formation.pack.reference import parse_base

    real = path.resolve()
    try:
        check_local(real, what=str(path))
        inside = [file for file in real.rglob("*") if file.is_file()] if real.is_dir() else [real]
    except OSError as exc:
        raise UsageError(f"cannot read {path}: {exc.strerror}", hint="check its owner and mode") from exc
    reference = str(parse_base(f"oci:./{real.name}"))
    return reference, real.parent, describe_files(real.parent, inside, on_line)


def build_base(cli: Cli, session: ImageSession, base: str, *, name: str) -> FoundImage:
    """Build an image of only a built-in base, such as `debian:bookworm`. Raises like `import_source`."""
    started_s = time.monotonic()
    with TemporaryDirectory(prefix="formation-") as temporary, Progress(cli.out) as progress:
        directory = Path(temporary)
        (directory / "Formfile").write_text(f"NAME {name}\nFROM {base}\n")
        lines = BuildLines(progress, cli.out.warn)
        image = build_formfile(session, directory, on_line=lines.take)
        lines.finish()
        progress.step(f"built {name}", time.monotonic() - started_s)
    return image
