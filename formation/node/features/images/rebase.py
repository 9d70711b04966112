"""Puts the files that a release has copied into an image onto another base, without the project that they came from."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import trio

from formation.core.errors import UsageError
from formation.core.files.atomic_write import disk_errors
from formation.core.ids import NodeId
from formation.core.model.workload.copied import ARCHIVE_DIRECTORY
from formation.core.model.workload.copied_layer import layer_formfile
from formation.core.model.workload.kernel_modules import MODULE_VARIABLES
from formation.core.spec import ImageRecord
from formation.pack.builder.image import BuildProgress
from formation.pack.service import FORMFILE_NAME, BuiltImage, PackService


async def rebase(
    pack: PackService, context: Path, progress: Callable[[BuildProgress], None], *, old: ImageRecord, base: ImageRecord
) -> BuiltImage:
    """Repeat the client's build in an empty `context`. The old layer is not reused, because it may have parts of its base."""
    image = await pack.resolve_image(old.digest, holders=tuple(map(NodeId, old.holders)), progress=lambda _: None)
    config = image.manifest.config
    built_indexes = {step.layer for step in config.history}
    layers = [path for index, path in enumerate(image.layer_paths) if index in built_indexes]
    variables = [variable.key for variable in config.env if variable.key in MODULE_VARIABLES]
    if len(config.history) > 1 or not (layers or variables):
        raise UsageError(f"image {old.digest[:19]} does not add copied files to a base", hint="build it again from its files")
    if layers:
        await pack.copy_from_layer(layers[0], ARCHIVE_DIRECTORY, into=context / "archives")
    text = layer_formfile(config.name, base=base.digest, has_archives=bool(layers), module_variables=variables)
    with disk_errors(context):
        await trio.Path(context / FORMFILE_NAME).write_text(text)
    return await pack.build_image(
        context,
        architecture=image.manifest.architecture,
        find_image=lambda _: (base.digest, tuple(map(NodeId, base.holders))),
        progress=progress,
    )
