"""A node without root serves a host folder with its attributes, ACLs and inner mounts, and adds one to a running VM."""

import json
import os
from contextlib import ExitStack

import pytest

from tests.e2e.as_user import USER
from tests.e2e.conftest import Commands
from tests.e2e.lab_cluster import lab_cluster
from tests.e2e.test_folder_backups import FORMFILE
from tests.unit.node.features.backups.folders.home import write
from tests.unit.vmm.guest.containers.test_folder_behaviour import ACCESS_ACL, DEFAULT_ACL, PROBE, Host, acl
from tests.unit.vmm.real_guest.test_folders import public_path  # noqa: F401

pytestmark = [
    pytest.mark.deep("guests"),
    pytest.mark.vm,
    pytest.mark.processes,
    pytest.mark.timeout(900),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root to make the mount, and to become another user"),
]


def test_a_node_without_root_serves_attributes_acls_and_inner_mounts(tmp_path, public_path):  # noqa: F811
    """Its user has no subordinate ids, and is therefore the guest's root."""
    with ExitStack() as undo:
        host = Host(public_path, undo)
        disk = host.mount("pool/disk", "-t", "tmpfs", "-o", "mode=755", "none")
        notes, film, granted = host.file("pool/notes"), host.file("pool/disk/film"), host.file("pool/granted")
        for path in (notes, film, disk, disk.parent):
            os.chown(path, USER, USER)
        os.setxattr(notes, "user.host", b"\1")
        os.setxattr(granted, ACCESS_ACL, acl(1234, USER))
        host.file("pool/denied").chmod(0o600)
        mounts = [f"{disk.parent}:/pool", f"{host.tools.path}:/tools:ro"]
        compose = {"name": "album", "services": {"web": {"image": "idle", "volumes": mounts, "x-formation": {"vm": "shared"}}}}
        write(tmp_path, {"Formfile": FORMFILE, "compose.yaml": json.dumps(compose).encode()})

        cluster = undo.enter_context(lab_cluster(1, settings={"n1": ('mesh = "off"',)}, is_rootless=True))
        formation = Commands(cluster.network)
        formation("image", "build", str(tmp_path))
        formation("up", "-f", str(tmp_path / "compose.yaml"), "--yes")

        def ask(script):
            return formation("vm", "exec", "album-web", "--", "sh", "-c", f"exec 2>&1; cd /pool; {script}; true").stdout.strip()

        assert ask(f"{PROBE} set notes user.guest 03; {PROBE} get notes user.host") == "01"
        assert os.getxattr(notes, "user.guest") == b"\3"

        assert ask(f"cat granted; {PROBE} get granted {ACCESS_ACL}") == "...." + acl(0).hex()
        assert "Permission denied" in ask("cat denied")
        assert ask(f"{PROBE} set . {DEFAULT_ACL} {acl(0).hex()}; mkdir new") == ""
        assert os.getxattr(disk.parent / "new", ACCESS_ACL) == acl(USER)

        assert ask("cat disk/film; echo new >disk/new; sync") == "...."
        assert ((disk / "new").read_text(), (disk / "new").stat().st_uid) == ("new\n", USER)
        assert int(ask("stat -c %i disk/film")) != film.stat().st_ino

        boot_id, late = ask("cat /proc/sys/kernel/random/boot_id"), host.file("late/notes")
        os.chown(late.parent, USER, USER)
        mounts.append(f"{late.parent}:/late")
        write(tmp_path, {"compose.yaml": json.dumps(compose).encode()})
        formation("up", "-f", str(tmp_path / "compose.yaml"), "--yes")
        assert ask("cat /late/notes /proc/sys/kernel/random/boot_id; touch /late/new") == "...." + boot_id
        assert (late.parent / "new").stat().st_uid == USER
