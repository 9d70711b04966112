"""The Debian package under a live systemd, from `apt install` to `apt purge`. The tests depend on their order.

They also run every ```sh debian block of the docs, because this machine has its own ports, resolver and /etc.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from formation import __version__
from formation.packaging.deb import RECOMMENDS
from tests.docs.documents import ROOT, Block, blocks_for
from tests.packaging.booted import BLOCK_TIMEOUT_S, Booted, booted, unpack_debian

# The first test waits for the installation.
pytestmark = pytest.mark.timeout(2 * BLOCK_TIMEOUT_S)

# Tools that the docs assume.
_TOOLS = ("bind9-dnsutils", "curl", "iputils-ping", "openssl", "sudo", "wireguard-tools")
_ANSWERS = "formation status --wait 3m"
_NODE_PID = "systemctl show --value --property MainPID formation"
_BOOT_ID = "formation vm exec web -- cat /proc/sys/kernel/random/boot_id"
# The docs name images that a reader would have. Here those words become the names of VMs of the hello image.
_OF_HELLO = {"vm create ": "vm create hello "}
_UPGRADE = {"./formation_NEW_ARCH.deb": "--reinstall ./dist/formation_*.deb"}
# A second node on the machine, outside the package's service.
_PEER_CONFIG = "FORMATION_CONFIG=/srv/peer/config.toml"
_PEER = f"{_PEER_CONFIG} FORMATION_HOST=/srv/peer/node.sock formation"
_START_PEER = f"systemd-run --collect --unit peer --service-type notify --setenv {_PEER_CONFIG} formation node"
_PEER_SETTINGS = """[node]
name = "peer"
data_dir = "/srv/peer/data"
api_socket = "/srv/peer/node.sock"
listen = ["/ip4/127.0.0.1/tcp/4710"]
mesh = "off"
"""

_typed: set[Block] = set()


def block(beginning: str, instead: Mapping[str, str] | None = None) -> str:
    """Return the only block with this beginning, with its example values replaced."""
    (found,) = [each for each in blocks_for("debian") if each.lines[0].lstrip().startswith(beginning)]
    _typed.add(found)
    text = "\n".join(found.lines)
    for shown, real in (instead or {}).items():
        assert shown in text
        text = text.replace(shown, real)
    return text


@pytest.fixture(scope="module")
def debian(base: Path, folder: Path, request: pytest.FixtureRequest) -> Iterator[Booted]:
    """A machine on which the package was installed as the docs describe."""
    # The full tier runs no guest here, and shows that the package works without what it recommends.
    extras = () if request.config.getoption("tier") == "full" else (*_TOOLS, *RECOMMENDS)
    root = unpack_debian(base, folder / "root", extras)
    (folder / "dist").rename(root / "root/dist")
    shutil.copytree(ROOT / "examples", root / "root/examples")
    with booted(root) as machine:
        doctor = "formation doctor" if extras else "{ ! formation doctor; } | grep 'FAIL.*QEMU is not installed'"
        machine.type(block("./bootstrap deb", {"./bootstrap deb": "", "formation doctor": doctor}))
        yield machine


@pytest.fixture(scope="module")
def serving(debian: Booted) -> Booted:
    """The machine with the settings that the docs use, alice's VM `web`, and a laptop behind a veth pair."""
    (account,) = set(re.findall(r"did:key:\w+", debian.type("formation key list -o json")))
    settings = f"""
        api_tcp = "0.0.0.0:4701"
        public_address = "192.0.2.1"
        operators = ["{account}"]
        shares = ["media=/srv/media", "scratch=/srv/scratch:rw"]
    """
    debian.type(
        "ip netns add laptop; ip link add cable up type veth peer cable netns laptop",
        "ip address add 192.0.2.1/24 dev cable; ip -n laptop address add 192.0.2.2/24 dev cable",
        "ip -n laptop link set cable up; ip -n laptop link set lo up",
        "mkdir -m 777 /srv/media /srv/scratch",
        "sed -i '/^public_address/d' /etc/formation/config.toml",
        f"echo '{settings}' >> /etc/formation/config.toml",
        "systemctl restart formation",
        _ANSWERS,
        "formation account handle alice",
        "formation image build examples/hello",
        "formation vm create hello web",
    )
    return debian


