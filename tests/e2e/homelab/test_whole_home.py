"""The five projects of `home` run in Docker, and move with one command each. The same checks hold before and after.

Docker's side does not depend on the host's kernel modules. `wg-quick` falls back to wireguard-go by itself. For the share,
rclone mounts the same Samba server with FUSE, and Docker's volume is created beforehand as a bind of that mount. Compose then
uses that volume, so the file is the same on both sides, but only Formation's guest applies its `driver_opts`.
"""

from __future__ import annotations

import re
import secrets
import shutil
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import dns.message
import pytest

from tests.e2e.conftest import wait_for
from tests.e2e.homelab.images import TRAEFIK, WHOAMI, Image
from tests.e2e.homelab.lan import MARKS, OUTSIDE_ADDRESS, PUBLIC_ADDRESS, Device, Lan, home_lan
from tests.e2e.homelab.nas import PASSWORD, USER, Samba
from tests.e2e.homelab.test_vpn import WIREGUARD, start_peer

pytestmark = [pytest.mark.deep("homelab"), *MARKS]
PROJECTS = ("proxy", "wiki", "downloads", "library", "player")
PATIENCE_S, POLL_S = 120, 5
LOGIN, FORGERY = "-u ann:sesame", "-H 'X-Forwarded-For: 192.168.1.50'"
_CGI = '#!/bin/sh\nprintf "Content-Type: text/plain\\r\\n\\r\\n"\n'
SITE = replace(
    WHOAMI,
    files={
        **WHOAMI.files,
        "/www/version": "1",
        "/www/cgi-bin/save": f"{_CGI}printf $QUERY_STRING >/www/files/$QUERY_STRING && printf saved",
        "/www/cgi-bin/fetch": f"{_CGI}timeout 5 wget -qO- http://{OUTSIDE_ADDRESS}/ || echo REMOTE_ADDR=unreachable",
    },
)
_START_VPN = """#!/bin/sh -e
sed -i /src_valid_mark/d /usr/bin/wg-quick
wg-quick up /config/wg0.conf
touch /run/up; trap exit TERM; sleep 86400 & wait
"""
_TUNNEL = """
[Interface]
PrivateKey = {key}
Address = 172.30.0.2/32
[Peer]
PublicKey = {peer}
Endpoint = 203.0.113.200:51820
AllowedIPs = 0.0.0.0/0
"""
PLAYER = Image(
    debian=("avahi-daemon",),
    files={
        "/etc/avahi/avahi-daemon.conf": "[server]\nhost-name=speaker\nenable-dbus=no\n",
        "/etc/avahi/services/player.service": (
            "<service-group><name>Player</name><service><type>_daap._tcp</type><port>3689</port></service></service-group>"
        ),
        "/etc/passwd": "root:x:0:0::/root:/bin/sh\navahi:x:100:100::/:/bin/false\n",
        "/etc/group": "root:x:0:\navahi:x:100:\n",
        "/www/index.html": "Player",
    },
    config={"Cmd": ["sh", "-c", "httpd -p 3689 -h /www; exec avahi-daemon --no-chroot --no-rlimits"]},
)
EXPECTED = {
    "plain HTTP": "301",
    "an unknown name": "404",
    "the wiki without a login": "401",
    "the wiki with a wrong password": "401",
    "the wiki's version": "1",
    "the wiki's pages": True,
    "the address of a visitor": OUTSIDE_ADDRESS,
    "the admin page from the LAN": "192.168.1.50",
    "the admin page from outside": "403",
    "the admin page with a forged header": "403",
    "downloads without a login": "401",
    "downloads from outside": "403",
    "the source of a download": "172.30.0.2",
    "a file from the NAS": True,
    "a file to the NAS": True,
    "the discovered player": "Player",
    "the player at the server's address": "Player",
}


