"""`formation selftest` passes on a working machine, fails for each broken step, and leaves nothing behind."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path

import pytest

from formation.api.node import GET_STATUS
from formation.api.vms import LIST_VMS
from formation.cli.demo.local_network import environment_for
from formation.cli.demo.machines import Machines
from formation.cli.selftest.scratch import PREFIX, Scratch
from formation.cli.selftest.steps import STEPS
from formation.pack.base.rootfs import prepare_base
from tests.cache import CACHE
from tests.docs.documents import ROOT, fences, missing_lines, section
from tests.e2e.as_user import USER
from tests.e2e.test_demo import processes_in

pytestmark = [pytest.mark.vm, pytest.mark.processes, pytest.mark.timeout(1800)]
NEEDS_ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="it needs namespaces")
SELFTEST = (sys.executable, "-m", "formation", "selftest")
COUNTING_PACKETS = """
echo 1 >/proc/sys/net/ipv6/conf/default/disable_ipv6
ip link add lan type veth peer name void
for link in lo lan void; do ip link set $link up; done
ip address add 192.168.77.2/24 dev lan
ip route add default via 192.168.77.1
nft 'table inet watch { chain out { type filter hook output priority 0; oifname lan counter drop; }; }'
trap 'nft list table inet watch >&2' EXIT
"$@"
"""
NAMES = [*(step.name for step in STEPS), "clean-up"]


class Home:
    """A user's configuration, whose data directory has the scratch directory beside it."""

    def __init__(self, path):
        self.path, self.config = path, path / "config.toml"
        self.env = environment_for(self.config)
        self.configure()

    def configure(self, **settings):
        settings = {"data_dir": str(self.path / "data"), "cache_dir": str(CACHE)} | settings
        self.config.write_text("[node]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items()))

    def use_own_cache(self):
        """It has only the guest's packages."""
        shutil.copytree(CACHE / "packages", self.path / "cache/packages")
        self.configure(cache_dir=str(self.path / "cache"))

    def start(self, *options, prefix=(), **arguments):
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen((*prefix, *SELFTEST, *options), env=self.env, text=True, **pipes, **arguments)

    def results(self, *options, prefix=()):
        process = self.start("-o", "json", *options, prefix=prefix)
        output, self.errors = process.communicate()
        assert output, self.errors
        summary = json.loads(output)
        assert process.returncode == (0 if summary["passed"] else 1)
        self.check_clean()
        return {step["name"]: step for step in summary["steps"]}

    def check_clean(self):
        assert list(self.path.glob(f"{PREFIX}*")) == []
        assert processes_in(self.path / PREFIX) == []


@pytest.fixture
def home():
    prepare_base(CACHE, report=str).prepare_crun()
    with tempfile.TemporaryDirectory(dir="/var/tmp", prefix="ä, $b':") as name:
        yield Home(Path(name))
        for scratch in Scratch.abandoned(Path(name, "data")):
            scratch.remove()


def marks(results):
    return " ".join(f"{name}:{step['mark']}" for name, step in results.items() if step["mark"] != "skip")


def read_until(process, step):
    lines = []
    for line in process.stdout:
        lines.append(line)
        if re.match(rf"ok +{step} ", line):
            return "".join(lines)
    pytest.fail("".join(lines) + process.stderr.read())


def host_network():
    commands = "ip -o link; ip -o address; nft --stateless list ruleset; ss -Hltun | sort"
    return subprocess.run(commands, shell=True, capture_output=True, text=True, check=True).stdout


def tunnels():
    """Return wireguard-go's processes that are in no network namespace of a process but their own."""
    listed = subprocess.run(("ps", "-eo", "netns=,comm="), capture_output=True, text=True, check=True).stdout
    rows = [line.split(None, 1) for line in listed.splitlines()]
    return {space for space, name in rows if name == "wireguard-go"} - {space for space, name in rows if name != "wireguard-go"}


def test_without_a_mirror_the_first_step_fails_and_the_report_names_nothing(home):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        mirror = f"http://127.0.0.1:{closed.getsockname()[1]}/annas-mirror"
        home.configure(cache_dir=str(home.path / "cache"), debian_mirror=[mirror])
        results = home.results("--report", str(home.path / "report.json"))
    assert marks(results) == "packages:fail clean-up:ok"
    assert list(results) == NAMES
    assert "127.0.0.1" in results["packages"]["text"]
    report = (home.path / "report.json").read_text()
    assert [word for word in ("127.0.0.1", "annas", home.path.name) if word in report] == []
    assert json.loads(report)["hardware"]["memory_mib"] > 0
    assert "node.debian_mirror" in json.loads(report)["steps"][0]["fix"]


def test_a_killed_run_leaves_nothing(home):
    earlier = tunnels()
    with home.start(start_new_session=True) as killed:
        read_until(killed, "boot")
        assert any("guard.py" in command for command in processes_in(home.path))
        os.killpg(killed.pid, signal.SIGKILL)
    deadline_s = time.monotonic() + 120
    while (list(home.path.glob(f"{PREFIX}*")) or processes_in(home.path / PREFIX)) and time.monotonic() < deadline_s:
        time.sleep(0.2)
    home.check_clean()
    assert tunnels() <= earlier


def test_it_cleans_up_after_a_power_cut_and_fails_without_a_hypervisor(home):
    (left := home.path / f"{PREFIX}cut").mkdir()
    (left / "lock").touch()
    home.configure(hypervisor="none")
    results = home.results()
    assert "which a killed test had left" in home.errors
    assert marks(results) == "packages:ok node:fail clean-up:ok"
    assert results["node"]["fix"] == "set node.hypervisor to auto in config.toml"


@pytest.mark.deep("selftest")
def test_a_node_that_cannot_start_gives_its_own_cause_and_fix(home):
    home.configure(hypervisor="cloud-hypervisor")
    home.env["FORMATION_CLOUD_HYPERVISOR"] = str(home.path / "missing")
    results = home.results()
    assert marks(results) == "packages:ok node:fail clean-up:ok"
    assert results["node"]["text"].startswith("Cloud Hypervisor is not installed")
    assert results["node"]["fix"].startswith("install version")


@pytest.mark.deep("selftest")
@NEEDS_ROOT
def test_it_passes_beside_the_users_node_and_does_not_touch_it(home):
    """The test has no route out. Its shell has what users' shells have, and the output is that of the guide."""
    with closing(Machines()) as machines:
        node = machines.found("home", "attic")
        home.env |= {"FORMATION_HOST": str(node.socket), "FORMATION_ACCOUNT_KEY": str(node.folder / "account.key")}
        home.env |= {"COMPOSE_PROJECT_NAME": "other", "COMPOSE_FILE": "missing.yaml", "http_proxy": "http://127.0.0.1:9"}
        home.env |= {"LC_ALL": "C", "PATH": "/usr/bin:/bin", "SUDO_UID": str(USER)}
        home.env |= {"FORMATION_NETWORK": str(shutil.copy(node.folder / "network.toml", home.path))}
        home.use_own_cache()
        with home.start(umask=0o077) as process:
            output = read_until(process, "packages")
            network = host_network()
            output += read_until(process, "port")
            assert host_network() == network
            rest, errors = process.communicate()
        print(output + rest)
        assert (process.returncode, errors.strip()) == (0, "unpacking kernel and busybox"), output + rest
        shown = next(block for block in fences(section("install: Test the machine")) if block.language == "text")
        assert missing_lines(shown.lines, output + rest) == []
        assert node.client.fetch(LIST_VMS) == []
        assert node.client.fetch(GET_STATUS)["state"]["has_quorum"]
    assert {path.name for path in home.path.glob("cache/*")} == {"base", "base.lock", "packages"}
    assert {path.name for path in home.path.iterdir()} == {"cache", "config.toml", "network.toml"}
    home.check_clean()


@pytest.mark.deep("selftest")
@NEEDS_ROOT
def test_it_passes_without_root_and_sends_nothing(home):
    """Without root it stays in the host's network, which here has a default route into a dead end."""
    home.use_own_cache()
    subprocess.run(("chown", "-R", f"{USER}:{USER}", home.path), check=True)
    home.env |= {"HOME": str(home.path)}
    as_user = (sys.executable, "-m", "tests.e2e.as_user")
    results = home.results(prefix=("unshare", "--mount", "--net", "sh", "-ec", COUNTING_PACKETS, "sh", *as_user))
    assert "counter packets 0 " in home.errors
    print(*results.values(), sep="\n")
    assert marks(results) == " ".join(f"{name}:ok" for name in NAMES), results


@pytest.mark.deep("selftest")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGHUP])
def test_an_interrupted_run_leaves_nothing(home, number):
    # Under nohup, it would inherit that SIGHUP is ignored.
    with home.start(prefix=("env", "--default-signal")) as process:
        read_until(process, "boot")
        process.send_signal(number)
        output, _ = process.communicate()
    assert process.returncode == 130
    assert "passed" not in output
    home.check_clean()


