"""The real Caddy as a home's reverse proxy, with the Compose file from its documentation. ngtcp2 is the HTTP/3 client."""

import pytest

from tests.e2e.conftest import wait_for
from tests.e2e.homelab.images import PATH, WHOAMI, Image
from tests.e2e.homelab.lan import MARKS, PUBLIC_ADDRESS, home_lan

pytestmark = [pytest.mark.deep("lan"), *MARKS]

CADDY = Image(
    conda=("caddy",),
    config={
        "Cmd": ["caddy", "run", "--config", "/etc/caddy/Caddyfile", "--adapter", "caddyfile"],
        "Env": [f"PATH={PATH}", "XDG_CONFIG_HOME=/config", "XDG_DATA_HOME=/data"],
        "ExposedPorts": {port: {} for port in ("80/tcp", "443/tcp", "443/udp", "2019/tcp")},
    },
)
NETWORK = "networks: {proxy: {external: true}}"
WIKI = f"services: {{wiki: {{image: whoami, networks: [proxy]}}}}\n{NETWORK}"
FRONT = f"""
services:
  caddy:
    image: caddy:2
    restart: unless-stopped
    cap_add: [NET_ADMIN]
    ports: ["80:80", "443:443", "443:443/udp"]
    volumes: ["./conf:/etc/caddy", "caddy_data:/data", "caddy_config:/config"]
    networks: [proxy]
    # more
volumes: {{caddy_data: , caddy_config: }}
{NETWORK}
"""
CADDYFILE = """
wiki.home.arpa {
    tls internal
    reverse_proxy wiki:80
}
admin.home.arpa {
    tls internal
    @outside not remote_ip private_ranges
    respond @outside "only at home" 403
    reverse_proxy wiki:80
}
"""


@pytest.fixture
def lan():
    with home_lan() as lan:
        lan.publish("caddy:2", CADDY)
        lan.publish("whoami", WHOAMI)
        Image(debian=("ngtcp2-client",)).extract(lan.directory / "ngtcp2")
        attic = lan.add_node("attic", settings=["vcpus = 2"])
        attic.formation("up", "--yes", cwd=lan.project("notes", WIKI))
        yield lan
        attic.formation("vm", "logs", "front-caddy", status=None)


def deploy(lan, more=""):
    """Deploy Caddy, and fetch the certificate of its authority as its documentation says."""
    project = lan.project("front", FRONT.replace("# more", more), {"conf/Caddyfile": CADDYFILE})
    attic = lan.nodes[0]
    attic.formation("up", "--yes", cwd=project)
    attic.formation(
        "compose", "cp", "caddy:/data/caddy/pki/authorities/local/root.crt", lan.directory / "root.crt", cwd=project
    )
    wait_for(lambda: "HOSTNAME" in over_https(lan.client, attic.address), what="Caddy serves", timeout_s=90)
    return project


def over_https(client, address, name="wiki"):
    resolve = " ".join(f"--resolve {name}.home.arpa:{port}:{address}" for port in (80, 443))
    return client.run(f"curl -sL -m 20 --cacert {client.lan.directory}/root.crt {resolve} {name}.home.arpa", check=False)


def over_quic(client, address, name="wiki"):
    """The client sends the host that it connects to as the server's name."""
    root = client.lan.directory / "ngtcp2"
    (root / "etc/hosts").write_text(f"{address} {name}.home.arpa\n")
    options = "-q --exit-on-all-streams-close --handshake-timeout=20s --timeout=20s --download=/tmp"
    script = f"rm -f /tmp/index.html; gtlsclient {options} {name}.home.arpa 443 https://{name}.home.arpa/; cat /tmp/index.html"
    return client.run(script, root=root, check=False)


def check_visitors(lan, node):
    lan.router.run("nft flush chain ip router ports")
    for transport in ("tcp", "udp"):
        lan.forward(443, node, transport)
    lan.forward(80, node)
    for get in (over_https, over_quic):
        assert f"X_FORWARDED_FOR={lan.client.address}\n" in get(lan.client, node.address, "admin"), get
        assert f"X_FORWARDED_FOR={lan.outside.address}\n" in get(lan.outside, PUBLIC_ADDRESS), get
        assert get(lan.outside, PUBLIC_ADDRESS, "admin") == "only at home", get


@pytest.mark.parametrize("more", ["", "x-formation: {vm: own}"], ids=["in the app VM", "in its own VM"])
def test_caddy_serves_another_app_over_https_and_quic_on_each_node(lan, more):
    attic, project = lan.nodes[0], deploy(lan, more)
    check_visitors(lan, attic)

    (project / "conf/Caddyfile").write_text(CADDYFILE + 'new.home.arpa {\ntls internal\nrespond "reloaded"\n}\n')
    attic.formation("up", "--yes", cwd=project)
    attic.formation("compose", "exec", "-w", "/etc/caddy", "caddy", "caddy", "reload", cwd=project)
    wait_for(lambda: over_https(lan.client, attic.address, "new") == "reloaded", what="the new site is served")

    cellar = lan.add_node("cellar")
    wait_for(lambda: "HOSTNAME" in over_https(lan.client, cellar.address), what="cellar forwards", timeout_s=90)
    check_visitors(lan, cellar)