class Home:
    """The server `attic`, its NAS, a VPN provider, and a site that shows each visitor's address."""

    def __init__(self, lan: Lan) -> None:
        self.lan, self.pages = lan, list[str]()
        self.projects = Path(shutil.copytree(Path(__file__).with_name("home"), lan.directory / "projects"))
        vpn = replace(WIREGUARD, files={"/bin/start": _START_VPN, "/bin/wireguard-go": Path(shutil.which("wireguard-go"))})
        for name, image in {"traefik:3": TRAEFIK, "whoami": WHOAMI, "site": SITE, "wireguard": vpn, "player": PLAYER}.items():
            lan.publish(name, image)
        self.share = Samba(lan).directory
        lan.outside.start("httpd -f -p 0.0.0.0:80 -h /www", root=WHOAMI.extract(lan.directory / "site"))
        dhcp = "dnsmasq -d -p 0 -i lan -F 192.168.1.100,192.168.1.150 -l /tmp/leases"
        lan.router.start(dhcp, root=Image(debian=("dnsmasq-base",)).extract(lan.directory / "dhcp"))
        keys, self.tunnel = start_peer(lan.outside, "172.30.0.1/24", "allowed-ips 172.30.0.2")
        self.attic = lan.add_node("attic")
        lan.forward(443, self.attic)
        secrets_script = f"""
            mkdir downloads/config proxy/certificates
            echo '{_TUNNEL.format(**keys)}' >downloads/config/wg0.conf
            echo 'NAS_PASSWORD={PASSWORD.replace(",", ",,")}' >library/.env
            cd proxy/certificates
            openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout home.key -out home.pem \\
                -subj /CN=home -addext 'subjectAltName=DNS:*.home.example'
        """
        self.attic.run(secrets_script, cwd=self.projects)

    def start_in_docker(self) -> None:
        lan, mount = self.lan, self.lan.directory / "share"
        programs = Image(debian=("fuse3", "rclone")).extract(lan.directory / "rclone")
        self.attic.start(f"""
            mkdir {mount}; PATH=$PATH:{programs}/usr/bin:{programs}/bin
            exec rclone mount :smb:media {mount} --config /dev/null --allow-other --dir-cache-time 0s \\
                --smb-host {lan.nas.address} --smb-user {USER} --smb-pass "$(rclone obscure '{PASSWORD}')"
        """)
        wait_for(mount.is_mount, what="rclone has mounted the share")
        lan.stack.callback(self.attic.run, f"umount --lazy {mount}")
        lan.stack.enter_context(self.attic.running_docker())
        self.attic.run("docker network create home_proxy")
        self.attic.run(f"docker volume create -o type=none -o o=bind -o device={mount} library_books")
        for name in PROJECTS:
            self.attic.run("docker compose up -d", cwd=self.projects / name)

    def check(self, stage: str, changes: dict[str, str] | None = None) -> None:
        """Wait until all is as expected. A protected page must not open even meanwhile."""
        expected, deadline_s = EXPECTED | (changes or {}), time.monotonic() + PATIENCE_S
        while (seen := self.observe()) != expected and time.monotonic() < deadline_s:
            assert not [what for what, status in expected.items() if status in ("401", "403") and not seen[what].isdecimal()]
            print(f"{stage}, not yet:", dict(seen.items() - expected.items()), flush=True)
            time.sleep(POLL_S)
        assert seen == expected, stage
        print(f"{stage}: as expected", flush=True)

    def observe(self) -> dict[str, str | bool]:
        client, outside, get = self.lan.client, self.lan.outside, self.get
        page, read, written = (secrets.token_hex(4) for _ in range(3))
        if is_saved := get(outside, f"wiki/cgi-bin/save?{page}", LOGIN) == "saved":
            self.pages.append(page)
        (self.share / read).write_text(read)
        get(outside, f"library/cgi-bin/save?{written}")
        return {
            "plain HTTP": _curl(client, f"http://{self.attic.address}/"),
            "an unknown name": get(client, "unknown/"),
            "the wiki without a login": get(outside, "wiki/"),
            "the wiki with a wrong password": get(client, "wiki/", "-u ann:wrong"),
            "the wiki's version": get(outside, "wiki/version", LOGIN),
            "the wiki's pages": is_saved and all(get(client, f"wiki/files/{each}", LOGIN) == each for each in self.pages),
            "the address of a visitor": _variable("HTTP_X_REAL_IP", get(outside, "library/")),
            "the admin page from the LAN": _variable("HTTP_X_REAL_IP", get(client, "admin/")),
            "the admin page from outside": get(outside, "admin/"),
            "the admin page with a forged header": get(outside, "admin/", FORGERY),
            "downloads without a login": get(client, "downloads/"),
            "downloads from outside": get(outside, "downloads/", LOGIN),
            "the source of a download": _variable("REMOTE_ADDR", get(client, "downloads/cgi-bin/fetch", LOGIN)),
            "a file from the NAS": get(outside, f"library/files/{read}") == read,
            "a file to the NAS": (self.share / written).exists() and (self.share / written).read_text() == written,
            "the discovered player": (url := client.inside(_discover)) and _curl(client, url),
            "the player at the server's address": _curl(client, f"http://{self.attic.address}:3689/"),
        }

    def get(self, visitor: Device, place: str, flags: str = "") -> str:
        """Request `NAME/PATH` with HTTPS, at the address that the home has had from the start."""
        name, _, path = place.partition("/")
        address = PUBLIC_ADDRESS if visitor is self.lan.outside else self.attic.address
        route = f"--connect-to ::{address}: --cacert {self.projects}/proxy/certificates/home.pem"
        return _curl(visitor, f"{route} {flags} 'https://{name}.home.example/{path}'")

    def check_without_tunnel(self, stage: str) -> None:
        self.lan.outside.run(f"ip link set {self.tunnel} down")
        self.check(f"{stage} without the VPN's server", {"the source of a download": "unreachable"})
        self.lan.outside.run(f"ip link set {self.tunnel} up")