@pytest.mark.deep("selftest")
def test_boot_fails_if_no_disk_can_be_formatted(home, tmp_path):
    (tmp_path / "mke2fs").write_text("#!/bin/sh\necho 'mke2fs: Input/output error' >&2; exit 1\n")
    (tmp_path / "mke2fs").chmod(0o755)
    home.env["PATH"] = f"{tmp_path}:{home.env['PATH']}"
    results = home.results()
    assert marks(results) == "packages:ok node:ok boot:fail clean-up:ok"
    assert "Input/output error" in results["boot"]["text"]
    assert results["boot"]["fix"]


@pytest.mark.deep("selftest")
@NEEDS_ROOT
def test_each_step_of_the_app_fails_when_it_is_broken(home):
    home.configure(accelerator="tcg")
    command = (sys.executable, "-m", "tests.e2e.selftest.faults")
    done = subprocess.run(command, env=home.env, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True)
    print(done.stdout)
    results = {step["name"]: step for step in map(json.loads, done.stdout.splitlines())}
    causes = {
        "broken boot": "does not run on KVM",
        "broken volume": "/data/sample': No such file",
        "broken folder": "the app's file on the host is wrong",
        "broken port": "the app's port does not respond",
        "broken backup": "damaged",
        "broken restore": "the volume's file after the restore is wrong",
        "broken clone": "the volume's file in the clone is wrong",
        "broken update": "the host folder's file after the undone update is wrong",
    }
    assert [name for name, step in results.items() if step["mark"] != "ok"] == list(causes)
    for name, cause in causes.items():
        assert cause in results[name]["text"]
        assert results[name]["fix"]
    home.check_clean()
