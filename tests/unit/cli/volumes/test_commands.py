"""What `formation volume` shows, and what it refuses before it signs anything."""

import time

import pytest

from formation.api.volumes import ShownCopy, ShownVolume
from formation.cli.actions.named_volumes import new_volume_name
from formation.compose.names import volume_name
from tests.unit.cli.conftest import Run
from tests.unit.cli.fake_node import FakeNode


@pytest.fixture
def give(run: Run, node: FakeNode):
    """Return a function that makes the node list one detached volume of this account, with these changes."""
    assert run("run", "-d", "--name", "web", "hello").status == 0
    (vm,) = node.vms.values()
    node.intents.clear()

    def give(*, holders=("n2",), lag_ms=0, **changes):
        now_ms = int(time.time() * 1000)
        copy = ShownCopy(set_id="vm-old", number=3, taken_ms=now_ms - lag_ms, holders=holders, is_current=not lag_ms)
        fields = {"volume_id": "vol-" + "a" * 16, "name": "data", "owner": vm["owner"], "is_named": True, "size_gib": 7}
        fields |= {"state": "detached", "created_ms": 1, "node": "n1", "is_node_up": True, "written_ms": now_ms, "copy": copy}
        fields |= dict.fromkeys(("vm_id", "vm", "path", "node_id", "disk_id"), "")
        fields |= {"is_read_only": False, "used_mib": 0, "only_on": []}
        node.answers["volumes"] = [ShownVolume(**fields | changes)]

    return give


@pytest.mark.parametrize(
    ("changes", "listed", "shown"),
    [
        ({}, "current", "it has every write"),
        ({"lag_ms": 120_000}, "old", "it lacks the last 2m"),
        ({"holders": ("n1",)}, "none", "none on another node"),
        ({"is_node_up": False}, "n1 (unreachable)", "n1 (unreachable)"),
        ({"is_named": False, "vm": "web", "state": "attached"}, "part of VM", "deleted with its VM"),
    ],
)
def test_list_and_show_say_how_safe_the_data_is(run: Run, give, changes, listed, shown):
    give(**changes)
    assert listed in run("volume", "list").out
    assert shown in run("volume", "show", "data").out


@pytest.mark.parametrize(
    ("changes", "command", "said"),
    [
        ({}, "volume remove data", "--yes"),
        ({}, "volume remove data logs --yes", "no volume named 'logs'"),
        ({"vm": "web"}, "volume remove data --yes", "formation volume detach data"),
        ({"is_named": False, "vm": "web"}, "volume detach data", "formation volume keep web data"),
        ({"owner": "did:key:other"}, "create hello --volume data:/data", "formation volume create data"),
        ({}, "create hello --volume data --replicas 2", "only one VM at a time"),
        ({}, "volume recover data --empty", "--yes"),
        ({"copy": None}, "volume recover data", "has no copy"),
        ({}, "volume attach data web --path relative", "relative"),
    ],
)
def test_a_mistake_changes_nothing(run: Run, node: FakeNode, give, changes, command, said):
    give(**changes)
    result = run(*command.split())
    assert (result.status != 0, said in result.err, node.intents) == (True, True, []), result.err


def test_a_volume_without_a_size_is_the_named_one(run: Run, node: FakeNode, give):
    give()
    assert run("run", "-d", "--name", "db", "-v", "data:/srv:ro", "-v", "tmp=1GiB", "hello").status == 0
    (spec,) = (vm["spec"] for vm in node.vms.values() if vm["spec"]["name"] == "db")
    assert (list(spec["named_volumes"]), spec["failover_s"]) == (["data"], 0)
    assert spec["volumes"][0] == {"name": "data", "size_gib": 7, "path": "/srv", "is_read_only": True}


def test_commands_take_a_volumes_name_in_docker(run: Run, node: FakeNode, give):
    give(name=(stored := volume_name("my-shop_data")))
    assert stored in run("volume", "show", "my_shop_data").out
    assert run("run", "-d", "--name", "db", "-v", "my_shop_data:/srv", "hello").status == 0
    (spec,) = (vm["spec"] for vm in node.vms.values() if vm["spec"]["name"] == "db")
    assert [*spec["named_volumes"], spec["volumes"][0]["name"]] == [stored, stored]


def test_a_new_volume_gets_the_name_that_the_project_will_look_for(tmp_path, monkeypatch):
    model = "name: my_shop\nservices: {web: {image: a}}\nvolumes: {data: {}, my_shop_media: {external: true}}"
    (tmp_path / "compose.yaml").write_text(model)
    monkeypatch.chdir(tmp_path)
    assert new_volume_name("my_shop_data") == volume_name("my-shop_data")
    assert new_volume_name("my_shop_media") == volume_name("my_shop_media")
    assert [new_volume_name(name) for name in ("a--b", "blog_data")] == ["a--b", "blog-data"]
