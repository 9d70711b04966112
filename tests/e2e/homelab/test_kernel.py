"""Real programs use the optional kernel modules, in an app VM and in a VM of their own."""

import pytest

from tests.e2e.homelab.images import Image
from tests.e2e.homelab.lan import MARKS, home_lan

pytestmark = [pytest.mark.deep("modules"), *MARKS]
TOOLS = Image(debian=("bindfs", "iproute2", "ipset", "iptables", "kmod", "nftables", "socat"))
FIREWALLS = """
    httpd -p 8000 -h /etc
    fetch() { wget -qO /dev/null http://$1/passwd; }
    for tool in iptables-legacy iptables-nft ip6tables-legacy ip6tables-nft; do
        case $tool in ip6*) host=[::1] ;; *) host=127.0.0.1 ;; esac
        $tool -t nat -A OUTPUT -p tcp --dport 81 -j REDIRECT --to-ports 8000
        fetch $host:81
        $tool -A INPUT -p tcp -m conntrack --ctstate NEW -j REJECT --reject-with tcp-reset
        fetch $host:81 && exit 1
        $tool -F; $tool -t nat -F
    done
    ipset create banned hash:net; ipset add banned 127.0.0.2
    iptables-nft -A INPUT -m set --match-set banned dst -j REJECT
    nft 'table inet t { chain c { type filter hook input priority 0; ip daddr 127.0.0.3 reject; }; }'
    fetch 127.0.0.2:8000 && exit 2
    fetch 127.0.0.3:8000 && exit 3
    fetch 127.0.0.4:8000
"""
TUN = """
    [ -c /dev/net/tun ] || { mkdir /dev/net; mknod /dev/net/tun c 10 200; }
    socat -u TUN:10.9.0.1/24,up CREATE:/tmp/packets >/dev/null 2>&1 &
    until grep -qs tunnelled /tmp/packets; do kill -0 $!; echo tunnelled | socat -u - UDP:10.9.0.2:9,bind=10.9.0.1 || :; done
"""
FUSE = "mkdir /tmp/view; bindfs /etc /tmp/view; grep -q root /tmp/view/passwd; grep -q 'view fuse' /proc/mounts"
MODPROBE = "kmod list | grep -q ^wireguard; /sbin/modprobe -a dummy ipv6; busybox modprobe vxlan; ls -d /sys/module/vxlan"
PLAIN = "services:\n  plain: {image: tools}\n"
ASKING = """\
  net: {image: tools, cap_add: [NET_ADMIN, SYS_MODULE], volumes: ['/lib/modules:/lib/modules']}
  fuse: {image: tools, cap_add: [SYS_ADMIN], devices: [/dev/fuse]}
  all: {image: tools, privileged: true, devices: [/dev/net/tun]}
"""


@pytest.fixture(scope="module")
def attic():
    with home_lan() as lan:
        lan.publish("tools", TOOLS)
        # Loading a module interrupts every vCPU, which is very slow when they are emulated on a busy host.
        yield lan.add_node("attic", settings=["vcpus = 1"])


def inside(node, vm, script, *, status=0):
    return node.formation("vm", "exec", vm, "--", "sh", "-ec", script, status=status)


def test_an_app_gets_the_modules_once_a_service_asks(attic):
    def up(text):
        attic.formation("up", "--yes", "--remove-orphans", cwd=attic.lan.project("box", text))
        return inside(attic, "box--vm", "cat /proc/sys/kernel/random/boot_id").stdout

    up(PLAIN)
    inside(attic, "box--vm", "[ ! -e /run/formation/modules ]; ! ip link add wg0 type wireguard")
    boot = up(PLAIN + ASKING)
    for vm, scripts in {"net": (MODPROBE, FIREWALLS, TUN), "fuse": (FUSE,), "all": (TUN, FUSE)}.items():
        for script in scripts:
            inside(attic, f"box-{vm}", script)
    assert "not permitted" in inside(attic, "box-plain", "mknod /dev/fuse c 10 229; cat /dev/fuse", status=1).stderr
    assert up(PLAIN) == boot


def test_a_service_has_them_in_its_own_vm_and_through_a_regrouping(attic):
    project = attic.lan.project("solo", "x-formation: {vm: own}\nservices: {net: {image: tools, cap_add: [NET_ADMIN]}}")
    attic.formation("up", cwd=project)
    for script in (MODPROBE, FIREWALLS, TUN, FUSE):
        inside(attic, "solo-net", script)
    for flags in ((), ("--separate",)):
        attic.formation("app", "regroup", "solo", "--yes", *flags)
        inside(attic, "solo-net", TUN)
