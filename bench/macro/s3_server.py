"""A real S3 server, SeaweedFS, on loopback."""

from __future__ import annotations

import json
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.macro.backup import wait_until
from bench.macro.state_network import free_ports
from bench.sheet import CannotMeasureError

KEY_ID, SECRET = "owner", "canary-of-the-bucket"
CREDENTIALS = {"AWS_ACCESS_KEY_ID": KEY_ID, "AWS_SECRET_ACCESS_KEY": SECRET}


@contextmanager
def s3_server(folder: Path) -> Iterator[int]:
    """Yield its port. It checks signatures."""
    folder.mkdir()
    identity = {"name": "owner", "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}], "actions": ["Admin"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    command = ["weed", "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-volume.max=100", "-master.telemetry=false"]
    command += ["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", *(f"-{name}={port}" for name, port in ports.items())]

    def is_listening() -> bool:
        if server.poll() is not None:
            raise CannotMeasureError(f"SeaweedFS has ended: {(folder / 'log').read_text()[-500:]}")
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", ports["s3.port"]))

    with (folder / "log").open("w") as log, subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as server:
        try:
            wait_until(is_listening, "SeaweedFS")
            yield ports["s3.port"]
        finally:
            server.kill()
    shutil.rmtree(folder)
