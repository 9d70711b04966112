"""Resolves the IMAGE of `vm create` and `vm update` to a cluster image, importing one if none matches.

A mistyped name must not run an untrusted image. So a reference without a registry goes to Docker Hub only if it is `NAME:TAG`,
which names an official image there, and the cluster has no image with that name or a similar one. Nor can another account
intercept a built-in base, a file or a registry image by choosing a name or a handle that looks like it.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from formation.api.images import LIST_IMAGES, FoundImage, ShownImage
from formation.cli.actions.lookup import own_account
from formation.cli.images.lookup import look_up_image, report_builder
from formation.client.vms.condition import label_of
from formation.core.errors import ConflictError, FormationError, NotFoundError, UsageError
from formation.core.model.images.origin import is_own, origin_text
from formation.core.own_names import own_name

if TYPE_CHECKING:
    from formation.api.vms import ShownVm
    from formation.cli.framework.context import Cli
    from formation.client.images.lookup import ImageToRun
    from formation.client.images.session import ImageSession

    Fetch = Callable[[ImageSession], FoundImage]

_BUILT_IN_BASES = ("busybox", "debian:bookworm", "debian:trixie")
_REGISTRY_HOST = re.compile(r"(localhost|[^/]*[^/.][.:][^/]+)/.+")
_OFFICIAL_IMAGE = re.compile(r"(?!sha256:)([a-z0-9][a-z0-9._-]*)(:[\w][\w.-]*|(:[\w][\w.-]*)?@sha256:[0-9a-f]{64})")
_BARE_NAME = re.compile(r"(?:image:)?([a-z0-9-]+)(?::latest)?")
_HUB_NAME = re.compile(r"[a-z0-9][a-z0-9._-]*(/[a-z0-9][a-z0-9._-]*)?(:[\w][\w.-]*)?")
# One wrong letter in a name of four, or two swapped ones, gives 0.75.
_SIMILARITY_MIN = 0.75
_DIGEST_DIGIT_COUNT = 12


def resolve_image(
    cli: Cli, session: ImageSession, reference: str, *, may_import: bool = True, keeps_data: bool = True
) -> ImageToRun:
    """Return the image that a reference names for a VM with the session's needs, importing it if needed.

    Args:
      reference: anything that `find_image`, `image import` or FROM accepts. `oci:` may be omitted.
      may_import: False for a dry run.
      keeps_data: False if the VM can have `other_images`, which are then imported too.

    Raises:
      FormationError: nothing matches, or the import failed.
    """
    from formation.client.images.lookup import image_to_run

    session.choice().check("the VM")
    image = _resolve(cli, session, reference, may_import=may_import, keeps_data=keeps_data)
    return report_builder(cli, image_to_run(session, image, reference, warn=cli.out.warn))


def resolve_update_image(cli: Cli, reference: str, vm: ShownVm, platform: str | None = None) -> ImageToRun:
    """Return the image for an existing VM. A bare name means the caller's build, or for a manager also the owner's.

    Raises:
      ConflictError: the name would switch the VM to the image of an account that it does not name.
      FormationError: nothing matches, or the import failed.
    """
    from formation.cli.images.session import image_session
    from formation.client.images.lookup import image_to_run, needs_of_vm

    session = image_session(cli, platform=platform)
    session = session.needing(needs_of_vm(session, vm))
    session.choice().check(label_of(vm))
    if (bare := _BARE_NAME.fullmatch(reference)) is None:
        return resolve_image(cli, session, reference, keeps_data=bool(session.needs.data))
    image = _by_bare_name(cli, session, reference, bare[1], vm)
    return report_builder(cli, image_to_run(session, image, reference, warn=cli.out.warn))


def _by_bare_name(cli: Cli, session: ImageSession, reference: str, name: str, vm: ShownVm) -> FoundImage:
    account, owners = own_account(cli).get("account"), None
    if vm["owner"] != account:
        with suppress(NotFoundError):
            owners = look_up_image(cli, f"{vm['owner']}/{name}:latest")
    try:
        image = _resolve(cli, session, reference, may_import=True, keeps_data=bool(session.needs.data))
    except ConflictError:
        if owners is None:
            raise
        image = owners
    if image.get("is_explicit") or (owners is None and (is_own(image) or image["digest"] == vm["spec"]["image"])):
        return image
    if owners is None:
        builder = next((each["handle"] or each["account"] for each in image["builders"]), "")
        raise ConflictError(
            f"cannot update {own_name(label_of(vm))}: you have no image named {name}, and {origin_text(image)}",
            hint=f"build your own, or name that one: --image {f'{builder}/{name}' if builder else image['digest'][:19]}",
        )
    if not is_own(image) or image["digest"] == owners["digest"]:
        return owners
    if _builders_of(cli, vm["spec"]["image"]) & {account, vm["owner"]} == {account}:
        # The VM already runs this manager's builds.
        return image
    raise ConflictError(
        f"cannot update {own_name(label_of(vm))}: both you and its owner have an image named {name}",
        hint=f"name one: --image {account}/{name} or --image {vm['owner']}/{name}",
    )


def _builders_of(cli: Cli, digest: str) -> set[str]:
    try:
        return {each["account"] for each in look_up_image(cli, digest).get("builders", ())}
    except NotFoundError:
        return set()


def _resolve(cli: Cli, session: ImageSession, reference: str, *, may_import: bool, keeps_data: bool) -> FoundImage:
    fetch = None if reference.removeprefix("image:").startswith("did:key:") else _unambiguous_source(cli, reference)
    if reference.startswith("image:") and "/" in reference:
        return _look_up_base(cli, reference)
    if fetch is None:
        try:
            return look_up_image(cli, reference)
        except (NotFoundError, UsageError) as error:
            if reference.startswith("image:"):
                return _look_up_base(cli, reference)
            fetch = _official_image(cli, reference, error)
    elif "/" not in reference:
        # The caller's own image or tag can stand for a built-in base or a file of the same name.
        with suppress(NotFoundError, UsageError, ConflictError):
            if is_own(found := look_up_image(cli, reference)) or found.get("is_explicit"):
                return found
    if not may_import:
        raise UsageError(f"--dry-run imports nothing, and {reference} would be imported", hint="run it without --dry-run")
    from formation.client.images.operations import other_architectures
    from formation.client.images.platforms import variants_in

    image = fetch(session)
    others = other_architectures(session, image, fetch, lambda line: cli.out.remark(str(line)))
    variants = dict(variants_in(image))
    if not keeps_data:
        for other in others:
            variants |= variants_in(other)
    return image | {"variants": variants}


def _look_up_base(cli: Cli, reference: str) -> FoundImage:
    name, _, digest = reference.removeprefix("image:").partition("@")
    return look_up_image(cli, digest or name)


def _unambiguous_source(cli: Cli, reference: str) -> Fetch | None:
    """Return the importer for a reference that is clearly a built-in base, a file or a registry image; otherwise None."""
    if reference in _BUILT_IN_BASES:
        from formation.cli.images.importer import build_base

        return partial(build_base, cli, base=reference, name=reference.replace(":", "-"))
    if reference.startswith(("oci:./", "./", "../", "/")) or _is_image_file(reference):
        return partial(_import, cli, reference, None)
    if reference.startswith("oci:") or _REGISTRY_HOST.fullmatch(reference):
        return partial(_import, cli, f"oci:{reference.removeprefix('oci:')}", import_name(reference))
    return None


def _is_image_file(reference: str) -> bool:
    path = Path(reference)
    try:
        return ("." in path.name and path.is_file()) or (path / "oci-layout").is_file()
    except OSError:
        return False


def _official_image(cli: Cli, reference: str, error: FormationError) -> Fetch:
    """Return the importer for `NAME:TAG` on Docker Hub. Raises if the reference has another form or looks like a typo."""
    if reference.startswith("sha256:") or not (_HUB_NAME.fullmatch(reference) or _OFFICIAL_IMAGE.fullmatch(reference)):
        raise error
    on_hub = f"docker.io/{'' if '/' in reference else 'library/'}{reference}"
    similar = _similar_image(reference, cli.client.fetch(LIST_IMAGES))
    if similar is None and _OFFICIAL_IMAGE.fullmatch(reference):
        return partial(_import_official, cli, reference, on_hub)
    local = f"did you mean {similar}?" if similar else "formation image list shows the cluster's images."
    raise NotFoundError(f"no image matches {reference!r}", hint=f"{local} For Docker Hub's, write {on_hub}") from error


def _similar_image(reference: str, images: list[ShownImage]) -> str | None:
    """Return the cluster's image name or tag that was probably meant, or None."""
    name = re.split("[:@]", reference.rpartition("/")[2])[0]
    known = []
    for image in images:
        known.append(image["name"])
        known += [tag["name"] for tag in image["tags"]]
    if ":" in reference:
        # An earlier import of `redis:7` is named `redis-7`, which does not make `redis:8` a typing error.
        known = [text for text in known if not text.startswith(f"{name}-")]
    names = difflib.get_close_matches(name, {text.partition(":")[0] for text in known}, n=1, cutoff=_SIMILARITY_MIN)
    candidates = [text for text in known if text.partition(":")[0] in names]
    return next(iter(difflib.get_close_matches(reference, candidates, n=1, cutoff=0)), None)


def import_name(reference: str) -> str:
    """Derive the name of a registry image: `postgres-16` for `…/postgres:16`.

    A name refers to its newest image, so plain `postgres` would redirect a name that may already be in use.
    """
    from formation.client.images.names import label_from

    path, _, digest = reference.partition("@")
    repository, _, tag = path.rpartition("/")[2].partition(":")
    version = tag or digest.removeprefix("sha256:")[:_DIGEST_DIGIT_COUNT] or "latest"
    return label_from(f"{repository}-{version}")


def _import(cli: Cli, source: str, name: str | None, session: ImageSession) -> FoundImage:
    from formation.cli.images.importer import import_source

    return import_source(cli, session, source, name=name)["image"]


def _import_official(cli: Cli, reference: str, on_hub: str, session: ImageSession) -> FoundImage:
    try:
        return _import(cli, f"oci:{on_hub}", import_name(on_hub), session)
    except FormationError as error:
        message = f"no image of the cluster matches {reference!r}, and the import from Docker Hub failed: {error.message}"
        raise type(error)(message, hint=f"formation image list shows the cluster's images; {error.hint}") from error
