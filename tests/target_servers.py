"""Real servers for backup targets, on loopback: MinIO, OpenSSH, and a relay in front of either."""

import os
import select
import shutil
import socket
import socketserver
import subprocess
import threading
from contextlib import contextmanager, suppress

import pytest

from tests.e2e.conftest import wait_for
from tests.ssh_server import sshd_command, sshd_prefix
from tests.unit.net.ingress.world import free_port

KEY_ID, SECRET = "owner", "only-for-this-test"


@contextmanager
def serving(server):
    with server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


@contextmanager
def minio_server(folder):
    """Yield the server's port, and a function that runs its client and returns the output, or None if it fails."""
    if not (shutil.which("minio") and shutil.which("mc")):
        pytest.skip("needs MinIO and its client")
    port = free_port()
    env = os.environ | {"MINIO_ROOT_USER": KEY_ID, "MINIO_ROOT_PASSWORD": SECRET, "MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
    env |= {"MC_CONFIG_DIR": str(folder / "mc"), "MC_HOST_s3": f"http://{KEY_ID}:{SECRET}@127.0.0.1:{port}"}

    def mc(command, check=True):
        done = subprocess.run(["mc", *command.split()], env=env, check=check, stdout=subprocess.PIPE, text=True)
        return None if done.returncode else done.stdout

    command = ["minio", "server", f"--address=127.0.0.1:{port}", "--certs-dir=certs", "objects"]
    with subprocess.Popen(command, env=env, cwd=folder) as server:
        try:
            wait_for(lambda: mc("ls s3", check=False) is not None, what="MinIO responds")
            yield port, mc
        finally:
            server.kill()


@contextmanager
def openssh_server(folder):
    """Yield the port, and a list that grows with each login. The host keys are `first` and `second`, and root's is `user`."""
    for name, kind in {"first": "ed25519", "second": "ecdsa", "user": "ed25519"}.items():
        subprocess.run(["ssh-keygen", "-q", "-t", kind, "-N", "", "-f", folder / name], check=True)
    (folder / "config").write_text(f"AuthorizedKeysFile {folder}/user.pub\nStrictModes no\nSubsystem sftp internal-sftp\n")
    sshd = sshd_command(sshd_prefix(), folder, "-i", "-f", "config", "-h", "first", "-h", "second")
    logins = []

    def log_in(client, *_):
        """Each login has its own, small /run."""
        logins.append(client)
        subprocess.run(sshd, stdin=client, stdout=client, cwd=folder, check=False)

    server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), log_in)
    with serving(server) as port:
        yield port, logins


class Relay(socketserver.ThreadingTCPServer):
    """Passes connections on to a server. `watch` sees what was sent there, and `hold` what is about to come back.

    Either may wait, or raise `OSError` to break the connection.
    """

    daemon_threads = True

    def __init__(self, port):
        super().__init__(("127.0.0.1", 0), None)
        self.port, self.watch, self.hold = port, lambda _: None, lambda _: None
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, client, _):
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.port)) as server:
            while data := (source := select.select([client, server], [], [])[0][0]).recv(65_536):
                if source is client:
                    server.sendall(data)
                    self.watch(data)
                else:
                    self.hold(data)
                    client.sendall(data)

    def close(self):
        self.shutdown()
        self.server_close()
