"""Tests whether build steps can run on this host."""

from __future__ import annotations

import tarfile
import tempfile
from pathlib import Path

from formation.pack.builder.sandbox.idmap import chown_to_image_root
from formation.pack.builder.sandbox.job import Job, WriteFiles
from formation.pack.builder.sandbox.runner import run_job

_EMPTY_ARCHIVE = bytes(tarfile.RECORDSIZE)


def check_sandbox(parent: Path | None) -> None:
    """Run an empty step, which needs namespaces, id maps and an overlay. Blocks for about 0.3 s, and leaves no files.

    Args:
      parent: a directory on the file system that builds will use; None for the temporary directory.

    Raises:
      HostError, OSError: the step failed.
    """
    with tempfile.TemporaryDirectory(prefix=".formation-check-", dir=parent) as name:
        folder = Path(name)
        (folder / "job").mkdir()
        for path in (folder, folder / "job"):
            chown_to_image_root(path)
        job = Job(folder="job", action=WriteFiles(owner="0", group="0"))
        run_job(folder, job, feed=[_EMPTY_ARCHIVE])
