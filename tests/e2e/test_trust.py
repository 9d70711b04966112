"""Two accounts on real nodes: whose image a name means, and which nodes get a restricted VM."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from formation.core.crypto.keys import KeyPair, write_key_file
from tests.e2e.conftest import ROOT, Commands, paths_under, wait_for

pytestmark = [pytest.mark.deep("vms"), pytest.mark.processes, pytest.mark.vm, pytest.mark.slow, pytest.mark.timeout(900)]
PASSWORD = "correct-horse-battery"


def new_account(formation: Commands, folder: Path, handle: str) -> Commands:
    write_key_file(folder / f"{handle}.key", KeyPair.generate())
    commands = Commands(formation.network, env={"FORMATION_ACCOUNT_KEY": str(folder / f"{handle}.key")})
    commands("account", "handle", handle)
    return commands


def test_a_vm_runs_its_owners_image_only_on_the_named_nodes(formation: Commands, tmp_path: Path) -> None:
    entry, first, second, other = formation.network.nodes
    bob, carol = new_account(formation, tmp_path, "bob"), new_account(formation, tmp_path, "carol")
    mine = formation.json("image", "show", "hello")["digest"]
    assert mine in bob("create", "hello", "--dry-run", "-q").stderr
    context = tmp_path / "hello"
    shutil.copytree(ROOT / "examples" / "hello", context)
    (context / "www" / "bob.txt").write_text("bob")
    bobs = bob.json("image", "build", str(context))["digest"]
    assert "bob/hello" in carol("create", "hello", "--dry-run", status=6).stderr

    (tmp_path / "password").write_text(PASSWORD)
    flags = ("--only-on", first.name, "--secret", f"PASSWORD=@{tmp_path / 'password'}", "--volume", "data=1GiB")
    vm = formation.json("create", "hello", "db", *flags)
    assert (vm["spec"]["image"], vm["node"]) == (mine, first.name)
    assert formation("vm", "exec", "db", "--", "cat", "/run/secrets/PASSWORD", node=first).stdout == PASSWORD
    formation("vm", "exec", "db", "--", "sh", "-c", "echo kept > /mnt/data/file", node=first)
    assert "may not pass through" in formation("vm", "exec", "db", "--", "true", status=None).stderr

    def nodes_with_secrets() -> set[str]:
        digest = vm["spec"]["secrets"].removeprefix("sha256:")
        return {node.name for node in formation.network.nodes for path in paths_under(node.folder) if path.name == digest}

    assert nodes_with_secrets() == {first.name}
    assert "restricted to" in formation("vm", "migrate", "db", "--to", other.name, status=6).stderr
    assert "move it first" in formation("vm", "update", "db", "--only-on", second.name, status=6).stderr
    formation("grant", "give", "db", "bob", "manager")
    bob("vm", "update", vm["vm_id"], "--anywhere", status=4)
    assert "both you and its owner" in bob("vm", "update", vm["vm_id"], "--image", "hello", status=6).stderr

    formation("vm", "update", "db", "--only-on", first.name, "--only-on", second.name)
    formation("vm", "migrate", "db")
    formation("vm", "update", "db", "--only-on", second.name)
    assert f"{second.name} (12D3KooW" in formation("vm", "show", "db").stdout
    wait_for(lambda: nodes_with_secrets() == {second.name}, what="only the named node has the secrets")
    assert formation("vm", "exec", "db", "--", "cat", "/mnt/data/file", node=second).stdout == "kept\n"

    formation("vm", "stop", "db")
    export = ("disk", "export", "db", str(tmp_path / "db.tar"))
    assert "may not pass through" in formation(*export, node=entry, status=4).stderr
    formation(*export, node=second)

    updated = formation("vm", "update", "db", "--no-revert", "--image", "bob/hello", "-o", "json")
    assert bobs in updated.stderr
    image = json.loads(updated.stdout)["image"]
    assert (image["digest"], [each["handle"] for each in image["builders"]]) == (bobs, ["bob"])
    assert formation.json("vm", "update", "db", "--no-revert", "--image", "hello")["spec"]["image"] == mine

    (context / "Formfile").write_text("NAME derived\nFROM image:bob/hello\nENV A=b\n")
    derived = formation("image", "build", str(context), "-o", "json")
    assert bobs in derived.stderr
    assert json.loads(derived.stdout)["base_image"]["digest"] == bobs
    assert "/derived" in bob("vm", "update", vm["vm_id"], "--image", "carol/derived", status=5).stderr
    assert bob.json("vm", "update", vm["vm_id"], "--no-revert", "--image", "derived")["image"]["is_own"] is False
