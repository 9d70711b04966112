"""A home without an open port gets HTTPS: a real node with default settings, Knot as the DNS provider, and pebble."""

from __future__ import annotations

import re
import shutil
import tarfile
import time
from collections.abc import Iterator

import pytest

from formation.core.linux.packages import find_program
from tests.e2e.conftest import wait_for
from tests.e2e.guide.dns_host import DnsHost, Knot, new_secret
from tests.e2e.guide.outside import ADDRESS
from tests.e2e.guide.reader import Reader, reading
from tests.e2e.homes.internet import LAN, Device, Site
from tests.e2e.nat_lab import why_not
from tests.unit.pack.container_images import NEEDS_REGISTRY

pytestmark = [
    pytest.mark.deep("network"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.slow,
    pytest.mark.timeout(1500),
    pytest.mark.skipif(bool(reason := why_not()), reason=reason or "namespaces work"),
    pytest.mark.skipif(not (shutil.which("pebble") and find_program("knotd")), reason="no pebble or knot: ./bootstrap setup"),
    NEEDS_REGISTRY,
]
DOMAIN, ROUTER = "home.example.org", "203.0.113.10"
HOST, CHALLENGE = f"guestbook.{DOMAIN}", f"_acme-challenge.{DOMAIN}"
ADD = f"formation net domain add {DOMAIN} --provider ddns --credentials ~/dns.txt"
# Short, so that a renewal becomes due.
LIFETIME_S = 45
START = "formation node >>~/node.log 2>&1 & formation status --wait 5m >/dev/null 2>&1"


@pytest.fixture
def reader(monkeypatch: pytest.MonkeyPatch, tmp_path) -> Iterator[Reader]:
    with reading(monkeypatch, tmp_path) as reader:
        yield reader


def start_outside(reader: Reader, monkeypatch: pytest.MonkeyPatch, *, lifetime_s: int) -> Knot:
    outside = DnsHost(reader.stack, reader.internet, reader.folder / "outside", lifetime_s=lifetime_s)
    monkeypatch.setenv("SSL_CERT_FILE", str(outside.certificate))
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(outside.certificate))
    monkeypatch.setenv("CURL_CA_BUNDLE", str(outside.root))
    return outside.knot


def write_credentials(reader: Reader, secret: str, server: str = ADDRESS) -> None:
    (reader.machines["attic"].home / "dns.txt").write_text(f"auth_token=hmac-sha256:home:{secret}\nddns_server={server}\n")


def wait_for_ingress(reader: Reader, text: str) -> None:
    reader.wait_for(lambda: text in reader.run("attic", "formation net ingress"), text)


def join_the_mesh(reader: Reader, home: Site, attic: Device) -> None:
    """Make the visitor a device of attic. Its resolver is then attic's, as with resolvconf."""
    account = re.search(r"did:key:\w+", reader.run("attic", "formation account show"))[0]
    reader.follow_text(f'```toml attic\napi_tcp = "0.0.0.0:4701"\nusers = ["{account}"]\n```')
    reader.machines["attic"].type(["kill $!; wait $!", START])
    home.forward(4701, attic)
    home.run(f"nft add rule ip router ports iifname line udp dport 4700 dnat to {attic.address}")
    invitation = reader.run("attic", "formation net invite laptop -q").strip().replace(attic.address, ROUTER)
    reader.machines["visitor"].type(
        [
            f"formation net join '{invitation}' -o ~/laptop.conf",
            f"sed -i 's/^Endpoint = .*:/Endpoint = {ROUTER}:/' ~/laptop.conf",
            "sed -n 's/^DNS = \\([^,]*\\).*/nameserver \\1/p' ~/laptop.conf >/etc/resolv.conf",
            "sed -i /^DNS/d ~/laptop.conf && wg-quick up ~/laptop.conf",
        ]
    )


