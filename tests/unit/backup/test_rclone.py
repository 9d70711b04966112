"""Targets through the real rclone, on a real SFTP server."""

import os
import shutil
import socket
import subprocess
from contextlib import closing

import pytest
from msgspec.structs import replace

from formation.backup.target.rclone import open_storage
from formation.backup.target.storage import read_marker
from formation.client.backups.credentials import find_access
from formation.core.errors import UnavailableError
from tests.e2e.conftest import wait_for
from tests.unit.backup.test_targets import Site
from tests.unit.net.ingress.world import free_port

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("rclone"), reason="needs rclone")]
PASSWORD = "a canary, with 'quotes'"


def is_listening(port):
    with socket.socket() as probe:
        return not probe.connect_ex(("127.0.0.1", port))


def test_sftp_works_only_with_the_right_credentials_and_host_key(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("host", "user"):
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / name], check=True)
    port, env, warnings = free_port(), os.environ | {"RCLONE_USER": "me", "RCLONE_PASS": PASSWORD}, []
    command = ["rclone", "serve", "sftp", f"--addr=127.0.0.1:{port}", "--key=host", "--authorized-keys=user.pub", "."]
    with subprocess.Popen(command, env=env, cwd=tmp_path, stderr=subprocess.DEVNULL) as server:
        try:
            wait_for(lambda: is_listening(port), what="the server listens")
            access = find_access(f"sftp://me@127.0.0.1:{port}/target", ask=lambda _: PASSWORD, warn=warnings.append)
            assert "SHA256:" in warnings[0]
            with closing(open_storage(access)) as storage:
                Site(tmp_path, storage).back_up(1)
                assert "canary" not in str(storage._inner._processes[0].args)
            with closing(open_storage(find_access(access.location, tmp_path / "user"))) as storage:
                assert Site(tmp_path, storage).restorable() == [1]
            impostor = f"[127.0.0.1]:{port} {(tmp_path / 'user.pub').read_text()}"
            for cause, change in {"authenticate": {"secret": "wrong"}, "key mismatch": {"known_hosts": impostor}}.items():
                with closing(open_storage(replace(access, **change))) as storage, pytest.raises(UnavailableError, match=cause):
                    read_marker(storage)
        finally:
            server.kill()