def test_the_package_runs_a_node(debian: Booted) -> None:
    """The unit passes `systemd-analyze verify` and is enabled."""
    assert debian.type("formation --version") == f"formation {__version__}\n"
    assert "1 of 1 voters online" in debian.type(_ANSWERS)
    assert "/formation/testing/" not in debian.type("dpkg --listfiles formation")
    assert "http://127.0.0.1:" in debian.type("formation dashboard -q")
    assert debian.type("systemctl is-enabled formation") == "enabled\n"
    assert debian.type("systemd-analyze verify /usr/lib/systemd/system/formation*.service") == ""


@pytest.mark.deep("packaging")
def test_a_guest_shuts_down_before_its_machine(debian: Booted) -> None:
    """Unsynced data reaches the guest's disk, and the guest starts again automatically."""
    inside = "formation vm exec diary --"
    debian.type("formation image build examples/hello", "formation vm create hello diary")
    assert "stop the node first" in debian.type("! formation node --shut-down-guests")
    for unit in ("", "formation-guests", "formation.slice"):
        debian.type(f"{inside} sh -c 'echo 0 >/proc/sys/vm/dirty_writeback_centisecs && echo dear >/page{unit}'")
        if unit:
            debian.type(f"systemctl stop {unit}", "! systemctl is-active formation")
            debian.type("systemctl start formation")
        else:
            debian.reboot()
        debian.wait_until(f"{inside} true")
        assert debian.type(f"{inside} cat /page{unit}") == "dear\n"
    debian.type("formation vm delete diary --yes --force")


@pytest.mark.deep("packaging")
def test_an_app_on_the_host_has_its_capabilities_and_shuts_down_before_its_machine(debian: Booted) -> None:
    service = "{image: hello, restart: always, cap_add: [SYS_RAWIO], volumes: [data:/data]}"
    inside = "formation vm exec disks-smart --"
    debian.type(f"mkdir disks; echo '{{services: {{smart: {service}}}, volumes: {{data: }}}}' >disks/compose.yaml")
    debian.type("formation up --on-host --yes -f disks/compose.yaml")
    assert debian.type(f"{inside} grep CapEff /proc/1/status") == "CapEff:\t00000000a80625fb\n"
    started = debian.type(f"{inside} cut -d' ' -f22 /proc/1/stat")
    debian.type("systemctl restart formation", _ANSWERS, f"{inside} sh -c 'echo dear >/data/page'")
    assert debian.type(f"{inside} cut -d' ' -f22 /proc/1/stat") == started
    debian.reboot()
    debian.wait_until(f"{inside} true")
    assert debian.type(f"{inside} cat /data/page") == "dear\n"
    debian.type("formation down -p disks --volumes --yes")


@pytest.mark.deep("packaging")
def test_the_service_follows_its_data_directory(debian: Booted) -> None:
    """`node install` uses the package's units, and changes nothing if they run."""
    debian.type("systemctl stop formation-guests", "mv /var/lib/formation /srv/moved", "cp /etc/formation/config.toml .")
    debian.type("echo 'data_dir = \"/srv/moved\"' >> /etc/formation/config.toml", "systemctl start formation")
    assert debian.type("systemctl show --property RequiresMountsFor formation formation-guests").count("/srv/moved") == 2
    assert debian.type("formation node install 2>/dev/null") == ""
    debian.type("formation node uninstall", "! systemctl is-enabled formation", "! systemctl is-active formation")
    debian.type("mv /srv/moved /var/lib/formation", "cp config.toml /etc/formation", "formation node install", _ANSWERS)
    debian.type("test ! -e /etc/systemd/system/formation.service", "systemctl is-enabled formation")


@pytest.mark.deep("packaging")
def test_only_root_and_the_formation_group_have_access(debian: Booted) -> None:
    """Only root can read keys and state. The group can operate the node while it owns the socket; file modes grant no more."""
    assert debian.type("stat -c '%a %U %G' /etc/formation /var/lib/formation") == "700 root root\n" * 2
    ask = "-c 'FORMATION_HOST=/run/formation/node.sock formation uncordon'"
    debian.type("useradd -m member; useradd -m outsider; adduser member formation", f"su - member {ask}")
    debian.type("chmod o+rwx /run/formation /run/formation/node.sock", f"! su - outsider {ask}")
    debian.type("chgrp root /run/formation/node.sock", f"! su - member {ask}")


