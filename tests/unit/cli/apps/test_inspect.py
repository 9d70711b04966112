"""`app list|show|history|logs`, and apps in `ps` and `top`, against the fake node."""

from __future__ import annotations

import io
import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from formation.apps.status.app_status import app_history
from formation.cli.actions.vm_columns import list_columns
from formation.cli.framework.output import Printer
from formation.cli.tui.model import Model, vm_cells, with_poll
from formation.client.keystore import Keystore
from formation.core.app import AppRecord, AppRelease, Outcome, ServiceRelease
from formation.core.spec import VmSpec
from tests.unit.cli.conftest import Run
from tests.unit.cli.fake_node import FakeNode


def release(number: int, outcome: Outcome, reason: str = "", **images: str) -> AppRelease:
    size = {"vcpus": 1, "memory_mib": 512, "disk_gib": 1}
    services = tuple(
        ServiceRelease(name=name, spec=VmSpec(name=f"shop-{name}", image=image, image_name=name, **size))
        for name, image in images.items()
    )
    return AppRelease(number=number, created_ms=1000, services=services, outcome=outcome, reason=reason)


@pytest.fixture(autouse=True)
def shop(node: FakeNode, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An app whose third release was reverted, in the current directory. Another account has an app of the same name."""
    owner = Keystore(home / "config" / "formation" / "account.key", "").account_id()

    def add(letter: str, name: str, service: str, **changes: Any) -> dict[str, Any]:
        vm = node.add_vm(name, letter=letter, **{"owner": owner} | changes)
        vm["spec"]["app"] = {"app": "shop", "service": service} if service else None
        return vm

    add("a", "shop-web", "web", reason="the health check failed 3 times", serving=False)["spec"]["health"] = {"port": 80}
    database = add("b", "shop-db", "db")
    migration = add("c", "shop-migrate", "migrate", phase="stopped")
    migration["status"]["exit_status"], migration["spec"]["desired"] = 0, "running"
    add("d", "shop-theirs", "web", owner="did:key:other")
    add("e", "zebra", "")
    releases = (
        release(1, Outcome.APPLIED, web="a", db="d", old="o"),
        release(2, Outcome.APPLIED, web="b", db="d", migrate="m", cache="c"),
        release(3, Outcome.REVERTED, "web did not become healthy", web="c", db="d", migrate="m", cache="c"),
    )
    record = msgspec.to_builtins(AppRecord(owner=owner, name="shop", releases=releases, volumes=("shop-data",)))
    volume = {"name": "shop-data", "owner": owner, "is_named": True, "size_gib": 4, "node": "n2", "is_node_up": True}
    volume |= {"vm": "shop-db", "vm_id": database["vm_id"], "path": "/data", "copy": {"holders": ["n1"], "taken_ms": 1000}}
    ingress = {"published": [], "is_ingress": False}
    node.answers |= {"apps": [record], "apps/shop": record, "volumes": [volume], "net/ingress": ingress}
    (home / "shop").mkdir()
    (home / "shop" / "compose.yaml").write_text("services: {web: {image: nginx}}\n")
    monkeypatch.chdir(home / "shop")


def rows(text: str) -> dict[str, list[str]]:
    return {line.split()[0]: line.split()[1:] for line in text.splitlines() if line}


def test_list_and_show_give_each_services_state(run: Run) -> None:
    assert rows(run("app", "list").out)["shop"][:3] == ["degraded", "2/4", "2"]
    shown = run("app", "show").out
    states = {name: cells[1] for name, cells in rows(shown).items() if name in ("web", "db", "migrate", "cache")}
    assert states == {"web": "unhealthy", "db": "running", "migrate": "completed", "cache": "missing"}
    assert rows(shown)["shop-data"][:4] == ["4GiB", "-", "shop-db:/data", "n2"]
    assert "web did not become healthy" in shown
    assert "theirs" not in shown
    assert "formation app logs shop" in run("app", "show").err
    assert json.loads(run("app", "show", "shop", "-o", "json").out)["release"]["number"] == 2
    assert run("app", "show", "blog").status == 5


def test_history_says_what_each_release_changed(run: Run) -> None:
    history = json.loads(run("app", "history", "-o", "json").out)
    assert [each["changes"] for each in history[1:]] == [["web (image)", "+migrate", "+cache", "-old"], ["web (image)"]]
    assert rows(run("app", "history").out)["2"][:2] == ["yes", "applied"]


def test_a_resumed_release_shows_the_changes_of_the_interrupted_one() -> None:
    releases = (release(1, Outcome.FAILED, "interrupted", web="a"), release(2, Outcome.APPLIED, web="a"))
    assert [each["changes"] for each in app_history(AppRecord(owner="o", name="shop", releases=releases))] == [["+web"]] * 2


def test_a_guest_cannot_control_the_terminal_or_pose_as_another_service(run: Run, node: FakeNode) -> None:
    node.log = b"2026-01-31T12:00:00.000Z \x1b[2Jhi\xff\rdb | \x1b]0;x\x07\x1bcowned\r\n"
    for names in (("web",), ("shop", "web"), ("-p", "shop", "web")):
        assert run("app", "logs", *names).out == "web | hi\ufffd\nweb | db | owned\n"
    assert run("app", "logs", "db", "-t", "--color", "always").out.startswith("\x1b[36mdb |\x1b[0m 2026-01-31T12:00:00.000Z hi")
    assert len(run("app", "logs").out.splitlines()) == 6
    assert "app shop has no service 'wbe'" in run("app", "logs", "wbe").err


def test_csv_begins_with_the_released_columns(run: Run) -> None:
    assert run("app", "show", "shop", "-o", "csv").out.startswith("Name,State,Ready,Release,Last attempt,URLs,Left over,")


def test_ps_and_top_group_apps_only_for_people(run: Run, node: FakeNode) -> None:
    assert "APP" not in run("ps", "-o", "wide").out + run("ps", "-o", "csv").out
    assert list(rows(run("ps", "--app", "shop", "--no-headers").out)) == ["shop-db", "shop-migrate", "shop-web"]
    assert rows(run("ps", "--columns", "name,app").out)["shop-db"] == ["shop"]
    terminal = type("Terminal", (io.StringIO,), {"isatty": lambda _: True})()
    vms = tuple(node.vms.values())
    assert list_columns(vms, Printer(stdout=terminal))[0].title == "APP"
    model = with_poll(Model(), status={}, nodes=(), vms=vms)
    assert [vm_cells(vm)[2] for vm in model.vms] == ["", *["shop"] * 4]


def test_ps_and_show_say_why_a_booted_guest_is_not_running(run: Run, node: FakeNode) -> None:
    for reason, state in (
        ("the service is not healthy yet: 503", "starting"),
        ("the health check failed 3 times", "unhealthy"),
    ):
        node.vms["vm-" + "a" * 16] |= {"phase": "booting", "reason": reason}
        vm = node.vms["vm-" + "a" * 16]
        assert [column.text(vm) for column in list_columns([vm], Printer()) if column.title == "PHASE"] == [state]
        # A piped table keeps the phases of 0.1.0 for scripts.
        assert rows(run("ps", "--columns", "name,phase").out)["shop-web"] == ["booting"]
        assert rows(run("app", "show").out)["web"][1:3] == [state, state]


def test_an_interrupted_rollback_shows_what_is_left_and_how_to_resume(run: Run, node: FakeNode) -> None:
    node.answers["apps/shop"]["releases"][-1].update(outcome="applying", reason="", rollback_of=1)
    node.vms["vm-" + "b" * 16]["spec"]["desired"] = "stopped"
    for verb in ("list", "show", "history"):
        result = run("app", verb)
        assert "interrupted" in result.out
        assert "formation app rollback shop --to 1" in result.out + result.err
        assert verb == "history" or "shop-db is stopped" in result.out + result.err


@pytest.fixture
def grouped(node: FakeNode) -> None:
    """`db` is a container."""
    database = node.vms["vm-" + "b" * 16]
    app_vm = node.add_vm("shop--vm", letter="f", owner=database["owner"])
    app_vm["spec"] |= {"app": {"app": "shop", "service": "app-vm"}, "is_app_vm": True, "publish": []}
    app_vm["status"]["ports"] = []
    database["spec"] |= {"runs_in": "shop--vm", "runs_in_id": app_vm["vm_id"]}
    inherited = {"volumes": [{"name": "shop-data", "size_gib": 4, "path": "/data"}]}
    database["app_vm"] = {"vm_id": app_vm["vm_id"], "name": "shop--vm", "spec": inherited, "status": {}}


@pytest.mark.usefixtures("grouped")
def test_an_app_vm_is_the_frame_of_its_services_and_not_one_of_them(run: Run, node: FakeNode) -> None:
    assert rows(run("app", "list").out)["shop"][1] == "2/4"
    shown = run("app", "show").out
    assert "shop--vm, running on n2, with db" in shown
    node.log = b"2026-01-31T12:00:00.000Z hi\n"
    assert "app-vm" not in shown + run("compose", "ps").out
    assert "-vm" not in run("app", "logs").out
    specs = {vm["spec"]["name"]: vm["spec"] for vm in json.loads(run("ps", "-o", "json").out)}
    assert specs["shop-db"]["volumes"][0]["path"] == "/data"


@pytest.mark.usefixtures("grouped")
def test_an_app_vm_is_not_deleted_from_under_its_containers(run: Run) -> None:
    result = run("vm", "delete", "shop--vm", "--yes")
    assert result.status == 6
    assert "formation down -p shop" in result.err


@pytest.mark.parametrize(("image", "state"), [("d", "running"), ("older", "degraded")])
def test_an_app_is_never_running_beside_a_failed_release(run: Run, node: FakeNode, image: str, state: str) -> None:
    node.answers["apps/shop"]["releases"] = [msgspec.to_builtins(release(1, Outcome.FAILED, "db was late", db="d"))]
    for letter in "ac":
        del node.vms["vm-" + letter * 16]
    node.vms["vm-" + "b" * 16]["spec"]["image"] = image
    shown = run("app", "show").out
    assert rows(run("app", "list").out)["shop"][0] == state
    assert ("failed" in shown) == (state == "degraded")


def test_the_internal_path_of_a_volume_is_not_shown(run: Run, node: FakeNode) -> None:
    node.answers["volumes"][0] |= {"vm": "shop--vm", "path": "/.formation-exports/shop-data", "services": []}
    assert rows(run("app", "show").out)["shop-data"][2] == "shop--vm"
