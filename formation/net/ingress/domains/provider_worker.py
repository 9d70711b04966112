"""The child process that changes records through dns-lexicon. It reads JSON on stdin, and writes any failure to stdout.

The providers' messages can contain credentials, such as a URL with a token, and a user may put one in the wrong place. So a
failure is composed only of fixed phrases, status codes and the library's own names.

It uses the providers without the library's client, which would download a list of suffixes and keep it in the home directory.
"""

from __future__ import annotations

import json
import signal
import sys
from argparse import ArgumentParser, Namespace
from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout
from http import HTTPStatus
from typing import Any

from lexicon._private.discovery import find_missing_extras, find_providers, load_provider_module
from lexicon.config import ConfigResolver
from lexicon.exceptions import AuthenticationError
from tldextract import TLDExtract

from formation.core.crypto.trust_store import trust_as_the_host_does
from formation.core.linux.connection_errors import connection_cause

# Most providers set no timeout, and some wait for a change to complete. The alarm also ends a worker whose node was killed.
LIFETIME_S = 90
# These run programs or write files on the node.
_LOCAL_PROVIDERS = frozenset({"auto", "localzone"})
_REJECTING = (HTTPStatus.BAD_REQUEST, HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)

Failure = dict[str, object]


def apply(domain: Mapping[str, Any], changes: Sequence[Mapping[str, str]]) -> Failure | None:
    """Apply `Change`s with the access of a `Domain`."""
    name, credentials = domain["provider"], domain["credentials"]
    known = [each for each in find_providers() if each not in _LOCAL_PROVIDERS and not find_missing_extras(each)]
    if name not in known:
        return {"cause": "the provider is unknown", "hint": f"use one of {', '.join(known)}", "is_usage": True}
    provider_class = load_provider_module(name).Provider
    provider_class.configure_parser(parser := ArgumentParser(add_help=False))
    defaults = vars(parser.parse_args([]))
    options = f"its options, for --credentials, are {', '.join(defaults)}"
    if not credentials.keys() <= defaults.keys():
        return {"cause": f"{name} does not have one of the given options", "hint": options, "is_usage": True}
    zone = managed_zone(domain["name"], found=domain["zone"])
    config = ConfigResolver()  # type: ignore[no-untyped-call]
    # As the library's own command does. Some providers look for the domain among their options.
    config.with_args(Namespace(**(defaults | credentials | {"provider_name": name, "domain": zone})))
    try:
        _change(provider_class(config), changes)
    except Exception as exc:  # noqa: BLE001 - each provider raises its own errors
        if cause := connection_cause(str(exc)):
            return {"cause": f"{name} cannot be reached: {cause}", "hint": "check this machine's connection, and the server"}
        hint = f"run formation net domain add with credentials that may read and edit the zone {zone}; {options}"
        return {"cause": f"{name} {_describe(exc)}", "hint": hint}
    return None


def managed_zone(domain: str, *, found: str) -> str:
    """Return the name under which a provider knows a domain. In a shared zone such as duckdns.org, that is the user's part."""
    extract = TLDExtract(cache_dir=None, suffix_list_urls=(), include_psl_private_domains=True)
    return max(found, extract(domain).top_domain_under_public_suffix, key=len) or domain


def _change(provider: Any, changes: Sequence[Mapping[str, str]]) -> None:
    provider.authenticate()
    try:
        for change in changes:
            if change["action"] == "delete":
                # Some providers return False if there is no such record.
                provider.delete_record(None, change["kind"], change["name"], change["value"] or None)
            elif provider.create_record(change["kind"], change["name"], change["value"]) is False:
                raise RuntimeError
    finally:
        provider.cleanup()


def _describe(exc: Exception) -> str:
    status = getattr(getattr(exc, "response", None), "status_code", None)
    if isinstance(status, int):
        return f"{'rejected the credentials or the request' if status in _REJECTING else 'failed'} with status {status}"
    if isinstance(exc, AuthenticationError) or type(exc).__module__ == "dns.tsig":
        return "rejected the credentials, or does not have the zone"
    return "rejected the request, or an option is missing or malformed"


def main() -> None:
    """Carry out the request on stdin."""
    signal.alarm(LIFETIME_S)
    trust_as_the_host_does()
    request = json.load(sys.stdin.buffer)
    with redirect_stdout(sys.stderr):
        failure = apply(request["domain"], request["changes"])
    if failure is not None:
        json.dump(failure, sys.stdout)


if __name__ == "__main__":
    main()
