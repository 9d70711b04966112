"""Image commands in a cluster of real nodes."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from formation.core.crypto.keys import read_key_file
from formation.core.ids import account_id_of
from tests.e2e.conftest import ROOT, Commands, wait_for

pytestmark = [pytest.mark.deep("guests"), pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]


def test_an_image_is_tagged_pushed_exported_and_imported(formation: Commands, tmp_path: Path) -> None:
    """A tag stays with its build. A remote build needs an operator, but a push does not. An import keeps the digest."""
    second = formation.network.nodes[1]
    digest = formation("image", "show", "hello", "-o", "name").stdout.strip()
    formation("image", "tag", "hello", "hello:1.0")
    formation("image", "push", "hello:1.0", second.name)
    wait_for(lambda: second.name in formation.json("image", "show", digest)["nodes"], what="the other node reports the image")
    assert formation.json("image", "verify", "hello")["is_whole"]

    context = tmp_path / "hello"
    shutil.copytree(ROOT / "examples" / "hello", context)
    (context / "www" / "new.txt").write_text("new")
    refused = formation("image", "build", str(context), "--on", second.name, status=4)
    assert "is not an operator of node" in refused.stderr
    account = account_id_of(read_key_file(formation.network.folder / "account.key").public_key)
    formation.network.stop([second])
    config = second.folder / "config.toml"
    config.write_text(config.read_text() + f'operators = ["{account}"]\n')
    formation.network.start(second)
    formation.network.wait_until_meshed()
    built = formation.json("image", "build", str(context), "--on", second.name)
    assert (built["built_on"], built["nodes"]) == (second.name, [second.name])
    assert formation("image", "show", "hello:1.0", "-o", "name").stdout.strip() == digest

    file = tmp_path / "hello.tar"
    formation("image", "export", digest, str(file))
    formation("image", "rm", digest, "--force", "--on", second.name)
    formation("image", "rm", digest, "--force")
    wait_for(lambda: not formation.json("image", "show", digest)["nodes"], what="no node reports the image")
    assert formation("image", "import", str(file), "-o", "name").stdout.strip() == digest
