"""The dashboard's actions that add a destination for notifications, or a backup target.

The node connects to these, so a browser may name no directory, and no address that only the node's machine can reach. Nor
does it get to use any credentials but those that it sends.
"""

from __future__ import annotations

import re
import shlex
import socket
from contextlib import suppress
from ipaddress import IPv6Address, ip_address
from typing import Any
from urllib.parse import unquote, urlsplit

from formation.api.dashboard import Action, Beginning, Result, TargetForm
from formation.api.host import ADD_DESTINATION, LIST_DESTINATIONS, REMOVE_DESTINATION, TEST_DESTINATIONS
from formation.apps.engine.progress import AppProgress
from formation.backup.target.location import CREDENTIAL_LENGTH_MAX, Access, parse_location
from formation.cli.dashboard.channel import Channel
from formation.client.backups.credentials import access_with, access_with_key
from formation.client.cloud import Cloud
from formation.client.intents import now_ms
from formation.core.errors import ConflictError, DeniedError, UnavailableError, UsageError
from formation.core.ids import check_label
from formation.core.units import format_duration

# All that Apprise might take for a host. Some services have a token in that place.
_HOSTS = re.compile(r"(?:://|@|[?&;]\s*smtp\s*=)[\s/\\]*(\[[^\]]*\]|[^\s:/?&;@#\\]+)", re.IGNORECASE)
_DOMAIN = re.compile(r".+\.[a-z]{2,24}\.?")
_FORMS = "give s3://BUCKET/PREFIX, s3:https://HOST/BUCKET/PREFIX or sftp://USER@HOST/PATH"


def list_settings(cloud: Cloud) -> dict[str, Any]:
    """Return the targets and the destinations, without any secret."""
    destinations = []
    with suppress(DeniedError):
        destinations = list(cloud.api.fetch(LIST_DESTINATIONS, cloud.signer.account_id)["destinations"])
    targets = [{"name": row["name"], "node": row["node"], "location": row["location"]} for row in cloud.backups.targets.list()]
    return {"targets": targets, "destinations": destinations}


def add_destination(cloud: Cloud, channel: Channel, action: Action) -> Result:
    """Add a destination, and keep it if it accepts a test message."""
    api, account, url = cloud.api, cloud.signer.account_id, action.get("url", "").strip()
    for host in _HOSTS.findall(f"{url} {unquote(url)}"):
        _check_host(host, "formation notify add", may_be_token=True)
    known = {row["name"] for row in api.fetch(LIST_DESTINATIONS, account)["destinations"]}
    _begin(channel, action)
    name = api.post(ADD_DESTINATION, account, body={"url": url})["destinations"][0]["name"]
    channel.report(AppProgress("waiting", "", "the test message"))
    if error := api.post(TEST_DESTINATIONS, account, body={"name": name})["destinations"][0]["error"]:
        if name not in known:
            api.post(REMOVE_DESTINATION, account, body={"name": name})
        raise UnavailableError(f"cannot send a test message: {error}; nothing was changed", hint="check the URL")
    return {"text": f"Added {name}, which has accepted a test message."}


def add_target(cloud: Cloud, channel: Channel, action: Action) -> Result:
    """Add a target. An existing one cannot be redirected."""
    form = action.get("new_target") or TargetForm(name="", location="")
    name, targets = check_label(form["name"], what="target name"), cloud.backups.targets
    if any(row["name"] == name for row in targets.list()):
        hint = f"choose another name, or change it with formation backup target add {name} LOCATION"
        raise ConflictError(f"there is a target named {name} already", hint=hint)
    cautions: list[str] = []
    access = _access_of(form, cautions)
    plan = ["The backups are encrypted with your account's key."]
    channel.confirm(f"Back up all your apps to {access.location}?", verb="Add", plan=plan, cautions=cautions)
    _begin(channel, action)
    added = targets.add(name, access)
    for note in added.get("notes", ()):
        channel.warn(note)
    channel.warn(
        "keep your key (formation key backup FILE), these credentials and this command away from this machine: "
        f"formation recover --from {shlex.quote(added['location'])} --key FILE"
    )
    interval = format_duration(added["schedule"]["every_s"])
    return {"text": f"Added {name}. Your apps will be backed up now, and then every {interval}."}


def _access_of(form: TargetForm, cautions: list[str]) -> Access:
    location, key_id, secret = form["location"].strip(), form.get("key_id", "").strip(), form.get("secret", "")
    if not location.startswith(("s3:", "sftp:")):
        hint = f"{_FORMS}; for a directory, use formation backup target add on the node"
        raise DeniedError("a browser can add only S3 and SFTP targets", hint=hint)
    parsed = parse_location(location)
    if not secret or (parsed.kind == "s3" and not key_id):
        raise UsageError("the credentials are missing", hint="S3 needs a key's id and secret, and SFTP a password or a key")
    if len(key_id + secret) > CREDENTIAL_LENGTH_MAX or "\0" in key_id + secret:
        raise UsageError("the credentials are not valid", hint="paste them again")
    if host := parsed.host if parsed.kind == "sftp" else urlsplit(parsed.host).hostname:
        _check_host(host, "formation backup target add")
    if parsed.kind == "s3":
        values = {"AWS_ACCESS_KEY_ID": key_id, "AWS_SECRET_ACCESS_KEY": secret.strip()}
        return access_with(location, values, warn=cautions.append)
    if "PRIVATE KEY-----" in secret:
        return access_with_key(location, secret, warn=cautions.append)
    return access_with(location, {"SFTP_PASSWORD": secret}, warn=cautions.append)


def _check_host(host: str, command: str, *, may_be_token: bool = False) -> None:
    """Raise `DeniedError` for a loopback or link-local address. A token must not be sent to a DNS server."""
    host = host.strip("[]").lower()
    is_name = not may_be_token or host in ("localhost", socket.gethostname().lower()) or _DOMAIN.fullmatch(host)
    try:
        found = socket.getaddrinfo(host, None, flags=0 if is_name else socket.AI_NUMERICHOST)
    except (OSError, ValueError):
        # The attempt to connect reports that.
        return
    for *_, (text, *_) in found:
        address = ip_address(text)
        address = (address.ipv4_mapped or address) if isinstance(address, IPv6Address) else address
        if address.is_loopback or address.is_link_local or address.is_unspecified:
            hint = f"give its address in the LAN, or use {command} on the node"
            raise DeniedError(f"a browser cannot make the node connect to its local address {address}", hint=hint)


def _begin(channel: Channel, action: Action) -> None:
    channel.begin(Beginning(action=Action(kind=action["kind"], app=""), subject="", before="", begun_ms=now_ms()))
