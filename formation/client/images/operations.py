"""Has a node import or build an image, and records the result as the account's build.

An image is returned as the API's record with `volumes` (the paths of its `VOLUME` instructions) and `stop_signal` (0: none).
It has the best architecture for the session's needs that its base is available for.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import cast

from formation.api import Operation
from formation.api.image_jobs import BUILD_IMAGE, DESCRIBE_IMAGE, IMPORT_IMAGE, BuildLine
from formation.api.images import FoundImage, ImageContents
from formation.api.node import GET_STATUS, ShownNode
from formation.client.images.context import find_form_ignore_file, read_ignore_file, walk_context
from formation.client.images.login import login_body
from formation.client.images.lookup import get_image, read_value
from formation.client.images.names import docker_reference
from formation.client.images.platforms import architecture_in, architecture_named, outdated_text, variants_in
from formation.client.images.session import ImageSession, OnLine, ProgressLine, ignore_line, verb_of
from formation.client.images.upload import describe_files, send_context
from formation.client.intents import network_id_of, put_value
from formation.client.polling import SHORT_INTERVAL_S, poll
from formation.client.vm_request import nodes_older_than
from formation.core.errors import DeniedError, FormationError, NotFoundError, UnavailableError, UsageError, error_from_code
from formation.core.files.text_file import decode_text
from formation.core.files.user_file import open_user_file
from formation.core.ids import check_label
from formation.core.linux.architecture import AMD64, find_architecture
from formation.core.model.build_context import ContextItem
from formation.core.model.images.builds import BUILDS_KEY_PREFIX, with_build
from formation.core.spec.architectures import MACHINE_LABEL
from formation.releases import Capability

FORMFILE_NAME = "Formfile"
# Enough providers to find one that is online.
HOLDER_COUNT_MAX = 8
# A node of version 0.1.0 reports neither.
_DEFAULTS: ImageContents = {"volumes": [], "stop_signal": 0}
# The node parses a Formfile. A wrong match here would only send a login that the node does not use.
_FROM = re.compile(r"""^[ \t]*FROM[\s\\]+["']?([^\s"']+)""", re.IGNORECASE | re.MULTILINE)
_RUNS_PROGRAMS = re.compile(r"^[ \t]*(RUN\s|INSTALL\s|FROM\s+debian\b)", re.IGNORECASE | re.MULTILINE)
_FORMFILE_START_BYTES = 1024 * 1024
# How long the connected node gets to learn of an image that another node has built.
_REPLICATION_S_MAX = 10.0


class _LackingError(UsageError):
    """An image or a base lacks the architecture."""

    platforms: Sequence[str] = ()


def pull_image(session: ImageSession, reference: str, *, name: str = "", on_line: OnLine = ignore_line) -> FoundImage:
    """Import a container image from a registry. `reference` follows Docker's rules, so `nginx` is on Docker Hub.

    Args:
      name: by default one that no other repository or tag gets.

    Raises:
      FormationError: the reference is invalid, or the registry does not serve the image.
    """
    parsed = docker_reference(reference)
    return {**_DEFAULTS, **import_image(session, f"oci:{parsed}", name=name or parsed.image_name, on_line=on_line)["image"]}


def import_image(
    session: ImageSession,
    reference: str,
    *,
    name: str = "",
    directory: Path | None = None,
    items: Sequence[ContextItem] = (),
    source: str = "",
    known_as: Sequence[str] = (),
    on_line: OnLine = ignore_line,
) -> BuildLine:
    """Import `oci:HOST/PATH`, or `oci:./PATH` from the `items` of `directory`. Return the node's last message.

    Args:
      source: identifies what the image was built from, if the caller knows that better than the node.
      known_as: the digests that a local image has in registries, by which the node tells whether its tag has moved.
    """
    query = {"reference": reference} | ({"name": check_label(name, what="image name")} if name else {})
    if known_as and not nodes_older_than(Capability.LOCAL_ORIGINS.since, session.nodes()):
        query["known_as"] = ",".join(known_as)
    if directory is not None:
        query["context"] = send_context(session, directory, items, on_line)
    last = _make(session, reference, lambda each: _run(each, IMPORT_IMAGE, query, on_line, pulled=reference))
    image = last["image"] | {"source": source} if source else last["image"]
    return last | {"image": _record_build(session, image, on_line)}


def import_layout(
    session: ImageSession,
    layout: Path,
    *,
    name: str,
    source: str = "",
    known_as: Sequence[str] = (),
    on_line: OnLine = ignore_line,
) -> FoundImage:
    """Import the only image of a directory that holds an OCI layout, or an unpacked archive of `docker save`."""
    items = describe_files(layout.parent, [path for path in layout.rglob("*") if path.is_file()], on_line)
    reference = f"oci:./{layout.name}"
    last = import_image(
        session, reference, name=name, directory=layout.parent, items=items, source=source, known_as=known_as, on_line=on_line
    )
    return {**_DEFAULTS, **last["image"]}


def build_formfile(
    session: ImageSession,
    directory: Path,
    items: Sequence[ContextItem] | None = None,
    *,
    name: str = "",
    formfile: str = FORMFILE_NAME,
    read_from: Path | None = None,
    on_line: OnLine = ignore_line,
) -> FoundImage:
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
    text = _start_of(read_from or directory / formfile)
    base = _base_of(text)

    def build_on(node: ImageSession) -> BuildLine:
        if read_from is not None and not read_from.is_relative_to(directory.resolve()):
            # The node keeps files by their hash, so the upload of the directory will not ask for this one.
            send_context(node, read_from.parent, describe_files(read_from.parent, [read_from], on_line), on_line)
        context = {"context": send_context(node, directory, items, on_line)}
        return _run(node, BUILD_IMAGE, query | context | session.account_query(), on_line, pulled=base)

    def build(each: ImageSession) -> BuildLine:
        native = _native_node(each) if _RUNS_PROGRAMS.search(text) and not each.node_id else None
        return build_on(each) if native is None else _build_elsewhere(each, native, build_on, on_line)

    return {**_DEFAULTS, **_record_build(session, _make(session, f"the base {base}", build)["image"], on_line)}


def other_architectures(
    session: ImageSession, image: FoundImage, make: Callable[[ImageSession], FoundImage], on_line: OnLine
) -> Iterator[FoundImage]:
    """Make an image for the further architectures that suit. One that fails, or has another source by now, is left out."""
    for architecture in session.choice().offered:
        if architecture == architecture_in(image):
            continue
        try:
            other = make(session.only(architecture))
        except FormationError as exc:
            why = "there is none" if isinstance(exc, _LackingError) else exc.message
            on_line(ProgressLine("note", f"it has no image for linux/{architecture}, so it cannot move there: {why}"))
            continue
        if architecture_in(other) == architecture and other.get("source") == image.get("source"):
            yield other
        elif architecture_in(other) == architecture:
            on_line(ProgressLine("note", f"its image for linux/{architecture} is left out: the source has changed meanwhile"))


def outdated_variants(session: ImageSession, reference: str) -> Iterator[str]:
    """Yield a warning for each architecture on which a name or a tag means an older image."""
    with suppress(FormationError):
        variants = variants_in(get_image(session, reference))
        for name in (name for name, each in variants.items() if each["is_outdated"]):
            yield f"{outdated_text(reference, name, variants)}; make it again with --platform linux/{name}"


def describe_image(session: ImageSession, digest: str) -> FoundImage:
    """Return an image of the cluster, asking a node that stores it if the connected one does not. Changes nothing.

    Raises:
      NotFoundError: no node stores the image.
      UnavailableError: none of those that do is reachable.
    """
    image = get_image(session, digest)
    if "layers" in image:
        return {**_DEFAULTS, **image}
    error: FormationError = NotFoundError(f"no node stores image {digest[:19]} any more", hint="pull or build it again")
    for holder in image["holders"][:HOLDER_COUNT_MAX]:
        try:
            contents: ImageContents = replace(session, node_id=holder).run(DESCRIBE_IMAGE, {"image": image["digest"]})
            return {**_DEFAULTS, **contents, **image}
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


def _base_of(formfile: str) -> str:
    """Return what follows FROM; empty if there is none."""
    return found[1] if (found := _FROM.search(formfile)) else ""


def _start_of(formfile: Path) -> str:
    try:
        with open_user_file(formfile, hint="") as file:
            return decode_text(file.read(_FORMFILE_START_BYTES), errors="replace")
    except UsageError:
        return ""


def _make(session: ImageSession, what: str, make: Callable[[ImageSession], BuildLine]) -> BuildLine:
    """Make an image for the first architecture that suits, and that it is available for."""
    choice, platforms = session.choice(), None
    for architecture in choice.architectures:
        if platforms is None or architecture in map(architecture_named, platforms):
            try:
                return make(session.only(architecture))
            except _LackingError as exc:
                platforms = exc.platforms
    error = choice.lacking(what.replace("oci:", "", 1), platforms or ())
    raise _LackingError(error.message, hint=error.hint)


def _native_node(session: ImageSession) -> ShownNode | None:
    """Return another node that can run the programs of the session's architecture, if the connected one cannot."""
    nodes, wanted = session.nodes(), session.needs.allowed[0]
    hosts = {node["node_id"]: find_architecture(node.get("labels", {}).get(MACHINE_LABEL, "")) for node in nodes}
    native = [node for node in nodes if str(hosts[node["node_id"]]) == wanted]
    if len(native) in (0, len(nodes)) or str(hosts.get(session.working_node()) or wanted) == wanted:
        return None
    return max((node for node in native if node["live"]), key=lambda node: bool(node["hypervisor"]), default=None)


def _build_elsewhere(
    session: ImageSession, node: ShownNode, build: Callable[[ImageSession], BuildLine], on_line: OnLine
) -> BuildLine:
    platform = f"linux/{session.needs.allowed[0]}"
    on_line(ProgressLine("builder", f"{node['name']}, which can run the steps for {platform}"))
    try:
        last = build(replace(session, node_id=node["node_id"]))
    except DeniedError as exc:
        hint = "choose a node that you operate with formation image build --on NODE, or write a Dockerfile"
        raise DeniedError(f"cannot build for {platform} on {node['name']}: {exc.message}", hint=hint) from exc
    for _ in poll(lambda: None, timeout_s=_REPLICATION_S_MAX, interval_s=SHORT_INTERVAL_S):
        with suppress(NotFoundError):
            if get_image(session, last["image"]["digest"])["holders"]:
                break
    return last


def _run(
    session: ImageSession, operation: Operation[BuildLine], query: Mapping[str, str], on_line: OnLine, *, pulled: str
) -> BuildLine:
    """Run a build or an import for the session's only architecture."""
    last: BuildLine = {}
    for last in session.lines(operation, {**query, **_platform_query(session)}, login_body(pulled, on_line)):
        if "platforms" in last:
            error = _LackingError("the image lacks the platform")
            error.platforms = last["platforms"]
            raise error
        if last.get("step", "done") != "done":
            on_line(ProgressLine(last["step"], last["text"]))
    if "image" not in last:
        message = f"the node ended the {verb_of(operation)} without a result"
        raise UnavailableError(message, hint="see formation node logs, then try again")
    return last


def _platform_query(session: ImageSession) -> dict[str, str]:
    """A node of version 0.2.0 rejects the parameter, and makes only amd64 images."""
    (architecture,), nodes = session.needs.allowed, session.nodes()
    node = next((each for each in nodes if each["node_id"] == session.node_id), None) or session.api.fetch(GET_STATUS)["node"]
    if not nodes_older_than(Capability.ARCHITECTURES.since, [cast("ShownNode", node)]):
        return {"platform": f"linux/{architecture}"}
    if architecture != AMD64.name:
        raise UsageError(
            f"cannot make an image for linux/{architecture} on {node['name']}, which runs Formation {node['version']}",
            hint=f"upgrade that node to {Capability.ARCHITECTURES.since} or later",
        )
    return {}


def _record_build(session: ImageSession, image: FoundImage, on_line: OnLine) -> FoundImage:
    """Sign the build into the account's list, and return the image with the account among its builders.

    Raises:
      FormationError: the cluster rejected the record, so the name still means the account's previous build.
    """
    api, name = session.api, image["name"]
    try:
        signer = session.find_signer()
    except (NotFoundError, UsageError) as exc:
        text = f"{name} is not recorded as your build, so use its digest to be sure of it: {exc.message}"
        on_line(ProgressLine("unrecorded", text))
        return image
    account, key = signer.account_id, f"{BUILDS_KEY_PREFIX}{name}"
    try:
        before = read_value(replace(session, account_id=account), key)
        if (after := with_build(before, image["digest"], image.get("source", ""))) != before:
            put_value(api, signer, network_id_of(api), key, after)
    except FormationError as exc:
        message = f"{name} is built as {image['digest'][:19]}, but is not recorded as your build: {exc.message}"
        raise error_from_code(exc.code, message, exc.hint) from exc
    builders = image.get("builders", [])
    if any(each["account"] == account for each in builders):
        return image
    return image | {"builders": [*builders, {"account": account, "handle": ""}]}