def test_a_private_hostname_gets_https_on_the_lan_and_the_mesh(reader: Reader, monkeypatch: pytest.MonkeyPatch) -> None:
    host = start_outside(reader, monkeypatch, lifetime_s=90 * 24 * 3600)
    home = reader.internet.home(ROUTER)
    attic = home.add(f"{LAN}.11")
    reader.boot("attic", attic, has_hub=True)
    reader.boot("phone", home.add(f"{LAN}.50"))
    reader.boot("visitor", reader.internet.home("203.0.113.200").add(f"{LAN}.50"))
    reader.internet.start()
    reader.follow("install:")
    reader.follow("deploy:")
    write_credentials(reader, host.secret)
    reader.follow("publish: Use HTTPS at home")
    reader.follow_text(f"```yaml attic\nservices: {{web: {{x-formation: {{hostname: [{HOST}, second.{DOMAIN}]}}}}}}\n```")
    printed = reader.run("attic", "formation up")
    assert f"https://second.{DOMAIN}/" in printed
    assert "TXT" not in printed
    page = f"curl -sSL -m 20 http://{HOST}/"
    reader.wait_for(lambda: "<title>Guestbook</title>" in reader.run("phone", page), "the phone gets the page")
    assert "308" in reader.run("phone", f"curl -sI http://{HOST}/")
    assert not host.records(CHALLENGE, "TXT")

    link = reader.json("attic", f"dashboard pair --address formation.{DOMAIN}")
    assert link["fingerprint"] == ""
    assert "<title>Formation</title>" in reader.run("phone", f"curl -sS -m 20 {link['address']}/")
    assert re.search(r"firewall .*4791/tcp", reader.run("attic", "formation doctor"))

    home.forward(443, attic)
    forged = f"curl -sS -m 20 --resolve {HOST}:443:{ROUTER} -H 'X-Forwarded-For: {LAN}.50' https://{HOST}/"
    assert "403 Forbidden" in reader.run("visitor", forged)

    join_the_mesh(reader, home, attic)
    reader.wait_for(lambda: "<title>Guestbook</title>" in reader.run("visitor", page), "the device gets the page")

    attic.set_address(f"{LAN}.12")
    reader.wait_for(lambda: host.records(HOST, "A") == [f"{LAN}.12"], "the record follows the machine")
    # Without the node's relay, HAProxy must get through the mesh firewall.
    reader.machines["attic"].type(["kill -KILL $!; wait $! || true"])
    assert "<title>Guestbook</title>" in reader.run("phone", page)


def test_failures_are_explained_and_leave_nothing_behind(reader: Reader, monkeypatch: pytest.MonkeyPatch) -> None:
    host = start_outside(reader, monkeypatch, lifetime_s=LIFETIME_S)
    former = Knot(reader.stack, reader.internet.server("198.51.100.54"), reader.folder / "former")
    reader.boot("attic", reader.internet.home(ROUTER).add(f"{LAN}.11"))
    reader.internet.start()
    reader.follow("install:")
    attic, printed = reader.machines["attic"], []

    def run(command: str) -> str:
        printed.append(reader.run("attic", command))
        print(command, printed[-1], sep="\n")
        return printed[-1]

    write_credentials(reader, wrong := new_secret())
    assert "ddns rejected the credentials" in run(ADD)
    assert "the provider is unknown" in run(ADD.replace("ddns", "cloudfare"))
    write_credentials(reader, host.secret)
    host.stop()
    assert "the connection was refused" in run(ADD)
    host.start()
    assert "not an ingress node" in run("formation net ingress")

    run(ADD)
    wait_for(lambda: host.records(CHALLENGE, "TXT"), what="the order has created its record")
    attic.type(["kill -KILL $!; wait $! || true"])
    assert host.records(CHALLENGE, "TXT")
    attic.type([START])
    wait_for_ingress(reader, "has a certificate until")
    assert not host.records(CHALLENGE, "TXT")
    assert set(run("stat -c %a $FORMATION_DATA/net/domains.json $FORMATION_DATA/net/certificates/*").split()) == {"600"}

    # A renewal is due, and the provider has revoked the key.
    revoked, host.secret = host.secret, new_secret()
    host.stop()
    host.start()
    fingerprint = "sha256sum $FORMATION_DATA/net/certificates/*.pem"
    first = run(fingerprint)
    time.sleep(LIFETIME_S * 2 / 3)
    # A running node looks at its certificates only every hour.
    attic.type(["kill $!; wait $!", START])
    wait_for_ingress(reader, "ddns rejected the credentials")
    assert "run formation net domain add" in run("formation net ingress")
    assert "ddns rejected the credentials" in (findings := run("formation doctor"))
    assert re.search(r"firewall .*443/tcp", findings)

    # This provider takes the change, but the domain is not delegated to it.
    write_credentials(reader, former.secret, former.address)
    run(ADD)
    wait_for_ingress(reader, f"did not reach the name servers of example.org ({ADDRESS})")
    run("formation net ingress")
    assert not former.records(CHALLENGE, "TXT")

    write_credentials(reader, host.secret)
    run(ADD)
    reader.wait_for(lambda: reader.run("attic", fingerprint) != first, "the certificate is renewed")
    assert "Unhealthy" not in run("formation net ingress")

    run("cd ~ && formation bugreport")
    (report,) = attic.home.glob("*.tar.gz")
    with tarfile.open(report) as archive:
        printed += [archive.extractfile(each).read().decode() for each in archive if each.isfile()]
    printed.append((attic.home / "node.log").read_text())
    assert not [secret for secret in (wrong, revoked, host.secret) if secret in "".join(printed)]
    assert run(f"grep -rlF -D skip '{host.secret}' /var/lib/formation /etc/formation").strip().endswith("/net/domains.json")
    assert len(printed[-1].split()) == 1

    run(f"formation net domain remove {DOMAIN}")
    assert not host.records(HOST, "A")
    assert not run("ls $FORMATION_DATA/net/certificates").strip()
    reader.wait_for(lambda: "Couldn't connect" in reader.run("attic", "curl -sS http://127.0.0.1/"), "HAProxy has stopped")
