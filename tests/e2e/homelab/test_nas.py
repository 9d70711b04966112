"""Services use volumes on a real Samba and a real NFS server."""

import time
from dataclasses import replace

from tests.e2e.conftest import wait_for
from tests.e2e.homelab.images import Image
from tests.e2e.homelab.lan import MARKS, home_lan
from tests.e2e.homelab.nas import Ganesha, Samba

pytestmark = MARKS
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


def deploy(lan):
    """Start a service for each of the two servers, and one that needs neither."""
    samba, nfs = Samba(lan), Ganesha(lan)
    (nfs.directory / "films").mkdir()
    (nfs.directory / "films/one").write_text("a film")
    lan.publish("app", APP)
    compose = f"""
        services:
          smb: {{image: app, user: "1000", environment: {{NAME: smb}}, volumes: ["smb:/data", "four:/shared:ro"]}}
          nfs:
            image: app
            environment: {{NAME: nfs}}
            volumes: ["four:/data", {{type: volume, source: three, target: /films, volume: {{subpath: films}}}}]
          local: {{image: app, environment: {{NAME: local}}, volumes: ["own:/data"]}}
        volumes:
          own:
          smb: {{driver_opts: {samba.driver_opts()}}}
          four: {{driver_opts: {nfs.driver_opts("rw,noatime,tcp,nfsvers=4.2")}}}
          three: {{driver_opts: {nfs.driver_opts("soft,ro")}}}
    """
    attic, project = lan.add_node("attic"), lan.project("home", compose)
    done = attic.formation("up", "--yes", cwd=project)
    assert "is not in backups" in done.stderr
    assert "sesame" not in done.stdout + done.stderr
    return attic, project, samba, nfs


def test_services_use_their_volumes_and_outlast_an_outage():
    with home_lan() as lan:
        attic, project, samba, nfs = deploy(lan)
        assert (samba.directory / "smb").read_text() == (nfs.directory / "nfs").read_text() == "start\n"
        assert (samba.directory / "default").exists()
        assert not (nfs.directory / "default").exists()
        assert "a film" in sh(attic, "home-nfs", "cat /films/one; grep vers=3 /proc/mounts; ! touch /films/two")
        assert "start" in sh(attic, "home-smb", "echo x >/data/Grüße; cat /shared/nfs; ! touch /shared/two")
        assert (samba.directory / "Grüße").exists()
        assert [each["name"] for each in attic.json("vm", "show", "home--vm")["spec"]["volumes"]] == ["home-own"]
        sh(attic, "home-local", f"nc -w 3 {lan.nas.address} 111 </dev/null", status=1)
        holders = attic.run(f"grep -rlD skip --exclude-dir=vms sesame {attic.directory} {attic.log}").split()
        assert all("/secrets/" in path for path in holders), holders

        # Both services have unwritten data when the NAS goes silent.
        writer = "setsid sh -c 'while echo more; do sleep 1; done >/data/open' </dev/null >/dev/null 2>&1 & sleep 2"
        for vm in ("home-nfs", "home-smb"):
            sh(attic, vm, writer)
        lan.nas.unplug()
        assert "could not" not in attic.formation("app", "backup", "home").stderr
        attic.formation("compose", "restart", "local", cwd=project)
        assert "has not stopped" not in attic.formation("compose", "stop", "nfs", "smb", cwd=project).stderr
        attic.formation("vm", "start", "home-nfs", "home-smb", "--no-wait", status=8)
        await_status(attic, "home-smb", f"the NAS volume smb: {lan.nas.address} does not respond on port 445")
        lan.nas.plug()
        for vm in ("home-nfs", "home-smb"):
            await_status(attic, vm, "running")

        attic.formation("app", "deny", "home", f"storage:{lan.nas.address}:445")
        await_status(attic, "home-smb", "formation app allow home")
        attic.formation("down", "--volumes", "--yes", cwd=project)
        assert (samba.directory / "smb").read_text().count("start") == 2
        assert (nfs.directory / "nfs").read_text().endswith("start\nstop\n")


def test_the_app_is_cloned_updated_and_moved():
    with home_lan() as lan:
        attic, _, samba, nfs = deploy(lan)
        attic.formation("app", "clone", "home", "copy")
        for name in ("smb", "nfs"):
            assert sh(attic, f"copy-{name}", f"cat /data/{name}; rm /data/{name}") == "start\nstart\n"
        sh(attic, "copy-nfs", f"nc -w 3 {lan.nas.address} 2049 </dev/null", status=1)
        attic.formation("down", "-p", "copy")

        attic.stop_node()
        attic.start_node()
        lan.publish("app", replace(APP, config={**APP.config, "Env": ["PATH=/bin", "VERSION=2"]}))
        attic.formation("app", "updates", "home", "--mode", "apply", "--exclude", "local")
        attic.formation("app", "updates", "home", "--now")
        assert (samba.directory / "smb").read_text() == (nfs.directory / "nfs").read_text() == "start\nstop\nstart2\n"

        cellar = lan.add_node("cellar")
        attic.formation("vm", "migrate", "home--vm", "--to", "cellar")
        for name, server in (("smb", samba), ("nfs", nfs)):
            sh(cellar, f"home-{name}", "echo moved >/data/moved")
            assert (server.directory / "moved").read_text() == "moved\n"


def test_mistakes_are_named():
    with home_lan() as lan:
        samba, nfs = Samba(lan), Ganesha(lan)
        mistakes = {
            "password": (samba.driver_opts(password="wrong"), "rejects the user name or the password"),
            "comma": (samba.driver_opts().replace(",,", ","), "write a comma in a password twice"),
            "share": (samba.driver_opts(share="other"), "has no share or directory other"),
            "four": (nfs.driver_opts(export="/other"), "does not export /other to this node"),
            "three": (nfs.driver_opts("vers=3", export="/other"), "does not export /other to this node"),
            "option": (nfs.driver_opts("vers=4,fast"), "rejects its option 'fast'"),
            "name": (nfs.driver_opts(server="other.lan"), "finds no IPv4 address for other.lan"),
            "right": (nfs.driver_opts(server="nas.lan"), "running"),
        }
        resolver = Image(debian=("dnsmasq-base",)).extract(lan.directory / "resolver")
        lan.router.start(f"dnsmasq -d --no-resolv --local=/lan/ --host-record=nas.lan,{lan.nas.address}", root=resolver)
        lan.publish("app", APP)
        services = ", ".join(f"{name}: {{image: app, volumes: ['{name}:/data']}}" for name in mistakes)
        volumes = ", ".join(f"{name}: {{driver_opts: {options}}}" for name, (options, _) in mistakes.items())
        attic, project = lan.add_node("attic"), lan.project("home", f"services: {{{services}}}\nvolumes: {{{volumes}}}")
        assert "which is refused" in attic.formation("up", "--yes", cwd=project, status=1).stderr
        for name, (_, text) in mistakes.items():
            await_status(attic, f"home-{name}", text)
        assert "sesame" not in attic.formation("vm", "logs", "home--vm").stdout + attic.log.read_text()