def _curl(device: Device, arguments: str) -> str:
    """Return the body, or the status unless that is 200."""
    output = device.run(f"curl -s -m 20 --connect-timeout 5 -w '%{{http_code}}' {arguments}", check=False)
    return output[:-3] if output.endswith("200") else output[-3:]


def _variable(name: str, page: str) -> str:
    return found[1] if (found := re.search(rf"(?m)^{name}=(.*)", page)) else page


def _discover() -> str:
    """Ask the LAN for a music server with multicast DNS, and return its URL."""
    with socket.socket(type=socket.SOCK_DGRAM) as sock, suppress(TimeoutError, KeyError):
        sock.settimeout(3)
        sock.sendto(dns.message.make_query("_daap._tcp.local.", "PTR").to_wire(), ("224.0.0.251", 5353))
        records = {each.rdtype.name: each[0] for each in dns.message.from_wire(sock.recv(9000)).answer}
        return f"http://{records['A'].address}:{records['SRV'].port}/"
    return ""


@pytest.fixture
def home() -> Iterator[Home]:
    with home_lan() as lan:
        yield (home := Home(lan))
        for app in home.attic.json("app", "list"):
            home.attic.formation("app", "show", app["name"], status=None)
            home.attic.formation("compose", "-p", app["name"], "logs", "--tail", "15", status=None)


def test_a_home_answers_as_before_after_its_move_an_update_and_a_migration(home: Home) -> None:
    attic = home.attic
    home.start_in_docker()
    home.check("in Docker")
    home.check_without_tunnel("in Docker")

    home.lan.publish("site", replace(SITE, files={**SITE.files, "/www/version": "2"}))
    printed = {name: attic.formation("up", "--from-docker", "--yes", cwd=home.projects / name).stderr for name in PROJECTS}
    assert "home_proxy is split until you also move downloads, library, wiki" in printed["proxy"]
    assert "is split" not in printed["library"]
    assert not attic.run("docker ps -q")
    home.check("after the move")
    home.check_without_tunnel("after the move")

    for name in ("wiki", "downloads", "library"):
        attic.formation("up", "--pull", "always", cwd=home.projects / name)
    home.check("after an update", updated := {"the wiki's version": "2"})

    home.lan.add_node("cellar")
    for name in ("wiki", "proxy"):
        attic.formation("vm", "migrate", f"{name}--vm", "--to", "cellar")
        assert attic.json("vm", "show", f"{name}--vm")["node"] == "cellar"
        home.check(f"with {name} on cellar", updated)

    attic.cut_power()
    attic.start_node()
    home.check("after a power cut", updated)
