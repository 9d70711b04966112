"""How a release's copied files get into a service's image."""

from __future__ import annotations

from formation.core.model.workload.copied import ARCHIVE_DIRECTORY
from formation.core.model.workload.guest import NFS_VARIABLE


def layer_formfile(name: str, *, base: str, has_archives: bool, needs_nfs: bool) -> str:
    """Return the Formfile that adds its context's directory `archives`, and the NFS modules, to the image with a digest."""
    lines = [f"NAME {name}", f"FROM image:base@{base}"]
    lines += [f"COPY --chmod=700 archives {ARCHIVE_DIRECTORY}"] if has_archives else []
    lines += [f"ENV {NFS_VARIABLE}=1"] if needs_nfs else []
    return "\n".join(lines) + "\n"
