"""`formation node install` under a live systemd, with real guests and reboots. The tests depend on their order.

The machine has two nodes. Root's runs from a clone, and keeps its data on a disk of its own. Alice installed hers with pipx.
"""

from __future__ import annotations

import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from formation.packaging.deb import DEPENDS, PYTHON, RECOMMENDS, build_wheels
from tests.docs.documents import ROOT
from tests.packaging.booted import BLOCK_TIMEOUT_S, Booted, booted, unpack_debian
from tests.packaging.conftest import in_memory

pytestmark = [pytest.mark.timeout(2 * BLOCK_TIMEOUT_S), pytest.mark.deep("packaging")]

USERS = ("root", "alice")
CLONE = """/opt/it's 100%n ${HOME} "mine"/formation"""
DISK = "/srv/my 5%h $disk"
_PACKAGES = ("dbus-user-session", "libpam-systemd", "pipx", "procps", "sudo", *(each.split()[0] for each in DEPENDS))
_OFFLINE = "--no-index --no-compile --find-links=/wheels"
_SYSTEMCTL = {"root": "systemctl", "alice": "systemctl --user"}
_SUDO = "sudo /home/alice/.local/bin/formation node"
# The service records each stop signal, and takes a moment to do so.
_FORMFILE = """NAME diary
FROM busybox
MEMORY 192
DISK 1
ENTRYPOINT ["sh", "-c", "trap 'sleep 2; echo stopped >>/stops; exit' TERM; touch /stops /dev/up; sleep 1d & wait"]
"""
_ENTRY = "from formation.cli.entry import main; main()"
_INSIDE = "formation vm exec diary --"
_BOOT_ID = f"{_INSIDE} cat /proc/sys/kernel/random/boot_id"
_BY_HAND = "nohup formation node >>node.log 2>&1 & formation status --wait 3m"


def login(user: str, *lines: str) -> str:
    """Return a command that runs the lines in a login session, as after ssh."""
    return f"su --login {user} --command {shlex.quote(chr(10).join(('set -e', *lines)))}"


def stop_count(machine: Booted, user: str) -> int:
    """Wait until the user's guest is up, and return how many stop signals its service has had."""
    machine.wait_until(login(user, f"{_INSIDE} test -e /dev/up"))
    return machine.type(login(user, f"{_INSIDE} cat /stops")).count("stopped")


def service_finding(machine: Booted, user: str) -> str:
    return machine.type(login(user, "formation doctor | grep -A1 -E '^[a-z]+ +service '"))


@pytest.fixture(scope="module")
def tree(base: Path) -> Iterator[Path]:
    """A Debian with the programs that a node needs, and the wheels of Formation and its dependencies."""
    with in_memory() as folder:
        root = unpack_debian(base, folder / "root", (*_PACKAGES, *RECOMMENDS))
        build_wheels(root / "wheels")
        yield root


@pytest.fixture(scope="module")
def machine(tree: Path) -> Iterator[Booted]:
    """Both users have run `formation node &`, and have a guest."""
    for name in ("formation", "examples", "peers"):
        shutil.copytree(ROOT / name, tree / CLONE[1:] / name)
    for name in ("pyproject.toml", "requirements.lock", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, tree / CLONE[1:])
    for name in ("/srv/diary", "/srv/disk", DISK):
        (tree / name[1:]).mkdir()
    (tree / "srv/diary/Formfile").write_text(_FORMFILE)
    (tree / "etc/fstab").write_text(f"/srv/disk {DISK.replace(' ', chr(92) + '040')} none bind,nofail\n")
    (tree / "etc/sudoers.d/alice").write_text("alice ALL=(ALL) NOPASSWD: ALL\n")
    (tree / "usr/local/bin/formation").write_text(
        f'#!/bin/sh\nexec {shlex.quote(CLONE)}/.venv/bin/python -P -c "{_ENTRY}" "$@"\n'
    )
    with booted(tree) as made:
        made.type(
            "chmod 755 /usr/local/bin/formation; useradd --create-home --shell /bin/bash alice",
            f"cd {shlex.quote(CLONE)}; python3 -m venv .venv",
            f".venv/bin/python -m pip install -q {_OFFLINE} formation hatchling",
            # As in an editable installation.
            f".venv/bin/python -m pip uninstall -qy formation; pwd > .venv/lib/{PYTHON}/site-packages/formation.pth",
            login("alice", f"pipx install --pip-args='{_OFFLINE}' formation"),
            login("root", f"formation init --data-dir {shlex.quote(DISK)}/data", _BY_HAND, "formation build /srv/diary"),
            "mkdir -p ~alice/.cache; cp -r /var/cache/formation ~alice/.cache; chown -R alice: ~alice/.cache",
            "loginctl enable-linger alice",
            login("alice", "formation init --listen /ip4/127.0.0.1/tcp/4710", _BY_HAND, "formation build /srv/diary"),
            *(login(user, "formation vm create diary diary") for user in USERS),
        )
        yield made


def test_a_reboot_is_no_power_cut_without_the_service(machine: Booted) -> None:
    assert "will not start at boot" in service_finding(machine, "root")
    assert [stop_count(machine, user) for user in USERS] == [0, 0]
    machine.reboot()
    machine.type(*(login(user, _BY_HAND) for user in USERS))
    assert [stop_count(machine, user) for user in USERS] == [1, 1]


