"""Has a node import or build an image, and records the result as the account's build.

An image is returned as the API's record with `volumes` (the paths of its `VOLUME` instructions) and `stop_signal` (0: none).
"""

from __future__ import annotations

import re
from base64 import b64decode
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from formation.client.images.context import find_form_ignore_file, read_ignore_file, walk_context
from formation.client.images.login import login_body
from formation.client.images.names import docker_reference
from formation.client.images.session import ImageSession, OnLine, ProgressLine, ignore_line
from formation.client.images.upload import describe_files, send_context
from formation.client.node import segment
from formation.core.errors import FormationError, NotFoundError, UnavailableError, UsageError, error_from_code
from formation.core.files.text_file import decode_text
from formation.core.files.user_file import open_user_file
from formation.core.ids import check_label
from formation.core.model.build_context import ContextItem
from formation.core.model.images.builds import BUILDS_KEY_PREFIX, with_build

FORMFILE_NAME = "Formfile"
# Enough providers to find one that is online.
_HOLDER_COUNT_MAX = 8
# A node of version 0.1.0 reports neither.
_DEFAULTS = {"volumes": [], "stop_signal": 0}
# The node parses a Formfile. A wrong match here would only send a login that the node does not use.
_FROM = re.compile(r"""^[ \t]*FROM[\s\\]+["']?([^\s"']+)""", re.IGNORECASE | re.MULTILINE)
_FORMFILE_START_BYTES = 1024 * 1024


def pull_image(session: ImageSession, reference: str, *, name: str = "", on_line: OnLine = ignore_line) -> dict[str, Any]:
    """Import a container image from a registry. `reference` follows Docker's rules, so `nginx` is on Docker Hub.

    Args:
      name: by default one that no other repository or tag gets.

    Raises:
      FormationError: the reference is invalid, or the registry does not serve the image.
    """
    parsed = docker_reference(reference)
    return _image_of(import_image(session, f"oci:{parsed}", name=name or parsed.image_name, on_line=on_line))


def import_image(
    session: ImageSession,
    reference: str,
    *,
    name: str = "",
    directory: Path | None = None,
    items: Sequence[ContextItem] = (),
    on_line: OnLine = ignore_line,
) -> dict[str, Any]:
    """Import `oci:HOST/PATH`, or `oci:./PATH` from the `items` of `directory`. Return the node's last message."""
    query = {"reference": reference} | ({"name": check_label(name, what="image name")} if name else {})
    if directory is not None:
        query["context"] = send_context(session, directory, items, on_line)
    return _run(session, "import", query, on_line, pulled=reference)


def import_layout(session: ImageSession, layout: Path, *, name: str, on_line: OnLine = ignore_line) -> dict[str, Any]:
    """Import the only image of a directory that holds an OCI layout, or an unpacked archive of `docker save`."""
    items = describe_files(layout.parent, [path for path in layout.rglob("*") if path.is_file()], on_line)
    reference = f"oci:./{layout.name}"
    return _image_of(import_image(session, reference, name=name, directory=layout.parent, items=items, on_line=on_line))


def build_formfile(
    session: ImageSession,
    directory: Path,
    items: Sequence[ContextItem] | None = None,
    *,
    name: str = "",
    formfile: str = FORMFILE_NAME,
    read_from: Path | None = None,
    on_line: OnLine = ignore_line,
) -> dict[str, Any]:
    """Upload a build context, and have the node build its Formfile.

    Args:
      items: what to upload, sorted by path and including the Formfile; None: all that the ignore file leaves.
      name: replaces the Formfile's NAME.
      formfile: its path in the context.
      read_from: its real path, if that is outside the directory.

    Raises:
      FormationError: the context is unreadable, the Formfile is invalid, or a step failed.
    """
    query = {"name": check_label(name, what="image name")} if name else {}
    if formfile != FORMFILE_NAME:
        query["formfile"] = formfile
    if items is None:
        items = _describe_directory(directory, formfile, on_line)
    query["context"] = send_context(session, directory, items, on_line)
    base = _base_of(read_from or directory / formfile)
    return _image_of(_run(session, "build", query | session.account_query(), on_line, pulled=base))


