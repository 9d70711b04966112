"""`formation net domain`: certificates by the DNS challenge, for a node without an open port."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from formation.api.dns import ADD_DOMAIN, REMOVE_DOMAIN
from formation.cli.actions.ownership import claim_node
from formation.cli.framework.command import command, new_group
from formation.cli.framework.context import Cli
from formation.cli.framework.passphrase import ask_secret, has_terminal
from formation.cli.net.check import group as net_group
from formation.core.errors import UsageError
from formation.core.files.user_file import read_user_text

group = new_group("Serve a domain over HTTPS without an open port.")
net_group.add_typer(group, name="domain")

# Above the node's limit for one option, also in UTF-16.
_FILE_SIZE_MAX_BYTES = 32 * 1024
_FORMAT_HINT = "write one option per line, such as auth_token=TOKEN"

DomainName = Annotated[str, typer.Argument(metavar="DOMAIN", help="Your domain, or a part of it: home.example.org.")]


@command(
    group,
    "add",
    examples=(
        "formation net domain add home.example.org --provider cloudflare     asks for the API token",
        "formation net domain add home.example.org --provider porkbun --credentials keys.txt",
    ),
)
def add_domain(
    cli: Cli,
    domain: DomainName,
    provider: Annotated[
        str, typer.Option("--provider", metavar="NAME", help="Its DNS provider: cloudflare, desec, duckdns, …")
    ],
    credentials: Annotated[
        Path | None,
        typer.Option("--credentials", metavar="FILE", help="Read OPTION=VALUE lines; - reads stdin. Default: ask for a token."),
    ] = None,
    record: Annotated[
        bool | None,
        typer.Option("--record/--no-record", help="Keep *.DOMAIN pointed at this machine. Default: if it has no address yet."),
    ] = None,
) -> None:
    """Add a domain to this node.

    The node serves your hostnames in the domain, with a certificate for *.DOMAIN that it obtains by the DNS challenge. This
    accepts the terms of Let's Encrypt, or of the authority in node.ingress_acme. The credentials stay on this node, and are
    never shown. Repeat the command to replace them.
    """
    body = {
        "name": _normalised(domain),
        "provider": provider.lower(),
        "credentials": _read_credentials(cli, credentials),
        "sets_address": record,
    }
    added = cli.client.post(ADD_DOMAIN, claim_node(cli), body=body)
    name = added["name"]
    cli.out.result(f"This node serves {name}, and keeps a certificate for *.{name}.", added, name="name")
    if not cli.out.is_for_people:
        return
    if added["address"]:
        cli.out.line(f"*.{name} points to {added['address']}, and follows this machine's address.")
    elif record is None:
        cli.out.warn(f"the address record of *.{name} was left as it is. To point it at this machine, add --record")
    cli.out.hint(f"Next: formation net publish NAME --host NAME.{name} --private")
    cli.out.hint("      formation net ingress      (shows the certificate, which takes a minute or more)")


@command(group, "remove", examples=("formation net domain remove home.example.org",))
def remove_domain(cli: Cli, domain: DomainName) -> None:
    """Remove a domain from this node.

    This deletes its credentials, its certificates, and the DNS records that the node has created.
    """
    removed = cli.client.post(REMOVE_DOMAIN, claim_node(cli), body={"name": _normalised(domain)})
    cli.out.result(f"{removed['name']} is removed.", removed, name="name")
    if removed["error"]:
        cli.out.warn(f"{removed['error']}; delete *.{removed['name']} at the provider")


def parse_credentials(text: str) -> dict[str, str]:
    """Parse OPTION=VALUE lines. The error never quotes one."""
    options = {}
    for number, line in enumerate(map(str.strip, text.splitlines()), 1):
        if not line or line.startswith("#"):
            continue
        name, _, value = map(str.strip, line.partition("="))
        if not (name and value):
            raise UsageError(f"line {number} of the credentials is not OPTION=VALUE", hint=_FORMAT_HINT)
        options[name.lower().replace("-", "_")] = value
    if not options:
        raise UsageError("the credentials are empty", hint=_FORMAT_HINT)
    return options


def _read_credentials(cli: Cli, file: Path | None) -> dict[str, str]:
    if file is not None:
        path = None if file == Path("-") else file
        return parse_credentials(read_user_text(path, size_max_bytes=_FILE_SIZE_MAX_BYTES, hint=_FORMAT_HINT))
    if cli.may_ask and has_terminal() and (token := ask_secret("API token (not shown): ").strip()):
        return {"auth_token": token}
    raise UsageError("no credentials were given", hint=f"use --credentials FILE, and {_FORMAT_HINT}")


def _normalised(domain: str) -> str:
    return domain.lower().removeprefix("*.").rstrip(".")