def test_a_dry_run_changes_nothing(machine: Booted) -> None:
    for user, command in (("root", "formation node"), ("alice", "formation node"), ("alice", _SUDO)):
        assert "would stop the running node" in machine.type(login(user, f"{command} install --dry-run"))
    assert machine.type("find /etc/systemd /home/alice/.config -path '*systemd*formation*'") == ""


@pytest.mark.parametrize("user", USERS)
def test_the_service_takes_over_without_stopping_guests(machine: Booted, user: str) -> None:
    """The node is ready when the command returns, and a second run changes nothing."""
    before = machine.type(login(user, "formation cluster node-id 2>/dev/null", _BOOT_ID))
    machine.type(login(user, "https_proxy='http://a:$b\\\"@proxy.invalid' formation node install", "formation status"))
    machine.wait_until(login(user, _BOOT_ID))
    assert machine.type(login(user, "formation cluster node-id 2>/dev/null", _BOOT_ID)) == before
    assert machine.type(login(user, "formation node install 2>/dev/null")) == ""
    assert "systemd starts the node at boot" in service_finding(machine, user)
    variables = f"tr '\\0' '\\n' </proc/$({_SYSTEMCTL[user]} show --value --property MainPID formation)/environ"
    assert 'https_proxy=http://a:$b\\"@proxy.invalid\n' in machine.type(login(user, variables))
    assert "proxy.invalid" not in machine.type(login(user, f"{_SYSTEMCTL[user]} show formation"))


def test_commands_work_outside_a_session(machine: Booted) -> None:
    program = "runuser -u alice -- /home/alice/.local/bin/formation"
    machine.type("cd /", f"{program} status", f'test -z "$({program} node install 2>/dev/null)"')


def test_sudo_gives_a_user_service_what_its_user_cannot(machine: Booted) -> None:
    """Without polkit only root enables lingering, and Ubuntu kills a user's processes after 5 s."""
    drop_ins = "/usr/lib/systemd/system/user@.service.d"
    machine.type(
        f"mkdir -p {drop_ins}; printf '[Service]\\nTimeoutStopSec=5\\n' >{drop_ins}/timeout.conf; systemctl daemon-reload"
    )
    assert "guests after 5 s" in service_finding(machine, "alice")
    refusal = machine.type(login("alice", "sudo loginctl disable-linger alice", "! formation node install"))
    (fix,) = [line.removeprefix("Hint: run ").partition(",")[0] for line in refusal.splitlines() if "Hint:" in line]
    # Root's own node would come first.
    machine.type("mv /etc/formation /etc/hidden", login("alice", fix), "mv /etc/hidden /etc/formation")
    assert "systemd starts the node at boot" in service_finding(machine, "alice")
    assert machine.type("find /home/alice -user root") == ""


def test_guests_stop_cleanly_and_return_after_a_reboot(machine: Booted) -> None:
    """Alice's node starts although she has not logged in."""
    before = [stop_count(machine, user) for user in USERS]
    machine.reboot()
    machine.wait_until("runuser -u alice -- /home/alice/.local/bin/formation status")
    assert [stop_count(machine, user) for user in USERS] == [count + 1 for count in before]


def test_the_node_does_not_start_without_its_disk(machine: Booted) -> None:
    """Unmounting stops the guests first, and starting the service mounts the disk."""
    before, disk = stop_count(machine, "root"), shlex.quote(DISK)
    machine.type(f'systemctl stop "$(systemd-escape --path --suffix=mount {disk})"', "! systemctl is-active formation")
    for command in ("node", "node install", "init"):
        assert "is not mounted" in machine.type(f"! formation {command}")
    machine.type("formation node --shut-down-guests", f'test -z "$(ls -A {disk})"', "systemctl start formation")
    assert stop_count(machine, "root") == before + 1


def test_a_node_that_cannot_start_is_explained(machine: Booted) -> None:
    config = "/etc/formation/config.toml"
    machine.type("systemctl stop formation", f"echo 'dns_suffix = \"no suffix\"' >> {config}")
    assert "dns_suffix" in machine.type("! formation node install")
    machine.type(f"sed -i '$d' {config}", "formation node install")


def test_the_package_takes_over_only_on_request(machine: Booted, tree: Path, package: Path) -> None:
    """The guest keeps running."""
    shutil.copy(package, tree / "srv/formation.deb")
    machine.wait_until(_BOOT_ID)
    boot_id = machine.type(_BOOT_ID)
    assert "another installation runs the service" in machine.type("dpkg --install /srv/formation.deb")
    assert "the Debian package is installed" in machine.type("! formation node install")
    machine.type("dpkg --purge formation", "systemctl is-active formation", "systemctl is-enabled formation")
    machine.type("dpkg --install /srv/formation.deb", "/usr/bin/formation node install")
    assert "/usr/bin/formation" in machine.type("systemctl show --property ExecStart formation")
    assert (
        machine.type("realpath /etc/systemd/system/*.wants/formation.service") == "/usr/lib/systemd/system/formation.service\n"
    )
    machine.wait_until(_BOOT_ID)
    assert machine.type(_BOOT_ID) == boot_id
    machine.type("dpkg --purge formation", "formation node install")


def test_uninstalling_keeps_the_data(machine: Booted) -> None:
    before = stop_count(machine, "alice")
    machine.type("formation node uninstall", "mv /etc/formation /etc/hidden", login("alice", f"{_SUDO} uninstall"))
    machine.type("! pgrep qemu", login("alice", "formation node uninstall"))
    assert machine.type("find /etc/systemd /home/alice/.config -path '*systemd*formation*'") == ""
    machine.type(login("alice", "formation node install"))
    assert stop_count(machine, "alice") == before + 1
