"""How a release's copied files get into a service's image."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from formation.core.model.workload.copied import ARCHIVE_DIRECTORY


def layer_formfile(name: str, *, base: str, has_archives: bool, module_variables: Iterable[str] = ()) -> str:
    """Return the Formfile that adds its context's directory `archives`, and kernel modules, to the image with a digest."""
    lines = [f"NAME {name}", f"FROM image:base@{base}"]
    lines += [f"COPY --chmod=700 archives {ARCHIVE_DIRECTORY}"] if has_archives else []
    lines += [f"ENV {variable}=1" for variable in module_variables]
    return "\n".join(lines) + "\n"


def layer_digest(archives: bytes, module_variables: Iterable[str]) -> str:
    """Return the digest by which a release knows that layer. `archives` has the name and the digest of each archive."""
    return "sha256:" + hashlib.sha256(archives + "".join(module_variables).encode()).hexdigest()
