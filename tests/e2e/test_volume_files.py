"""Files move into and out of volumes through real guests."""

import json
import os
import signal
import subprocess

import pytest

import formation.client as client
from formation.cli.demo.local_network import local_network
from formation.client.trees import staging
from formation.client.trees.guest import GuestTree
from formation.client.trees.local import scan
from formation.core.errors import FormationError, HostError
from formation.core.manifest import Draft
from tests.e2e.conftest import Commands, hypervisors_of, wait_for
from tests.e2e.test_volumes import LOOPBACK, inside
from tests.unit.client.trees.volume import described, odd_tree, write

pytestmark = [pytest.mark.deep("vms"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

COMPOSE = {"services": {"db": {"image": "idle", "volumes": ["data:/data"]}}, "volumes": {"data": {}}}


@pytest.fixture
def formation(tmp_path):
    with local_network(Draft("home", (("attic", LOOPBACK),))) as network:
        commands = Commands(network)
        image = write(tmp_path / "image", {"Formfile": 'NAME idle\nFROM busybox\nENTRYPOINT ["sleep", "1d"]\n'})
        commands("image", "build", str(image))
        yield commands


def cloud_of(formation):
    return client.connect(str(formation.network.nodes[0].socket), account_key=formation.network.folder / "account.key")


def test_a_docker_volume_is_imported_before_the_first_up(formation, tmp_path):
    source, back = odd_tree(tmp_path / "source"), tmp_path / "back"
    subprocess.run(["tar", "-C", source, "--format=posix", "-cf", tmp_path / "data.tar", "."], check=True)
    formation("volume", "import", "shop_data", str(tmp_path / "data.tar"), "--create")
    assert formation.json("vm", "list") == []
    assert formation.json("volume", "show", "shop-data")["copy"]["is_current"]

    write(tmp_path, {"compose.yaml": json.dumps(COMPOSE)})
    formation("up", "-p", "shop", "-f", str(tmp_path / "compose.yaml"), timeout_s=300)
    assert inside(formation, "shop-db", "stat -c '%a %u' /data/setuid") == f"6755 {(source / 'setuid').stat().st_uid}\n"
    assert "in use" in formation("volume", "export", "shop-data", str(back)).stderr
    (source / "setuid").chmod(0o755)
    assert described(back) | {".": 0} == described(source) | {".": 0}
    assert "--replace" in formation("volume", "import", "shop-data", str(back), status=6).stderr


def test_an_import_survives_a_power_cut_and_no_service_sees_half_of_it(formation, tmp_path, monkeypatch):
    monkeypatch.setattr(staging, "CHECKPOINT_SIZE_BYTES", 2**21)
    cloud, source = cloud_of(formation), write(tmp_path / "source", {"blob": os.urandom(12 * 2**20).hex()})
    formation("volume", "create", "data")
    formation("vm", "create", "idle", "web", "--volume", "data:/data")
    inside(formation, "web", "echo old >/data/old")
    assert "--yes" in formation("volume", "import", "data", str(source), "--replace", status=2).stderr

    def cut_power(report):
        if report.done_bytes > 12 * 2**20:
            for pid in hypervisors_of(cloud.vms.get("web").id):
                os.kill(pid, signal.SIGKILL)

    with pytest.raises(FormationError) as error:
        cloud.volumes.import_files("data", source, replaces=True, may_stop=True, on_progress=cut_power)
    assert "--abort" in error.value.hint
    assert "import is incomplete" in formation("vm", "start", "web", status=1).stderr
    formation("vm", "stop", "web")

    offsets, send = [], staging.Staging._send

    def note_offsets(self, op, name=b"", *arguments, **fields):
        offsets.extend([fields["size"]] if op is staging.Op.OPEN and name.endswith(b"blob") else [])
        send(self, op, name, *arguments, **fields)

    monkeypatch.setattr(staging.Staging, "_send", note_offsets)
    cloud.volumes.import_files("data", source, replaces=True)
    assert offsets[0] >= 2**21
    cloud.vms.get("web").wait_ready()
    formation("volume", "export", "data", str(tmp_path / "back"))
    assert described(tmp_path / "back")["blob"] == described(source)["blob"]
    assert inside(formation, "web", "ls -A /data") == "blob\n"

    (tmp_path / "cut.tar").write_bytes(subprocess.check_output(["tar", "-C", source, "-c", "."])[:100_000])
    formation("volume", "import", "data", str(tmp_path / "cut.tar"), "--replace", "--yes", status=2)
    formation("volume", "import", "data", "--abort")
    cloud.vms.get("web").wait_ready()
    assert inside(formation, "web", "ls -A /data") == "blob\n"


def test_a_send_continues_after_a_full_disk_and_spares_nested_mounts(formation, tmp_path):
    cloud, source = cloud_of(formation), write(tmp_path / "source", {"blob": os.urandom(2**22).hex(), "conf": "1"})
    formation("vm", "create", "idle", "web", "--volume", "data=1GiB:/data")
    tree = GuestTree(cloud.api, cloud._find_signer(), cloud.vms.get("web").id, "/data", "files")
    inside(formation, "web", "fallocate -l $(( ($(stat -f -c %f /data) - 4096 - 1024) * 4096 )) /data/filler")
    with pytest.raises(HostError, match="it is full"):
        tree.send(scan(source))
    inside(formation, "web", "rm /data/filler; test ! -e /data/files")
    assert tree.send(scan(source)).is_first

    inside(formation, "web", "mkdir /data/files/inner; mount -t tmpfs x /data/files/inner; touch /data/files/inner/x.db")
    assert tree.survey().databases == ()
    assert tree.send(scan(write(source, {"conf": "2"}))).sent == ("conf",)
    assert inside(formation, "web", "cat /data/files/conf; ls /data/files/inner") == "2x.db\n"


def test_an_interrupted_import_leaves_no_temporary_vm(formation, tmp_path):
    source = write(tmp_path / "source", {"file": "1"})
    formation("volume", "create", "data")
    formation("vm", "create", "idle", "web", "--volume", "data:/data", "--only-on", "attic")
    formation("vm", "delete", "web", "--yes")
    for number in (signal.SIGTERM, signal.SIGKILL):
        with formation.start("volume", "import", "data", str(source)) as process:
            wait_for(lambda: formation.network.nodes[0].client.rows("/v1/vms", "vms"), what="the temporary VM exists")
            process.send_signal(number)
        assert len(formation.json("vm", "list")) == (number == signal.SIGKILL)
    formation("volume", "import", "data", str(source))
    shown = formation.json("volume", "show", "data")
    assert (shown["state"], len(shown["only_on"]), formation.json("vm", "list")) == ("detached", 1, [])


def test_a_bind_mount_is_named_by_its_path(formation, tmp_path, monkeypatch):
    compose = {"services": {"db": {"image": "idle", "volumes": ["./data:/data"]}}}
    monkeypatch.chdir(write(tmp_path / "shop", {"compose.yaml": json.dumps(compose), "data/old": "1"}))
    formation("up", "--yes", timeout_s=300)
    formation("volume", "export", "./data", str(tmp_path / "back"))
    assert os.listdir(tmp_path / "back") == ["old"]
    formation("volume", "import", "./data", str(write(tmp_path / "new", {"new": "2"})), "--replace", "--yes")
    cloud_of(formation).vms.get("shop-db").wait_ready()
    assert inside(formation, "shop-db", "ls -A /data") == "new\n"
