"""Real nodes build a Debian image with nginx, and a VM serves a page from it."""

from __future__ import annotations

import shutil
import urllib.request
from pathlib import Path

import pytest

from tests.e2e.conftest import ROOT, Commands

pytestmark = [pytest.mark.deep("apps"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(1800)]

# The first build downloads Debian packages and creates the base image.
BUILD_TIMEOUT_S = 900


def test_debian_with_nginx_builds_reproducibly_and_serves(formation: Commands, tmp_path: Path) -> None:
    """Both nodes get the same digest. Changing a page rebuilds only the later steps and does not affect a running VM."""
    context = tmp_path / "web"
    shutil.copytree(ROOT / "examples" / "web", context)
    nodes = formation.network.nodes[:2]
    first = formation("image", "build", str(context), "-o", "name", node=nodes[0], timeout_s=BUILD_TIMEOUT_S)
    assert "INSTALL nginx-light" in first.stderr
    formation("vm", "create", "web", "shop")
    status = formation.json("vm", "show", "shop")["status"]
    url = f"http://{status['address']}:{status['ports'][0][2]}/"
    page = next((context / "site").glob("*.html"))
    with urllib.request.urlopen(url, timeout=60) as answer:
        assert answer.read() == page.read_bytes()

    second = formation("image", "build", str(context), "-o", "name", node=nodes[1], timeout_s=BUILD_TIMEOUT_S)
    assert second.stdout == first.stdout

    old = page.read_bytes()
    page.write_bytes(old.replace(b"<", b" <", 1))
    changed = formation("image", "build", str(context), "-o", "name", node=nodes[0])
    assert changed.stdout != first.stdout
    assert "INSTALL nginx-light (cached)" in changed.stderr
    assert "RUN nginx -t (cached)" not in changed.stderr
    with urllib.request.urlopen(url, timeout=60) as answer:
        assert answer.read() == old

    (context / "nginx.conf").write_text("nonsense\n")
    failed = formation("image", "build", str(context), node=nodes[0], status=1)
    assert "the command exited with status 1" in failed.stderr
    assert 'unexpected end of file, expecting ";"' in failed.stderr
