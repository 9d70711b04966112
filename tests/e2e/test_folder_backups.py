"""A host folder is backed up to the target of another node, and comes back in place and on a new machine."""

import json
import os
import shutil
import subprocess
from contextlib import closing

import pytest

from formation.api.overview import GET_OVERVIEW
from formation.cli.demo.machines import Machines
from tests.e2e.conftest import PROGRAM, Commands
from tests.unit.node.features.backups.folders.home import contents, flip, write

pytestmark = [
    pytest.mark.deep("backups"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("restic"), reason="needs root and restic"),
]
FORMFILE = b'NAME idle\nFROM busybox\nMEMORY 192\nDISK 1\nENTRYPOINT ["sh", "-c", "trap exit TERM; sleep 9999999 & wait"]\n'
SETTINGS = ('registry_mirrors = ["docker.io=none"]', 'mesh = "off"')


def output(result):
    print(result.stdout, result.stderr)
    return " ".join((result.stdout + result.stderr).split())


def copied_without_a_node(source, home, location, words):
    home.mkdir()
    command = [*PROGRAM, "backup", "cp", source, str(home / "copy"), "--from", location, "--key", words]
    subprocess.run(command, env={"HOME": str(home), "PATH": os.environ["PATH"]}, stdin=subprocess.DEVNULL, check=True)
    return (home / "copy").read_bytes()


def test_a_folder_returns_in_place_and_on_a_new_machine(tmp_path):
    photos, usb, words = tmp_path / "media/photos", str(tmp_path / "usb"), str(tmp_path / "words.txt")
    files = {"video": os.urandom(20 << 20), "notes": b"first"}
    limits = {"vm": "shared", "volume_size": "1GiB"}
    service = {"image": "idle", "volumes": ["data:/data", f"{photos}:/photos"], "x-formation": limits}
    compose = {"name": "album", "services": {"web": service}, "volumes": {"data": {}}}
    write(photos, files)
    write(tmp_path / "project", {"Formfile": FORMFILE, "compose.yaml": json.dumps(compose).encode()})
    up = ("up", "-f", str(tmp_path / "project/compose.yaml"), "--yes")
    with closing(Machines(node_settings=SETTINGS)) as old:
        old.found("home", "attic")
        old.wait_joined(cellar := old.join("cellar", is_voter=False, is_same_owner=True), is_voter=False)
        formation = Commands(old.cluster)
        formation("key", "backup", words)
        formation("image", "build", str(tmp_path / "project"))
        assert "MiB) will be backed up" in output(formation(*up))
        assert f"{photos} is not backed up" in output(formation("app", "backup", "album"))

        formation("folder", "backup", str(photos), "--off")
        formation("backup", "target", "add", "usb", usb, node=cellar)
        for command in (up, ("app", "backup", "album"), ("backup", "target", "list")):
            assert f"{photos} is left out" in output(formation(*command))
        assert f"{photos} writable left out" in output(formation("app", "show", "album"))
        # Only the node that offers a folder knows its path.
        assert "without the folder at /photos of web" in cellar.client.fetch(GET_OVERVIEW)["apps"][0]["backup"]["text"]

        formation("folder", "backup", str(photos))
        formation("vm", "exec", "album-web", "--", "sh", "-c", "echo hello >/photos/upload; chown 33 /photos/upload")
        formation("vm", "exec", "album-web", "--", "sh", "-c", "echo row >/data/row; head -c 8000000 /photos/video >/data/big")
        files["upload"] = b"hello\n"
        assert "left out" not in output(formation("app", "backup", "album"))
        output(formation("backup", "target", "check", node=cellar))
        formation("backup", "cp", "album-web:/data/row", str(tmp_path / "through-node"), node=cellar)
        assert (tmp_path / "through-node").read_bytes() == b"row\n"

        formation("backup", "export", "album-web", str(tmp_path / "web.backup"))
        assert formation("backup", "cp", f"{tmp_path}/web.backup:/data/row", "-").stdout == "row\n"

        (photos / "video").unlink()
        write(photos, {"notes": b"edited"})
        assert "--folders overwrite" in output(formation("app", "restore", "album", "--yes", node=cellar))
        assert contents(photos) == files | {"notes": b"edited"}
        # The cluster now has a newer point, from before that restore.
        output(formation("app", "restore", "album", "--at", "1s", "--yes", "--folders", "overwrite", node=cellar))
        assert contents(photos) == files

        shutil.rmtree(photos.parent)
        assert f"cannot back up {photos}: it does not exist" in output(formation("app", "backup", "album", status=1))
        output(formation("backup", "target", "prune", "usb", node=cellar))
    assert copied_without_a_node(f"album:{photos}/notes", tmp_path / "laptop", usb, words) == b"first"
    assert copied_without_a_node("album-data:/big", tmp_path / "desktop", usb, words) == files["video"][:8_000_000]
    with closing(Machines(node_settings=SETTINGS)) as new:
        new.found("again", "shed", options=("--key", words))
        formation = Commands(new.cluster)
        assert f"{photos} would be created" in output(formation("app", "restore", "album", "--from", usb, status=2))
        assert not photos.parent.exists()
        output(formation("app", "restore", "album", "--from", usb, "--yes"))
        assert contents(photos) == files
        assert formation("vm", "exec", "album-web", "--", "stat", "-c", "%u", "/photos/upload").stdout.strip() == "33"
        assert formation.json("app", "show", "album")["folders"][0]["is_included"]

        # Only the big file fills packs of this size.
        for pack in tmp_path.glob("usb/packs/**/*"):
            if pack.stat().st_size > 7_000_000:
                flip(pack)
        salvaged = formation.json("app", "restore", "album", "--from", usb, "--yes", "--salvage")
        assert [(each["volume"], each["path"]) for each in salvaged["damaged_files"]] == [("album-data", "/big")]
        assert formation("vm", "exec", "album-web", "--", "cat", "/data/row").stdout.strip() == "row"


def test_a_deleted_files_damaged_backup_is_repaired_from_the_other_target(tmp_path):
    photos, video = tmp_path / "photos", os.urandom(3 << 20)
    compose = {"name": "album", "services": {"web": {"image": "idle", "volumes": [f"{photos}:/photos"]}}}
    write(photos, {"video": video, "notes": b"first"})
    write(tmp_path / "project", {"Formfile": FORMFILE, "compose.yaml": json.dumps(compose).encode()})
    with closing(Machines(node_settings=SETTINGS)) as machines:
        machines.found("home", "attic")
        formation = Commands(machines.cluster)
        formation("image", "build", str(tmp_path / "project"))
        formation("up", "-f", str(tmp_path / "project/compose.yaml"), "--yes")
        for name in ("usb", "nas"):
            formation("backup", "target", "add", name, str(tmp_path / name))
        formation("app", "backup", "album")
        (photos / "video").unlink()
        flip(max(tmp_path.glob("usb/folders/*/data/*/*"), key=lambda path: path.stat().st_size))
        assert "usb has lost" in output(formation("backup", "target", "check", "usb", status=1))
        assert "at usb were repaired" in output(formation("app", "backup", "album"))
        output(formation("backup", "target", "check", "usb"))
