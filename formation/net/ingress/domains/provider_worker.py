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
from contextlib import redirect_stdout, suppress
from http import HTTPStatus
from typing import Any

from lexicon._private.discovery import find_missing_extras, find_providers, load_provider_module
from lexicon._private.providers import duckdns
from lexicon.config import ConfigResolver
from lexicon.exceptions import AuthenticationError, LexiconError
from tldextract import TLDExtract

from formation.core.crypto.trust_store import trust_as_the_host_does
from formation.core.linux.connection_errors import connection_cause

# Most providers set no timeout, and some wait for a change to complete. The alarm also ends a worker whose node was killed.
LIFETIME_S = 90
# These run programs or write files on the node.
_LOCAL_PROVIDERS = frozenset({"auto", "localzone"})
_REJECTING = (HTTPStatus.BAD_REQUEST, HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
# Clients keep an old address for this long. Porkbun allows no less than 600 s, and deSEC no less than the library's 3,600 s.
_SHORT_TTLS_S = (300, 600)

Failure = dict[str, object]


class _DuckDns(duckdns.Provider):
    """The library looks for `KO` in the whole response, which repeats the record's value."""

    def _api_call(self, params: Mapping[str, str]) -> str:
        text: str = self._request(query_params=dict(params)).text  # type: ignore[no-untyped-call]
        if not text.startswith("OK"):
            raise LexiconError
        return text


def apply(domain: Mapping[str, Any], changes: Sequence[Mapping[str, str]]) -> Failure | None:
    """Apply `Change`s with the access of a `Domain`."""
    name, credentials = domain["provider"], domain["credentials"]
    known = [each for each in find_providers() if each not in _LOCAL_PROVIDERS and not find_missing_extras(each)]
    if name not in known:
        return {"cause": "the provider is unknown", "hint": f"use one of {', '.join(known)}", "is_usage": True}
    provider_class = _DuckDns if name == "duckdns" else load_provider_module(name).Provider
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
        if any(change["kind"] == "A" for change in changes):
            hint = f"delete any CNAME record *.{domain['name']} at the provider, or {hint}"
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
                _delete(provider, kind=change["kind"], name=change["name"], value=change["value"])
            else:
                _create(provider, kind=change["kind"], name=change["name"], value=change["value"])
    finally:
        provider.cleanup()


def _delete(provider: Any, *, kind: str, name: str, value: str) -> None:
    """If there is no such record, some providers return False, and others raise an error."""
    try:
        provider.delete_record(None, kind, name, value or None)
    except Exception:
        if any(value in ("", str(each["content"]).strip('"')) for each in provider.list_records(kind, name)):
            raise


def _create(provider: Any, *, kind: str, name: str, value: str) -> None:
    """No provider states its lowest TTL, so an address tries the short ones first. The last attempt reports any failure."""
    for ttl_s in _SHORT_TTLS_S if kind == "A" else ():
        provider.DEFAULT_TTL = ttl_s
        with suppress(Exception):
            if provider.create_record(kind, name, value) is not False:
                return
    provider.DEFAULT_TTL = type(provider).DEFAULT_TTL
    if provider.create_record(kind, name, value) is False:
        raise RuntimeError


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
