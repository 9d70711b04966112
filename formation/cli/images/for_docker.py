"""Converts an image of the cluster into one that Docker runs. That happens on this machine, so it imports `formation.pack`."""

from __future__ import annotations

import os
import tarfile
from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory

from formation.api.image_jobs import PULL_IMAGE
from formation.cli.actions.download import download
from formation.cli.framework.context import Cli
from formation.cli.images.import_export import unpack_export
from formation.cli.images.session import image_session
from formation.client.images.lookup import get_image
from formation.client.images.session import OnLine, ProgressLine
from formation.client.node import segment
from formation.core.errors import HostError
from formation.pack.oci.container_archive import write_container_archive


def convert_image(cli: Cli, digest: str, tag: str, write: Callable[[bytes], object], on_line: OnLine) -> None:
    """Fetch an image from the node, and write it as an archive for `docker load`."""
    session = image_session(cli)
    if "layers" not in get_image(session, digest):
        # A node can export only an image that it stores.
        session.run(PULL_IMAGE, {"image": digest}, on_line)
    # /tmp is often in memory, and an image may have gigabytes.
    parent = os.environ.get("TMPDIR") or "/var/tmp"  # noqa: S108
    try:
        with TemporaryDirectory(prefix="formation-", dir=parent) as name:
            work = Path(name)
            on_line(ProgressLine("export", "reading it from the node"))
            download(cli, f"/v1/exports/{segment(digest)}", work / "bundle.tar")
            unpack_export(work / "bundle.tar", work / "bundle")
            on_line(ProgressLine("convert", "writing it to Docker"))
            write_container_archive(work / "bundle", digest, write, tag=tag, work=work)
    except BrokenPipeError:
        # Docker has ended, and its own message has the cause.
        raise
    except (OSError, tarfile.TarError) as exc:
        raise HostError(f"cannot convert the image in {parent}: {exc}", hint="free some space there, or set TMPDIR") from exc
