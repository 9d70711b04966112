"""Connects the command line to the client's image operations."""

from __future__ import annotations

import os

from formation.cli.actions.lookup import own_account
from formation.cli.framework.context import Cli
from formation.client.images.platforms import Needs, architecture_named, named_platform, named_platforms
from formation.client.images.session import ImageSession
from formation.core.model.images.platform import DEFAULT_VARIABLE


def image_session(cli: Cli, *, builder: str | None = None, platform: str | None = None) -> ImageSession:
    """Return a session with the connected or `--on` node. `builder` overrides the setting `client.builder`."""
    node_id = cli.on_id() if cli.on else ""
    needs = Needs(allowed=named_platform(platform), default=architecture_named(os.environ.get(DEFAULT_VARIABLE, "")))
    account = own_account(cli).get("account", "")
    return ImageSession(cli.own_client, cli.signer, node_id, builder or cli.setting("client.builder"), account, needs)


def warn_about_variants(cli: Cli, reference: str) -> None:
    """Warn if a name or a tag that has just changed still means an older image on another architecture."""
    from formation.client.images.operations import outdated_variants

    for text in outdated_variants(image_session(cli), reference):
        cli.out.warn(text)


def sessions_per_platform(cli: Cli, platforms: str | None, *, builder: str | None = None) -> list[ImageSession]:
    """Return a session for each platform of a comma-separated list. Without any, there is one in which the nodes decide."""
    names, session = named_platforms(platforms), image_session(cli, builder=builder)
    return [session.only(name) for name in names] or [session]
