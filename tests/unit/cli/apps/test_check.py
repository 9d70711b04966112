"""`formation plan --check` needs no node or key, and its exit status says whether the app can be deployed."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest
from ruamel.yaml import YAML

from formation.cli.main import run_command_line

WARNED = "name: shop\nservices:\n  web:\n    image: app\n    logging: {driver: local}\n    environment: [KEY=hunter2]\n"
REFUSED = WARNED + "    pid: host\n    prots: [80]\n"


@pytest.fixture(autouse=True)
def empty_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("FORMATION_HOST", str(tmp_path / "absent.sock"))


def check(text: str, *arguments: str) -> int:
    Path("compose.yaml").write_text(text)
    return run_command_line(["plan", "--check", *arguments])


def test_warning_fails_only_a_strict_check(capsys: pytest.CaptureFixture[str]) -> None:
    assert check(WARNED) == 0
    out, err = capsys.readouterr()
    assert out == "shop can be deployed: 1 service, 0 volumes, 1 warning\n"
    assert err == "Warning: compose.yaml:5: no effect in a VM: logging (line 5)\n"
    assert check(WARNED, "--strict") == check(WARNED, "--strict", "--json") == 2


def test_each_error_has_its_file_line_and_hint(capsys: pytest.CaptureFixture[str]) -> None:
    assert check(REFUSED, "--in-vm") == 2
    out, err = capsys.readouterr()
    assert (out, "hunter2" in err) == ("", False)
    assert "compose.yaml:7: service web: pid: host is not supported" in err
    assert "compose.yaml:8: unknown key 'prots' in services.web\n    did you mean ports?" in err


def test_json_lists_the_findings(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert check(REFUSED, "--in-vm", "-o", "json") == 2
    result = json.loads(capsys.readouterr().out)
    assert (result["ok"], len(result["warnings"])) == (False, 1)
    assert [(error["file"], error["line"]) for error in result["errors"]] == [
        (str(tmp_path / "compose.yaml"), n) for n in (7, 8)
    ]


@pytest.mark.parametrize("flags", [(), ("--on-host",)])
def test_error_that_the_host_cures_is_not_shown_beside_others(flags, capsys: pytest.CaptureFixture[str]) -> None:
    assert check(REFUSED, *flags) == 2
    err = capsys.readouterr().err
    assert ("unknown key 'prots'" in err, "pid" in err, "VM" in err) == (True, False, False)


def test_errors_of_a_check_for_the_host_do_not_mention_a_vm(capsys: pytest.CaptureFixture[str]) -> None:
    assert check(WARNED + "    prots: [80]\n", "--on-host") == 2
    assert "VM" not in capsys.readouterr().err


@pytest.mark.parametrize(
    ("key", "reason", "status_in_vm"),
    [("pid: host", "pid: host is not supported", 2), ("devices: [/dev/dri]", "a VM has no /dev/dri", 0)],
)
def test_check_says_why_it_chose_the_host(key: str, reason: str, status_in_vm: int, capsys: pytest.CaptureFixture[str]) -> None:
    text = f"{WARNED}    {key}\n"
    assert check(text) == 0
    out, err = capsys.readouterr()
    assert out == "shop can be deployed on the host: 1 service, 0 volumes, 1 warning\n"
    assert (f"compose.yaml:7: service web: {reason}" in err, "formation up --on-host" in err) == (True, True)

    assert check(text, "--json") == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["is_on_host"], [each["line"] for each in result["host_reasons"]]) == (True, [7])

    assert check(text, "--in-vm", "--json") == status_in_vm
    result = json.loads(capsys.readouterr().out)
    assert (result["is_on_host"], result["host_reasons"]) == (False, [])


def test_limitation_that_the_host_has_too_leaves_the_app_in_a_vm(capsys: pytest.CaptureFixture[str]) -> None:
    assert check("services:\n  web: {image: app, ports: ['67:67/udp']}\n", "--json") == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["is_on_host"], [each["is_limitation"] for each in result["warnings"]]) == (False, [True])


def test_what_up_could_not_copy_or_pull_is_an_error(capsys: pytest.CaptureFixture[str]) -> None:
    Path("conf").mkdir()
    os.mkfifo("conf/pipe")
    assert check("services:\n  a: {image: app, volumes: [./conf:/conf:ro]}\n  b: {image: app_-1}\n") == 2
    err = capsys.readouterr().err
    assert "compose.yaml:2: service a: cannot copy" in err
    assert "compose.yaml:3: service b: 'app_-1' is not a valid image reference" in err


def project(directory: str, keys: str = "", *, name: str = "compose.yaml") -> None:
    Path(directory).mkdir(parents=True, exist_ok=True)
    Path(directory, name).write_text(f"services:\n  web: {{image: app, {keys}}}\n")


def results(capsys: pytest.CaptureFixture[str], *arguments: str) -> dict[str, str]:
    status = run_command_line(["plan", "--check", "--json", *arguments])
    found = {row["directory"]: row["result"] for row in json.loads(capsys.readouterr().out)}
    assert status == (2 if "blocked" in found.values() else 0)
    return found


@pytest.mark.parametrize("arguments", [(), ("stacks",), ("./stacks/",), ("--project-directory", "stacks")])
def test_directory_of_projects_gets_a_line_for_each(arguments, capsys: pytest.CaptureFixture[str]) -> None:
    project("stacks/blog", name="docker-compose.yml")
    project("stacks/media/films", "devices: [/dev/dri]")
    project("stacks/monitor", "pid: host, volumes: [/proc:/host/proc, /sys:/host/sys]")
    project("stacks/typo", "ports: [")
    assert run_command_line(["plan", "--check", "--in-vm", *arguments]) == 2
    out, err = capsys.readouterr()
    blog, films, monitor, typo = (line.split(maxsplit=2) for line in out.splitlines()[1:])
    assert (blog, typo[:2]) == (["stacks/blog", "ready", "-"], ["stacks/typo", "blocked"])
    assert (films[1], "web: a VM has no /dev/dri" in films[2]) == ("limited", True)
    assert (monitor[1], "/proc cannot be mounted" in monitor[2], monitor[2].endswith("and 1 more")) == ("blocked", True, True)
    assert "2 of 4 projects can be deployed." in err

    run_command_line(["plan", "--check", *arguments])
    _, films, monitor, _ = (line.split(maxsplit=2)[1:] for line in capsys.readouterr().out.splitlines()[1:])
    assert films == ["ready", "asks for host-kernel, /dev/dri"]
    assert monitor == ["ready", "asks for host-kernel, read:/proc, read:/sys, host-pids"]


def test_included_files_mounted_data_and_loops_are_no_projects(capsys: pytest.CaptureFixture[str]) -> None:
    Path("compose.yaml").write_text("include: [part/compose.yaml]\n")
    for directory in ("part", "manager/data/stack", ".trash/old"):
        project(directory)
    project("manager", "volumes: [./data:/data]")
    Path("manager/loop").symlink_to("..")
    assert results(capsys, ".") == {".": "ready", "manager": "ready"}


def test_each_project_has_its_own_variables_and_files(capsys: pytest.CaptureFixture[str]) -> None:
    project("one", "user: '${OWNER:?}'")
    project("two", "user: '${OWNER:?}'")
    project("one", "devices: [/dev/dri]", name="more.yaml")
    Path("one/.env").write_text("OWNER=1000\nCOMPOSE_FILE=compose.yaml:more.yaml\n")
    assert results(capsys, "--in-vm") == {"one": "limited", "two": "blocked"}
    Path("common.env").write_text("OWNER=1000\n")
    assert results(capsys, "--env-file", "common.env") == {"one": "ready", "two": "ready"}


def test_service_with_the_name_of_a_directory_stays_a_service(capsys: pytest.CaptureFixture[str]) -> None:
    project("web", "pid: host")
    assert check(WARNED, "web") == 0
    assert capsys.readouterr().out.startswith("shop can be deployed")
    assert check(WARNED, "./absent") == 2
    assert "No such file" in capsys.readouterr().err


def test_override_leaves_out_only_what_cannot_work(capsys: pytest.CaptureFixture[str]) -> None:
    devices, mounts = "[/dev/dri, /dev/kmsg, '/dev/a$$b', /dev/net/tun]", "['/proc:/host/#x y', ./data:/data]"
    project(".", f"pid: host, gpus: all, devices: {devices}, volumes: {mounts}", name="docker-compose.yml")
    assert run_command_line(["plan", "--write-override"]) == 0
    out, err = capsys.readouterr()
    assert ("1 volume, 0 warnings" in out, "web runs without /dev/kmsg" in err) == (True, True)
    settings = {"mounts": {"/host/#x y": "skip"}, "gpus": "none", "without": ["/dev/kmsg", "/dev/a$$b", "pid", "/dev/dri"]}
    assert YAML(typ="safe").load(Path("docker-compose.override.yml")) == {"services": {"web": {"x-formation": settings}}}


@pytest.mark.parametrize(
    "earlier", ["", "# empty", "\ufeffservices:\r\n  web: {x-formation: {without: pid}}  # mine", "---\nx-a: 1\n...\n"]
)
def test_override_keeps_the_users_own_text(earlier: str) -> None:
    project(".", "pid: host, devices: [/dev/kmsg]")
    (path := Path("compose.override.yml")).write_bytes(earlier.encode())
    path.chmod(0o600)
    assert run_command_line(["plan", "--write-override"]) == 0
    written = path.read_bytes()
    assert (written.startswith(earlier.encode()), path.stat().st_mode & 0o777) == (True, 0o600)
    assert (run_command_line(["plan", "--write-override"]), path.read_bytes()) == (0, written)


def test_override_for_named_files_must_be_named_too(capsys: pytest.CaptureFixture[str]) -> None:
    project(".", "pid: host", name="prod.yaml")
    assert run_command_line(["plan", "-f", "prod.yaml", "--write-override"]) == 0
    assert "formation up -f prod.yaml -f formation.override.yaml" in capsys.readouterr().err


def test_override_never_takes_a_service_out_of_its_vpn() -> None:
    project(".", "network_mode: 'container:vpn', x-formation: {without: network_mode}")
    assert (run_command_line(["plan", "--write-override"]), Path("compose.override.yaml").exists()) == (2, False)


@pytest.mark.parametrize(
    ("keys", "result", "details"),
    [
        ("devices: ['${STICK}:/dev/zwave']", "blocked", "one of its devices has no path"),
        ("volumes: ['~/disk:/dev/sda1']", "blocked", "the host folder ~/disk: /dev/sda1 is reserved"),
        ("environment: [ROUTER=https://10.0.2.1]", "limited", "cannot reach 10.0.2.1"),
        ("volumes: ['~/disk:/TV Shows:ro', '~/disk:/data', '~/disk:/run/Séries']", "ready", ""),
        ("deploy: {mode: global}", "ready", ""),
    ],
)
def test_line_says_what_stands_in_the_way(keys: str, result: str, details: str, capsys: pytest.CaptureFixture[str]) -> None:
    Path("disk").mkdir()
    project("one", keys)
    run_command_line(["plan", "--check", "--json"])
    (row,) = json.loads(capsys.readouterr().out)
    assert (row["result"], details in row["details"], "folder-" in row["details"]) == (result, True, False)
