"""dns-lexicon's real providers, against canned HTTP responses. No failure repeats a credential."""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest
import requests
import tldextract
from requests.adapters import HTTPAdapter

from formation.core.errors import UsageError
from formation.net.ingress.domains.provider import Change, change_records
from formation.net.ingress.domains.provider_worker import apply, managed_zone
from formation.net.ingress.domains.store import Domain

TOKEN = "not-a-real-token"
Respond = Callable[[requests.PreparedRequest], tuple[int, str]]


def serve(monkeypatch: pytest.MonkeyPatch, respond: Respond) -> None:
    def send(_adapter: HTTPAdapter, request: requests.PreparedRequest, **_options: object) -> requests.Response:
        response = requests.Response()
        response.status_code, text = respond(request)
        response.url, response.request, response._content = request.url, request, text.encode()
        return response

    monkeypatch.setattr(HTTPAdapter, "send", send)
    monkeypatch.setattr(tldextract, "extract", tldextract.TLDExtract(cache_dir=None, suffix_list_urls=()))


def create(
    monkeypatch: pytest.MonkeyPatch, respond: Respond, provider: str, domain: str, zone: str, value: str = "answer"
) -> dict[str, object] | None:
    serve(monkeypatch, respond)
    change = {"action": "create", "kind": "TXT", "name": f"_acme-challenge.{domain}", "value": value}
    return apply({"name": domain, "zone": zone, "provider": provider, "credentials": {"auth_token": TOKEN}}, [change])


@pytest.mark.parametrize(
    ("provider", "domain", "zone", "expected"),
    [
        ("cloudflare", "home.example.org", "example.org", ("/zones/7/dns_records", '"_acme-challenge.home.example.org"')),
        ("desec", "attic.dedyn.io", "dedyn.io", ("/domains/attic.dedyn.io/rrsets/", '"subname": "_acme-challenge"')),
        ("duckdns", "attic.duckdns.org", "duckdns.org", ("domains=attic&txt=answer",)),
    ],
)
def test_a_token_is_enough_for_the_guides_providers(
    monkeypatch: pytest.MonkeyPatch, provider: str, domain: str, zone: str, expected: tuple[str, ...]
) -> None:
    sent = []
    zones = {"result": [{"name": "example.org", "id": "7"}], "result_info": {"total_pages": 1}, "success": True}

    def respond(request: requests.PreparedRequest) -> tuple[int, str]:
        sent.append(f"{request.url} {request.body!r} {request.headers}")
        return 200, {"cloudflare": json.dumps(zones), "desec": "[]", "duckdns": "OK"}[provider]

    assert create(monkeypatch, respond, provider, domain, zone) is None
    assert [part for part in (*expected, TOKEN) if part not in sent[-1]] == []


@pytest.mark.parametrize(
    ("provider", "response", "cause"),
    [
        ("cloudflare", (403, TOKEN), "cloudflare rejected the credentials or the request with status 403"),
        ("desec", (401, TOKEN), "desec rejected the credentials, or does not have the zone"),
        ("duckdns", (200, "KO"), "duckdns rejected the request, or an option is missing or malformed"),
        # The library's message has the URL, and with it the token.
        ("duckdns", (502, ""), "duckdns failed with status 502"),
    ],
)
def test_a_failure_names_its_cause_and_no_credential(
    monkeypatch: pytest.MonkeyPatch, provider: str, response: tuple[int, str], cause: str
) -> None:
    failure = create(monkeypatch, lambda _: response, provider, "attic.duckdns.org", "")
    assert failure is not None
    assert failure["cause"] == cause
    assert TOKEN not in str(failure)


def test_duck_dns_may_repeat_a_value_that_contains_its_word_for_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    assert create(monkeypatch, lambda _: (200, "OK\nabKOef\nUPDATED"), "duckdns", "attic.duckdns.org", "", "abKOef") is None
    assert create(monkeypatch, lambda _: (200, "KO\nabOKef"), "duckdns", "attic.duckdns.org", "", "abOKef") is not None


def change_wildcard(provider: str, *changes: tuple[str, str, str]) -> dict[str, object] | None:
    domain = {"name": "example.org", "zone": "", "provider": provider, "credentials": {"auth_key": "k", "auth_secret": TOKEN}}
    return apply(domain, [{"action": action, "kind": kind, "name": "*.example.org", "value": v} for action, kind, v in changes])


@pytest.mark.parametrize(("value", "is_done"), [("", False), ("192.0.2.1", False), ("192.0.2.2", True)])
def test_a_deletion_fails_only_if_the_record_is_still_there(monkeypatch: pytest.MonkeyPatch, value: str, is_done: bool) -> None:
    def respond(request: requests.PreparedRequest) -> tuple[int, str]:
        records = [{"type": "A", "name": "*", "data": "192.0.2.1", "ttl": 600}]
        body = [] if "/CNAME" in request.path_url else records if "/records" in request.path_url else {"domainId": 1}
        return 200 if request.method == "GET" else 403, json.dumps(body)

    serve(monkeypatch, respond)
    assert change_wildcard("godaddy", ("delete", "CNAME", "")) is None
    assert (change_wildcard("godaddy", ("delete", "A", value)) is None) == is_done


def porkbun(records: list[dict[str, object]], *, ttl_s_min: int) -> Respond:
    """Like the real one, it rejects a record beside an alias."""

    def respond(request: requests.PreparedRequest) -> tuple[int, str]:
        if "/delete/" in request.path_url:
            records[:] = [each for each in records if not request.path_url.endswith(f"/{each['id']}")]
        elif "/create/" in request.path_url:
            record = json.loads(request.body or "")
            if record["ttl"] < ttl_s_min or any(each["type"] == "CNAME" for each in records):
                return 400, '{"status": "ERROR"}'
            records.append(record | {"id": 2})
        return 200, json.dumps({"status": "SUCCESS", "records": records})

    return respond


@pytest.mark.parametrize(("ttl_s_min", "ttl_s"), [(60, 300), (600, 600), (3600, 3600)])
def test_an_address_replaces_an_alias_with_a_short_ttl(monkeypatch: pytest.MonkeyPatch, ttl_s_min: int, ttl_s: int) -> None:
    records: list[dict[str, object]] = [{"id": 1, "type": "CNAME", "name": "*.example.org", "content": "pixie.porkbun.com"}]
    serve(monkeypatch, porkbun(records, ttl_s_min=ttl_s_min))
    assert "CNAME" in str(change_wildcard("porkbun", ("create", "A", "192.0.2.1")))
    assert change_wildcard("porkbun", ("delete", "CNAME", ""), ("create", "A", "192.0.2.1")) is None
    assert [(each["type"], each["ttl"]) for each in records] == [("A", ttl_s)]


def test_the_zone_is_the_delegated_one_or_the_registered_domain() -> None:
    assert managed_zone("a.home.example.org", found="home.example.org") == "home.example.org"
    assert managed_zone("home.example.co.uk", found="") == "example.co.uk"


@pytest.mark.slow
@pytest.mark.parametrize(("provider", "hint"), [(TOKEN, "cloudflare, "), ("localzone", "desec, "), ("duckdns", "auth_token")])
async def test_an_unknown_provider_or_option_lists_the_known_ones(provider: str, hint: str) -> None:
    domain = Domain(name="example.org", account="", zone="", provider=provider, credentials={TOKEN: TOKEN})
    with pytest.raises(UsageError) as caught:
        await change_records(domain, Change("create", "TXT", "example.org", "answer"))
    assert hint in caught.value.hint
    assert TOKEN not in f"{caught.value.message} {caught.value.hint} {domain}"
