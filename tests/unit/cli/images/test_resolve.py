from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.unit.cli.conftest import Run
from tests.unit.cli.fake_node import IMAGE_ARCHIVE, FakeNode, image_record

DIGEST = "sha256:" + "c" * 64


def imports(node: FakeNode) -> list[tuple[str, str]]:
    return [(query["reference"], query.get("name", "")) for path, query in node.posts if path == "images/import"]


@pytest.mark.parametrize(
    ("reference", "source", "name"),
    [
        ("redis:8", "oci:docker.io/library/redis:8", "redis-8"),
        ("registry.example/team/app:1.2", "oci:registry.example/team/app:1.2", "app-1-2"),
        ("localhost:5000/hello", "oci:localhost:5000/hello", "hello-latest"),
        (f"oci:registry.example/app@{DIGEST}", f"oci:registry.example/app@{DIGEST}", "app-cccccccccccc"),
        ("saved.tar", "oci:./saved.tar", ""),
        ("./saved.tar", "oci:./saved.tar", ""),
        ("oci:./saved.tar:v2", "oci:./saved.tar:v2", ""),
    ],
)
def test_create_imports_a_container_image(run: Run, node: FakeNode, home: Path, reference: str, source: str, name: str) -> None:
    """The name of an import from a registry includes its version, so it does not take over a name such as `hello`."""
    (home / "saved.tar").write_bytes(IMAGE_ARCHIVE)
    node.images.append(image_record("redis-7", DIGEST))
    result = run("create", reference, "web")
    assert (result.status, imports(node)) == (0, [(source, name)]), result.err
    assert len(node.vms) == 1


def test_create_builds_a_built_in_base(run: Run, node: FakeNode) -> None:
    """`debian:bookworm` means the same as after FROM."""
    assert run("create", "debian:bookworm", "web").status == 0
    assert node.builds[0][1] == {"Formfile": b"NAME debian-bookworm\nFROM debian:bookworm\n"}


@pytest.mark.parametrize("reference", ["busybox", "image:busybox"])
def test_an_image_of_the_cluster_wins(run: Run, node: FakeNode, reference: str) -> None:
    """Nothing is built or imported."""
    node.images.append(image_record("busybox", DIGEST))
    assert run("create", reference, "web").status == 0
    assert [vm["spec"]["image"] for vm in node.vms.values()] == [DIGEST]
    assert (node.builds, imports(node)) == ([], [])


@pytest.mark.parametrize(
    ("reference", "hint"),
    [
        ("helo", "did you mean hello?"),
        ("hlelo:1", "did you mean hello?"),
        ("hello:2", "did you mean hello?"),
        ("nginx", "write docker.io/library/nginx"),
        ("bitnami/redis:7", "write docker.io/bitnami/redis:7"),
        ("./missing.tar", "check the path"),
    ],
)
def test_a_possible_typing_error_imports_nothing(run: Run, node: FakeNode, reference: str, hint: str) -> None:
    """The hint suggests the image that was probably meant."""
    result = run("create", reference)
    assert (result.status, imports(node)) == (5, [])
    assert hint in result.err


def test_a_dry_run_imports_nothing(run: Run, node: FakeNode) -> None:
    """An import would change the cluster."""
    assert (run("create", "redis:8", "--dry-run").status, imports(node)) == (2, [])


@pytest.mark.parametrize("options", [(), ("--quiet",), ("--replicas", "1")])
def test_a_failed_create_prints_the_end_of_the_log(run: Run, node: FakeNode, options: tuple[str, ...]) -> None:
    """Only the last lines are shown, and the guest cannot send escape sequences to the terminal."""
    node.outcome = "failed"
    node.log = b"first\r\n" + b"more\r\n" * 30 + b"FATAL: \x1b[2Jno password\r\n"
    result = run("create", "hello", "web", *options)
    assert result.status == 1
    assert "no password\nHint:" in result.err
    assert "first" not in result.err
    assert "\x1b" not in result.err


def foreign(name: str) -> dict[str, object]:
    builders = [{"account": "did:key:z6MkMallory", "handle": "mallory"}]
    return image_record(name, DIGEST) | {"builders": builders, "is_own": False, "is_explicit": False}


def test_another_accounts_image_is_used_only_with_its_builder_shown(run: Run, node: FakeNode) -> None:
    """That holds with -q too, and the JSON has the builder."""
    node.images.append(foreign("shop"))
    assert f"built by mallory (did:key:z6MkMallory); its digest is {DIGEST}" in run("create", "shop", "a", "-q").err
    image = json.loads(run("create", "shop", "b", "-o", "json").out)["image"]
    assert (image["digest"], image["builders"][0]["handle"], image["is_own"]) == (DIGEST, "mallory", False)


@pytest.mark.parametrize("reference", ["shop", "image:shop"])
def test_update_does_not_switch_to_another_accounts_image(run: Run, node: FakeNode, reference: str) -> None:
    assert run("create", "hello", "web").status == 0
    node.images.append(foreign("shop"))
    result = run("vm", "update", "web", "--image", reference)
    assert (result.status, "--image mallory/shop" in result.err) == (6, True), result.err
    assert DIGEST not in [vm["spec"]["image"] for vm in node.vms.values()]


@pytest.mark.parametrize("reference", ["busybox", "saved.tar"])
def test_another_account_cannot_intercept_a_base_or_a_file(run: Run, node: FakeNode, home: Path, reference: str) -> None:
    (home / "saved.tar").write_bytes(IMAGE_ARCHIVE)
    node.images.append(foreign(reference))
    assert run("create", reference, "web").status == 0
    assert len(node.builds) + len(imports(node)) == 1
