"""Services use volumes on a real Samba and a real NFS server. The tests share one app, and the last ones move and remove it."""

import time
from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from tests.e2e.conftest import wait_for
from tests.e2e.homelab.images import Image
from tests.e2e.homelab.lan import MARKS, home_lan
from tests.e2e.homelab.nas import Ganesha, Samba

pytestmark = [pytest.mark.deep("modules"), *MARKS]
WAIT_S = 150
_SERVICE = "trap 'echo stop >>/data/$NAME; exit' TERM; echo start$VERSION >>/data/$NAME; sleep 86400 & wait"
APP = Image(
    files={"/data/default": "from the image"},
    config={"Cmd": ["sh", "-c", _SERVICE], "Volumes": {"/data": {}}, "Healthcheck": {"Test": ["CMD", "true"]}},
)


def sh(node, vm, script, *, status=0):
    done = node.formation("vm", "exec", vm, "--", "sh", "-ec", script, status=status)
    return done.stdout + done.stderr


def await_status(node, vm, text):
    seen = set()

    def has_text():
        status = node.json("vm", "show", vm)["status"]
        if (line := f"{status['phase']}: {status['reason']}") not in seen:
            seen.add(line)
            print(time.strftime("%X"), vm, line, flush=True)
        time.sleep(0 if text in line else 2)
        return text in line

    wait_for(has_text, what=f"{vm} shows {text!r}", timeout_s=WAIT_S)


@pytest.fixture(scope="module")
def home():
    """An app with a service for each of the two servers, and one that needs neither."""
    with home_lan() as lan:
        samba, nfs = Samba(lan), Ganesha(lan)
        (nfs.directory / "films").mkdir()
        (nfs.directory / "films/one").write_text("a film")
        lan.publish("app", APP)
        compose = f"""
            services:
              smb: {{image: app, user: "1000", environment: {{NAME: smb}}, volumes: ["smb:/data", "four:/shared:ro"]}}
              nfs: {{image: app, environment: {{NAME: nfs}}, volumes: ["four:/data"]}}
              local: {{image: app, environment: {{NAME: local}}, volumes: ["own:/data"]}}
            volumes:
              own:
              smb: {{driver_opts: {samba.driver_opts()}}}
              four: {{driver_opts: {nfs.driver_opts("rw,noatime,tcp,nfsvers=4.2")}}}
        """
        attic, project = lan.add_node("attic"), lan.project("home", compose)
        done = attic.formation("up", "--yes", cwd=project)
        yield SimpleNamespace(lan=lan, attic=attic, project=project, samba=samba, nfs=nfs, plan=done.stdout + done.stderr)


def journals(home):
    return [(home.samba.directory / "smb").read_text(), (home.nfs.directory / "nfs").read_text()]


def test_services_use_their_volumes(home):
    assert journals(home) == ["start\n"] * 2
    assert (home.samba.directory / "default").exists()
    assert not (home.nfs.directory / "default").exists()
    assert "start" in sh(home.attic, "home-smb", "echo x >/data/Grüße; cat /shared/nfs; ! touch /shared/two")
    assert (home.samba.directory / "Grüße").exists()
    assert [each["name"] for each in home.attic.json("vm", "show", "home--vm")["spec"]["volumes"]] == ["home-own"]
    assert "is not in backups" in home.plan
    assert "aes" in sh(home.attic, "home--vm", "cat /proc/modules")
    sh(home.attic, "home-local", f"nc -w 3 {home.lan.nas.address} 111 </dev/null", status=1)


def test_the_password_is_only_among_the_secrets(home):
    assert "sesame" not in home.plan
    search = f"find {home.attic.directory} {home.attic.log} -type f -size -100M -print0 | xargs -0 grep -lF sesame=42"
    assert {"/secrets/" in path for path in home.attic.run(search, check=False).split()} == {True}


def test_a_silent_nas_holds_up_nothing_else(home):
    attic, nas = home.attic, home.lan.nas
    # Both services have unwritten data.
    for vm in ("home-nfs", "home-smb"):
        sh(attic, vm, "setsid sh -c 'while echo more; do sleep 1; done >/data/open' </dev/null >/dev/null 2>&1 & sleep 2")
    nas.unplug()
    try:
        assert "could not" not in attic.formation("app", "backup", "home").stderr
        attic.formation("compose", "restart", "local", cwd=home.project)
        attic.formation("vm", "stop", "home-nfs", "home-smb", "--timeout", f"{WAIT_S}s")
        attic.formation("vm", "start", "home-nfs", "home-smb", "--no-wait", status=8)
        await_status(attic, "home-smb", f"the NAS volume smb: {nas.address} does not respond on port 445")
    finally:
        nas.plug()
    for vm in ("home-nfs", "home-smb"):
        await_status(attic, vm, "running")
    wait_for(lambda: [text.count("start") for text in journals(home)] == [2, 2], what="both write again")


