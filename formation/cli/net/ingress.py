"""`formation net publish|unpublish|ingress|domain`: expose VMs and services through the cluster's ingress nodes."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from formation.api.accounts import LIST_CLAIMS
from formation.api.dns import (
    ADD_DOMAIN,
    GET_INGRESS,
    REMOVE_DOMAIN,
    SET_INGRESS_ROLE,
    IngressStatus,
    ShownDomain,
    ShownPublication,
)
from formation.api.node import LIST_NODES
from formation.cli.actions.lookup import own_id
from formation.cli.actions.ownership import claim_node
from formation.cli.framework.command import command, new_group
from formation.cli.framework.context import Cli
from formation.cli.framework.output import Column
from formation.cli.net.check import group
from formation.cli.net.dns_credentials import read_credentials
from formation.client.vm_request import nodes_older_than, require_level
from formation.core.errors import NotFoundError, UsageError
from formation.core.model.ingress import Publication, choose_private, choose_redirect, publication_in, why_not_published
from formation.releases import Capability

_HTTP_PORT = 80
_POLL_COUNT, _POLL_PAUSE_S = 10, 0.1
_LOOPBACK_ONLY = (
    "This node's ingress listens only on loopback, so other machines cannot reach it. "
    'Set node.public_address = "auto", and restart the node.'
)
_PRIVATE_SOURCE = (
    "Requests can come from the ingress's private address, so a rule for the LAN must read X-Forwarded-For. "
    "To admit only the LAN, add --private."
)

domain_group = new_group("Serve a domain over HTTPS without an open port.")
group.add_typer(domain_group, name="domain")

DomainName = Annotated[str, typer.Argument(metavar="DOMAIN", help="Your domain, or a part of it: home.example.org.")]

COLUMNS: tuple[Column[ShownPublication], ...] = (
    Column("NAME", lambda each: each["name"], whole=True),
    Column("TO", lambda each: _target(each)),
    Column(
        "HEALTHY",
        lambda each: f"{each['well_count']} of {each['vm_count']}",
        style=lambda each: "" if each["well_count"] else "red",
        released="WELL",
    ),
    Column("PROBLEM", lambda each: each["lack"] or "-", style=lambda each: "yellow" if each["lack"] else "", released="LACKS"),
    Column("OWNER", lambda each: each["owner"], wide=True, whole=True),
    Column("REDIRECT", lambda each: "https" if each.get("redirects") else "-", wide=True),
    Column("ACCESS", lambda each: "private" if each.get("is_private") else "public", wide=True),
)


@command(
    group,
    "publish",
    examples=(
        "formation net publish web --host shop.example.org",
        "formation net publish web --host shop.example.org --tls-port 443     the guest terminates TLS",
        "formation net publish vault --host vault.home.example.org --private",
        "formation net publish db --tcp 5432",
    ),
    # Here `--host` is the published hostname, so only $FORMATION_HOST and --config select the node.
    common=False,
)
def publish(
    cli: Cli,
    name: Annotated[str, typer.Argument(metavar="NAME", help="Your VM or service.")],
    hostname: Annotated[str | None, typer.Option("--host", metavar="HOSTNAME", help="Route this hostname.")] = None,
    tcp: Annotated[int | None, typer.Option("--tcp", metavar="PORT", help="Route this TCP port.")] = None,
    port: Annotated[
        int | None, typer.Option("--port", metavar="PORT", help="The guest's port. Default: 80, or the --tcp port.")
    ] = None,
    tls_port: Annotated[
        int | None, typer.Option("--tls-port", metavar="PORT", help="The guest's HTTPS port; the guest terminates TLS.")
    ] = None,
    proxy_protocol: Annotated[
        bool, typer.Option("--proxy-protocol", help="Pass the client's address with PROXY protocol version 2.")
    ] = False,
    https_redirect: Annotated[
        bool | None,
        typer.Option(
            "--https-redirect/--no-https-redirect",
            help="Redirect HTTP to HTTPS once there is a certificate. Default: on for a new hostname, otherwise unchanged.",
        ),
    ] = None,
    private: Annotated[
        bool | None,
        typer.Option(
            "--private/--public", help="Admit only the LAN and the mesh. Default: public if new, otherwise unchanged."
        ),
    ] = None,
) -> None:
    """Publish a VM or service.

    The ingress nodes route a hostname or TCP port to it. The first account to claim a hostname or port owns it.
    """
    from formation.core.event import ClaimMade
    from formation.core.ids import check_label
    from formation.core.model.ingress import PORT_MAX, Publication, proof_name, publication_note

    if (hostname is None) == (tcp is None) or (tcp is not None and tls_port is not None):
        raise UsageError("give either --host or --tcp", hint="use --host HOSTNAME, optionally with --tls-port, or --tcp PORT")
    key = _key(hostname if hostname is not None else str(tcp))
    guest_port = port if port is not None else tcp or (0 if tls_port else _HTTP_PORT)
    for each in (guest_port, tls_port or 0):
        if each not in range(PORT_MAX + 1):
            raise UsageError(f"{each} is not a port", hint=f"give 1 to {PORT_MAX}")
    to = Publication(
        target=check_label(name, what="NAME"), port=guest_port, tls_port=tls_port or 0, tells_client=proxy_protocol
    )
    claims = cli.client.fetch(LIST_CLAIMS, query={"space": "ingress", "owner": own_id(cli)})
    before = next((publication_in(claim["note"]) for claim in claims if claim["key"] == key), None)
    to = replace(
        to,
        redirects=_redirects(cli, key, to, asked=https_redirect, before=before),
        is_private=choose_private(asked=private, before=before),
    )
    if private:
        require_level("--private", Capability.PRIVATE_ROUTES.since, cli.client.fetch(LIST_NODES))
    cli.account.submit(ClaimMade(ttl_ms=0, note=publication_note(to)), f"ingress/{key}")
    if not cli.out.is_for_people:
        cli.out.record({"name": key, "to": name}, (), name="name")
        return
    cli.out.line(f"{key} is routed to {name}{', for the LAN and the mesh only' if to.is_private else ''}.")
    found, node = _find(cli, key)
    is_here = node["is_ingress"]
    if found is not None and found["lack"]:
        cli.out.hint(f"Not served yet: {found['lack']}.")
    elif hostname is not None and not (found and found.get("domain")):
        this = "this node, or one from " if is_here else ""
        cli.out.hint(f"Point its DNS record at an ingress node: {this}formation peer list --role ingress")
        if not is_here and not key.endswith(".internal"):
            cli.out.hint(f"To prove that you own the domain, add this record: {proof_name(key)} TXT {own_id(cli)}")
    if hostname is not None and before is None and to.port and not (to.is_private or to.tells_client):
        cli.out.hint(_PRIVATE_SOURCE)
    if node.get("is_loopback_only"):
        cli.out.hint(_LOOPBACK_ONLY)


@command(group, "unpublish", examples=("formation net unpublish shop.example.org", "formation net unpublish 5432"))
def unpublish(
    cli: Cli, key: Annotated[str, typer.Argument(metavar="HOSTNAME|PORT", help="A published hostname or port.")]
) -> None:
    """Unpublish a hostname or port.

    The ingress nodes stop routing it, and other accounts can claim it.
    """
    from formation.core.event import ClaimReleased

    key = _key(key)
    held = {claim["key"] for claim in cli.client.fetch(LIST_CLAIMS, query={"space": "ingress", "owner": own_id(cli)})}
    if key not in held:
        raise NotFoundError(f"you have not published {key}", hint="formation net ingress")
    cli.account.submit(ClaimReleased(), f"ingress/{key}")
    cli.out.result(f"{key} is unpublished.", {"name": key, "removed": True}, name="name")


@command(group, "ingress", examples=("formation net ingress", "formation net ingress -o wide"), forwarded=True)
def list_published(cli: Cli) -> None:
    """List published hostnames and ports."""
    found = cli.client.fetch(GET_INGRESS)
    cli.out.rows(found["published"], COLUMNS, name="name", empty="Nothing is published: formation net publish NAME --host …")
    if not cli.out.is_for_people:
        return
    for domain in found.get("domains", ()):
        cli.out.hint(_describe(domain))
    if not found["is_ingress"] and not found.get("domains"):
        cli.out.hint("This node is not an ingress node. To list those: formation peer list --role ingress")
        return
    served = [f"{kind} on port {port}" for kind, port in (("HTTP", found["http_port"]), ("HTTPS", found["https_port"])) if port]
    limit = "" if found["is_ingress"] else ", only for its domains"
    cli.out.hint(f"This node serves {' and '.join(served) or 'only TCP ports'}{limit}.")
    if found.get("is_loopback_only"):
        cli.out.hint(_LOOPBACK_ONLY)
    for what, why in sorted(found["lacks"].items()):
        cli.out.hint(f"Unhealthy: {what}: {why}.")


@command(group, "drop-ingress", examples=("formation net drop-ingress",))
def drop_ingress(cli: Cli) -> None:
    """Give up an inherited ingress role.

    formation recover gives this node the role of a lost one, without a change of its configuration file.
    """
    cli.client.post(SET_INGRESS_ROLE, own_id(cli), body={"role": None})
    cli.out.result("This node does not have the ingress role now.", {"is_ingress": False}, name="is_ingress")


@command(
    domain_group,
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
    accepts the terms of Let's Encrypt, or of the authority in node.ingress_acme. The credentials are never shown, and
    leave this node only in its encrypted backups. Repeat the command to replace them.
    """
    body = {
        "name": _domain_name(domain),
        "provider": provider.lower(),
        "credentials": read_credentials(cli, credentials),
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
        cli.out.warn(f"the address or alias of *.{name} was left as it is. To point it at this machine, add --record")
    cli.out.hint(f"Next: formation net publish NAME --host NAME.{name} --private")
    cli.out.hint("      formation net ingress      (shows the certificate, which takes a minute or more)")


@command(domain_group, "remove", examples=("formation net domain remove home.example.org",))
def remove_domain(cli: Cli, domain: DomainName) -> None:
    """Remove a domain from this node.

    This deletes its credentials, its certificates, and the DNS records that the node has created.
    """
    removed = cli.client.post(REMOVE_DOMAIN, claim_node(cli), body={"name": _domain_name(domain)})
    cli.out.result(f"{removed['name']} is removed.", removed, name="name")
    if removed["error"]:
        cli.out.warn(f"{removed['error']}; delete *.{removed['name']} at the provider")


def _domain_name(domain: str) -> str:
    return domain.lower().removeprefix("*.").rstrip(".")


def _describe(domain: ShownDomain) -> str:
    ends = time.strftime("%Y-%m-%d", time.gmtime(domain["certificate_ends_s"]))
    certificate = f"a certificate until {ends}" if domain["certificate_ends_s"] else "no certificate yet"
    return f"*.{domain['name']} has {certificate}" + (f", and points to {domain['address']}." if domain["address"] else ".")


def _redirects(cli: Cli, key: str, to: Publication, *, asked: bool | None, before: Publication | None) -> bool:
    if asked is not None and (key.isdigit() or to.tls_port):
        hint = "with --tls-port, HTTP is redirected unless you also give --port"
        raise UsageError("the redirect option needs --host without --tls-port", hint=hint)
    if not choose_redirect(key, to, asked=asked, before=before):
        return False
    if asked:
        require_level("--https-redirect", Capability.HTTPS_REDIRECT.since, cli.client.fetch(LIST_NODES))
    return asked or not nodes_older_than(Capability.HTTPS_REDIRECT.since, cli.client.fetch(LIST_NODES))


def _find(cli: Cli, key: str) -> tuple[ShownPublication | None, IngressStatus]:
    """Return a publication's status and this node's. Retries briefly, as the node lags finality."""
    for _ in range(_POLL_COUNT):
        response = cli.client.fetch(GET_INGRESS)
        for each in response["published"]:
            if each["name"] == key:
                return each, response
        time.sleep(_POLL_PAUSE_S)
    return None, response


def _key(text: str) -> str:
    """Normalise a hostname or port to its claim key. Raises UsageError if it is neither."""
    key = text.lower().rstrip(".")
    if why := why_not_published(key):
        raise UsageError(f"{text[:80]!r}: {why}", hint="write shop.example.org, or a port: 5432")
    return key


def _target(each: ShownPublication) -> str:
    ports = [str(each["port"])] if each["port"] else []
    ports += [f"{each['tls_port']} (TLS)"] if each["tls_port"] else []
    return f"{each['to']}:{', '.join(ports)}" if each["to"] else "-"
