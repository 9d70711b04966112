"""Records that the caller's account built an image, so that its name means that image to the account."""

from __future__ import annotations

from typing import Any

from formation.cli.actions.signing import submit_event
from formation.cli.framework.context import Cli
from formation.core.errors import FormationError, NotFoundError, UsageError, error_from_code
from formation.core.model.image_builds import BUILDS_KEY_PREFIX, with_build


def record_build(cli: Cli, image: dict[str, Any]) -> dict[str, Any]:
    """Sign the build into the account's list, and return the image with the account among its builders.

    Without a usable key the image belongs to no account, and a warning says so.

    Raises:
      FormationError: the cluster rejected the record, so the name still means the account's previous build.
    """
    from formation.core.event import ValuePut

    cli, name = cli.at(""), str(image["name"])
    try:
        signer = cli.signer()
    except (NotFoundError, UsageError) as exc:
        cli.out.warn(f"{name} is not recorded as your build, so use its digest to be sure of it: {exc.message}")
        return image
    account, key = signer.account_id, f"{BUILDS_KEY_PREFIX}{name}"
    try:
        before = _read_value(cli, account, key)
        if (after := with_build(before, str(image["digest"]))) != before:
            submit_event(cli, ValuePut(value=after), f"{account}/{key}", signer=signer)
    except FormationError as exc:
        message = f"{name} is built as {str(image['digest'])[:19]}, but is not recorded as your build: {exc.message}"
        raise error_from_code(exc.code, message, exc.hint) from exc
    builders = image.get("builders", [])
    if any(each["account"] == account for each in builders):
        return image
    return image | {"builders": [*builders, {"account": account, "handle": ""}]}


def _read_value(cli: Cli, account: str, key: str) -> bytes:
    from base64 import b64decode

    try:
        return b64decode(cli.client.get("/v1/values", {"account": account, "key": key}).get("value_base64") or "")
    except NotFoundError:
        return b""