@pytest.mark.deep("packaging")
def test_prometheus_can_scrape_metrics(debian: Booted) -> None:
    """It uses the certificate and token that the docs name."""
    node, certificate = block("formation node --api-tcp").splitlines()
    token = '"Authorization: Bearer $(cat /var/lib/formation/api.token)"'
    debian.type("systemctl stop formation; mkdir /etc/prometheus", f"systemd-run --unit by-hand --service-type notify {node}")
    read = debian.type(certificate, f"curl --cacert /etc/prometheus/node.crt -H {token} https://127.0.0.1:4780/metrics")
    debian.type("systemctl stop by-hand; systemctl start formation")
    assert "# HELP formation_" in read


@pytest.mark.deep("packaging")
def test_the_api_works_over_tcp(serving: Booted) -> None:
    """`context add` prints the node's id and accepts the node once that id is given. The token allows reads."""
    add = block("formation context add")
    node_id = serving.type("formation cluster node-id 2>/dev/null").strip()
    assert node_id in serving.type(f"! {add}")
    assert "web" in serving.type(f"{add}#{node_id}", "formation ps", "formation context use local")
    assert '"web"' in serving.type(block("openssl x509"))


@pytest.mark.deep("packaging")
def test_dig_resolves_a_name(serving: Booted) -> None:
    serving.wait_until(block("dig ") + r" | grep -P '\sA\s+192.0.2.1$'")


@pytest.mark.deep("packaging")
def test_a_vm_with_its_own_cpu_is_reached_on_the_mesh(serving: Booted) -> None:
    """It gets one CPU, because a machine with two cannot dedicate more."""
    serving.type(block("formation vm create db", _OF_HELLO | {"--cpus 4": "--cpus 1"}))
    show, *_, ping = block("formation vm show db").splitlines()
    serving.wait_until(ping.replace(ping.split()[-1], serving.type(show).split()[-1]))
    serving.type("formation vm delete db --yes --force")


@pytest.mark.deep("packaging")
def test_guests_read_and_write_shared_directories(serving: Booted) -> None:
    serving.type("echo tune > /srv/media/song", block("formation vm create player", _OF_HELLO))
    assert serving.type("formation vm exec player -- cat /media/song") == "tune\n"
    serving.type("formation vm exec worker -- touch /scratch/made", "test -e /srv/scratch/made")
    serving.type("formation vm delete player worker --yes --force")


@pytest.mark.deep("packaging")
def test_secrets_appear_at_the_documented_paths(serving: Booted) -> None:
    serving.type("printf one > shop.key; printf two > password.txt", block("formation vm create shop", _OF_HELLO))
    assert serving.type("formation vm exec shop -- cat /run/secrets/tls.key /run/secrets/DB_PASSWORD") == "onetwo"
    serving.type("formation vm delete shop --yes --force")


@pytest.mark.deep("packaging")
def test_a_laptop_finds_a_vm_by_its_name(serving: Booted) -> None:
    """The laptop has only the invitation, and uses its own resolver."""
    (invitation,) = re.findall(r"https://\S+", serving.type(block("formation net invite")))
    instead = {"https://192.0.2.1:4701#12D3KooWJWoa….n8s0WDlr…": invitation, "ping ": "ping -c 1 "}
    join, up, ping = block("formation net join", instead).splitlines()
    # `ip netns exec` mounts these over the machine's own files in /etc.
    serving.type("mkdir -p /etc/netns/laptop/formation; touch /etc/netns/laptop/resolv.conf")
    serving.type("apt-get install openresolv")
    serving.type(f"ip netns exec laptop {join}", f"ip netns exec laptop {up}")
    serving.wait_until(f"ip netns exec laptop {ping}")