def describe_image(session: ImageSession, digest: str) -> dict[str, Any]:
    """Return an image of the cluster, asking a node that stores it if the connected one does not. Changes nothing.

    Raises:
      NotFoundError: no node stores the image.
      UnavailableError: none of those that do is reachable.
    """
    image: dict[str, Any] = session.api.get(f"/v1/images/{segment(digest)}", session.account_query())
    if "layers" in image:
        return _DEFAULTS | image
    error: FormationError = NotFoundError(f"no node stores image {digest[:19]} any more", hint="pull or build it again")
    for holder in image.get("holders", ())[:_HOLDER_COUNT_MAX]:
        try:
            for line in replace(session, node_id=str(holder)).stream("describe", {"image": str(image["digest"])}):
                if isinstance(result := line.get("result"), dict):
                    return _DEFAULTS | result | image
        except UnavailableError as exc:
            error = exc
        except NotFoundError:
            continue
    raise error


def _describe_directory(directory: Path, formfile: str, on_line: OnLine) -> tuple[ContextItem, ...]:
    ignore_file = find_form_ignore_file(directory)
    paths = {directory / formfile, *(directory / path for path, _ in walk_context(directory, read_ignore_file(ignore_file)))}
    if not (directory / formfile).is_file():
        raise NotFoundError(f"no Formfile at {directory / formfile}", hint="write one, beginning with NAME and FROM lines")
    return describe_files(directory, [path for path in paths if path.is_symlink() or path.is_dir() or path.is_file()], on_line)


def _base_of(formfile: Path) -> str:
    """Return what follows FROM; empty if there is none."""
    try:
        with open_user_file(formfile, hint="") as file:
            found = _FROM.search(decode_text(file.read(_FORMFILE_START_BYTES), errors="replace"))
    except UsageError:
        return ""
    return found[1] if found else ""


def _image_of(last: Mapping[str, Any]) -> dict[str, Any]:
    return _DEFAULTS | dict(last["image"])


def _run(session: ImageSession, verb: str, query: Mapping[str, str], on_line: OnLine, *, pulled: str) -> dict[str, Any]:
    last: dict[str, Any] = {}
    for last in session.stream(verb, query, login_body(pulled, on_line)):
        if last.get("step", "done") != "done":
            on_line(ProgressLine(str(last["step"]), str(last.get("text", ""))))
    if not isinstance(last.get("image"), dict):
        raise UnavailableError(f"the node ended the {verb} without a result", hint="see formation node logs, then try again")
    return last | {"image": _record_build(session, last["image"], on_line)}


def _record_build(session: ImageSession, image: dict[str, Any], on_line: OnLine) -> dict[str, Any]:
    """Sign the build into the account's list, and return the image with the account among its builders.

    Raises:
      FormationError: the cluster rejected the record, so the name still means the account's previous build.
    """
    from formation.client.intents import network_id_of, sign_and_submit
    from formation.core.event import ValuePut

    api, name = session.api, str(image["name"])
    try:
        signer = session.find_signer()
    except (NotFoundError, UsageError) as exc:
        text = f"{name} is not recorded as your build, so use its digest to be sure of it: {exc.message}"
        on_line(ProgressLine("unrecorded", text))
        return image
    account, key = signer.account_id, f"{BUILDS_KEY_PREFIX}{name}"
    try:
        before = _read_value(session, account, key)
        if (after := with_build(before, str(image["digest"]))) != before:
            sign_and_submit(api, signer, network_id_of(api), ValuePut(value=after), f"{account}/{key}")
    except FormationError as exc:
        message = f"{name} is built as {str(image['digest'])[:19]}, but is not recorded as your build: {exc.message}"
        raise error_from_code(exc.code, message, exc.hint) from exc
    builders = image.get("builders", [])
    if any(each["account"] == account for each in builders):
        return image
    return image | {"builders": [*builders, {"account": account, "handle": ""}]}


def _read_value(session: ImageSession, account: str, key: str) -> bytes:
    try:
        return b64decode(session.api.get("/v1/values", {"account": account, "key": key}).get("value_base64") or "")
    except NotFoundError:
        return b""
