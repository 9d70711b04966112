"""A real S3 server, SeaweedFS, on loopback."""

import json
import shutil
import socket
import subprocess
from contextlib import contextmanager

from tests.e2e.conftest import wait_for
from tests.unit.net.ingress.world import free_port

KEY_ID, SECRET = "owner", "canary-of-the-bucket"


@contextmanager
def s3_server(folder):
    """Yield its port. It checks signatures."""
    folder.mkdir()
    identity = {"name": "owner", "credentials": [{"accessKey": KEY_ID, "secretKey": SECRET}], "actions": ["Admin"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    ports = {f"{part}.port{kind}": free_port() for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")}
    command = [
        "weed",
        "server",
        "-dir=.",
        "-ip=127.0.0.1",
        "-ip.bind=127.0.0.1",
        "-s3",
        "-s3.config=s3.json",
        "-volume.max=100",
    ]
    command += ["-master.telemetry=false", "-s3.port.iceberg=0", *(f"-{name}={port}" for name, port in ports.items())]

    def is_listening():
        assert server.poll() is None, (folder / "log").read_text()
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", ports["s3.port"]))

    with (folder / "log").open("w") as log, subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as server:
        try:
            wait_for(is_listening, what="SeaweedFS listens", timeout_s=120)
            yield ports["s3.port"]
        finally:
            server.kill()
    shutil.rmtree(folder)