@pytest.mark.parametrize("how", ["restart", "kill", "upgrade"])
@pytest.mark.deep("packaging")
def test_a_guest_outlives_its_node(serving: Booted, how: str) -> None:
    """The node has a new process afterwards, and the guest has not rebooted."""
    boot_id, pid = serving.type(_BOOT_ID), int(serving.type(_NODE_PID))
    ends = {"restart": "systemctl restart formation", "kill": f"kill -9 {pid}"}
    serving.type(ends.get(how) or block("apt install", _UPGRADE))
    serving.wait_until(f"test $({_NODE_PID}) != {pid} && systemctl is-active formation && {_BOOT_ID}")
    assert serving.type(_BOOT_ID) == boot_id


@pytest.mark.deep("packaging")
def test_state_and_guest_files_can_be_backed_up(serving: Booted) -> None:
    # Retry, because a checkpoint is rejected within seconds of an automatic one.
    serving.wait_until("formation state checkpoint")
    serving.type("formation state export last.cborseq", "formation vm cp web:/www ./data")
    serving.type("formation state verify last.cborseq", "cmp data/index.html examples/hello/www/index.html")


@pytest.mark.deep("packaging")
def test_the_node_is_active_and_enabled_after_a_reinstall(debian: Booted) -> None:
    debian.type("apt-get remove formation", "! systemctl is-active formation")
    debian.type("apt-get install ./dist/*.deb", "systemctl is-active formation", "systemctl is-enabled formation")


@pytest.mark.deep("packaging")
def test_the_service_recovers_from_a_lost_quorum(serving: Booted) -> None:
    """The node restarts itself within its unit. Its guest keeps running, and its socket stays open to the group."""
    serving.wait_until(_BOOT_ID)
    boot_id = serving.type(_BOOT_ID)
    serving.type("mkdir /srv/peer", f"echo '{_PEER_SETTINGS}' > /srv/peer/config.toml")
    serving.type(f"formation cluster invite --voter | {_PEER} join - --witness", _START_PEER)
    serving.wait_until("formation status | grep '2 of 2 voters online'")
    serving.wait_until(f"{_PEER} status | grep '2 of 2 voters online'")
    serving.type("systemctl stop peer")
    serving.wait_until("formation cluster recover --yes")
    assert "1 of 1 voters online" in serving.type(_ANSWERS)
    serving.wait_until("systemctl is-active formation && su - member -c 'test -w /run/formation/node.sock'")
    serving.wait_until(_BOOT_ID)
    assert serving.type(_BOOT_ID) == boot_id


@pytest.mark.deep("packaging")
def test_the_service_leaves_and_joins_another_cluster(serving: Booted) -> None:
    """No guest remains, and its disks are kept."""
    guests = "grep -s '^qemu' /proc/[0-9]*/comm || true"
    assert serving.type(guests)
    serving.type("formation cluster leave --force --yes", "test -d /var/lib/formation/former/*/vms")
    serving.wait_until(f'test -z "$({guests})" && ! systemctl is-active formation')
    serving.type(f"{_PEER} cluster leave --force --yes", f"{_PEER} init", _START_PEER)
    serving.type(f"{_PEER} cluster invite | formation join -", "systemctl start formation", _ANSWERS)
    serving.wait_until("formation value put greeting hello")
    serving.type("formation cluster leave --yes", "systemctl stop peer")
    serving.wait_until("! systemctl is-active formation")


@pytest.mark.deep("packaging")
def test_a_node_starts_a_private_cluster(serving: Booted) -> None:
    """The package does not start a disabled node, and the node accepts the key that the docs generate."""
    serving.type("systemctl disable formation")
    serving.type("formation init", "dpkg-reconfigure formation", "! systemctl is-active formation")
    serving.type("cd /etc/formation", block("(echo /key"), "echo \"network_key = '$PWD/network.key'\" >> config.toml")
    serving.type("systemctl enable --now formation", _ANSWERS)


def test_purge_removes_everything_but_irreplaceable_data(debian: Booted) -> None:
    """Compiled files that dpkg does not track are removed too."""
    debian.type("apt-get purge formation", "! systemctl is-active formation")
    debian.type("test ! -e /usr/lib/formation", "test -e /etc/formation/account.key")
    assert debian.type("find /etc/systemd -name 'formation*'") == ""


@pytest.mark.usefixtures("debian")
@pytest.mark.deep("packaging")
def test_every_debian_block_of_the_docs_was_run() -> None:
    """A new block needs a test above."""
    assert set(blocks_for("debian")) == _typed