def test_a_clone_reads_the_files_and_changes_none(home):
    before = journals(home)
    home.attic.formation("app", "clone", "home", "copy")
    seen = [sh(home.attic, f"copy-{name}", f"cat /data/{name}; rm /data/{name}") for name in ("smb", "nfs")]
    sh(home.attic, "copy-nfs", f"nc -w 3 {home.lan.nas.address} 2049 </dev/null", status=1)
    home.attic.formation("down", "-p", "copy")
    assert seen == [f"{text}start\n" for text in before]
    assert journals(home) == before


def test_other_forms_work_and_mistakes_are_named(home):
    lan, attic, samba, nfs = home.lan, home.attic, home.samba, home.nfs
    cases = {
        "password": (samba.driver_opts(password="wrong"), "rejects the user name or the password"),
        "comma": (samba.driver_opts().replace(",,", ","), "write a comma in a password twice"),
        "share": (samba.driver_opts(share="other"), "has no share or directory other"),
        "export": (nfs.driver_opts(export="/other"), "does not export /other to this node"),
        "subpath": (nfs.driver_opts(export="/export/films"), "cannot open films"),
        "three": (nfs.driver_opts("soft,ro", server="nas.lan"), "running"),
    }
    resolver = Image(debian=("dnsmasq-base",)).extract(lan.directory / "resolver")
    lan.router.start(f"dnsmasq -d --no-resolv --local=/lan/ --host-record=nas.lan,{lan.nas.address}", root=resolver)
    mount = "type: volume, target: /data, volume: {subpath: films}"
    services = ", ".join(f"{name}: {{image: app, volumes: [{{source: {name}, {mount}}}]}}" for name in cases)
    volumes = ", ".join(f"{name}: {{driver_opts: {options}}}" for name, (options, _) in cases.items())
    project = lan.project("try", f"services: {{{services}}}\nvolumes: {{{volumes}}}")
    assert "which is refused" in attic.formation("up", "--yes", cwd=project, status=1).stderr
    for name, (_, text) in cases.items():
        await_status(attic, f"try-{name}", text)
    assert "a film" in sh(attic, "try-three", "cat /data/one; grep ' ro,.*vers=3' /proc/mounts")
    assert "sesame" not in sh(attic, "try--vm", "dmesg") + attic.log.read_text()
    attic.formation("down", cwd=project)


def test_an_unattended_update_after_a_node_restart_loses_no_write(home):
    before = journals(home)
    home.attic.stop_node()
    home.attic.start_node()
    home.lan.publish("app", replace(APP, config={**APP.config, "Env": ["PATH=/bin", "VERSION=2"]}))
    home.attic.formation("app", "updates", "home", "--mode", "apply")
    home.attic.formation("app", "updates", "home", "--now")
    assert journals(home) == [f"{text}stop\nstart2\n" for text in before]


def test_the_mounts_outlast_a_move(home):
    """A periodic echo of CIFS may find the lost connection before the service does, so one move proves little."""
    cellar = home.lan.add_node("cellar")
    for target, node in (("cellar", cellar), ("attic", home.attic), ("cellar", cellar)):
        move = partial(home.attic.formation, "vm", "migrate", "home--vm", "--to", target, status=None)
        wait_for(lambda move=move: not move().returncode, what=f"{target} takes the app")
        for name, server in (("smb", home.samba), ("nfs", home.nfs)):
            sh(node, f"home-{name}", f"echo {target} >/data/moved")
            assert (server.directory / "moved").read_text() == f"{target}\n"


class CallFailedError(AssertionError):
    pass


@pytest.mark.xfail(strict=True, raises=CallFailedError, reason="Linux 6.1 does not repeat these calls after it has reconnected")
def test_no_cifs_call_fails_during_a_move(home):
    attic = home.attic
    loop = "while [ ! -e /tmp/end ]; do true >/data/busy$0; done"
    sh(attic, "home-smb", f"for i in 1 2 3 4; do setsid sh -c '{loop}' $i </dev/null >/dev/null 2>>/tmp/errors & done; sleep 1")
    for _ in range(2):
        assert "a call to a CIFS volume at that moment may have failed" in attic.formation("vm", "migrate", "home--vm").stderr
    if errors := sh(attic, "home-smb", "sleep 5; touch /tmp/end; cat /tmp/errors"):
        raise CallFailedError(errors)


def test_a_withdrawal_stops_the_service_and_down_keeps_the_files(home):
    before = journals(home)
    home.attic.formation("app", "deny", "home", f"storage:{home.lan.nas.address}:445")
    await_status(home.attic, "home-smb", "formation app allow home")
    home.attic.formation("down", "--volumes", "--yes", cwd=home.project)
    assert journals(home)[0].startswith(before[0])
    assert journals(home)[1] == f"{before[1]}stop\n"
