"""Reaches S3 and SFTP through rclone.

One `rclone serve restic` process lasts for a whole backup, so that connections are reused. Despite its name, it serves any
files: on loopback, with a random password. Credentials reach it in its environment and in memory files. It reports most errors
only in its log. Source: restic, "REST Backend".
"""

from __future__ import annotations

import os
import re
import subprocess
import threading
from base64 import b64encode
from collections import deque
from collections.abc import Mapping, MutableSequence, Sequence
from contextlib import closing
from functools import lru_cache
from http.client import HTTPConnection, HTTPException

import msgspec

from formation.backup.target.bucket import Bucket
from formation.backup.target.directory_process import DirectoryProcess
from formation.backup.target.location import LOCK_PERMISSIONS, Access, Location, parse_location
from formation.backup.target.pack import PACK_SIZE_BYTES
from formation.backup.target.storage import MARKER_FOLDER, DeletionDeniedError, Disk, Storage, TargetFullError
from formation.backup.target.watch import Watched
from formation.core.errors import FormationError, HostError, NotFoundError, UnavailableError
from formation.core.linux.packages import find_program, install_hint
from formation.core.linux.syscalls import memfd_create
from formation.core.units import KIB, MIB, format_count

START_TIMEOUT_S = 90.0
# rclone gives up a silent connection well before this.
SILENCE_S_MAX = 600.0
ATTEMPT_COUNT = 3
RETRY_PAUSE_S = 0.5
# The names of the packs of 10 TiB.
LISTING_SIZE_MAX_BYTES = 64 * MIB
# Each concurrent request to an SFTP server is a login. `ufw limit` allows five in 30 s, and a Hetzner Storage Box ten at once.
SFTP_REQUEST_COUNT_MAX = 2
S3_REQUEST_COUNT_MAX = 8
# rclone keeps this many packets of 32 KiB in flight, and so reads that far beyond the end of each range. Its default of 64
# would fetch 2 MiB for the head of each pack. This still gives each login 17 MB/s at a round trip of 30 ms.
SFTP_PACKET_COUNT = 16
# The blocks of an almost empty disk take a few bytes each, and lie side by side. A window serves hundreds of them.
WINDOW_SIZE_BYTES, WINDOW_COUNT_MAX, SMALL_READ_MAX_BYTES = 256 * KIB, 16, 32 * KIB
# rclone holds a file of this size in memory: a pack, which restic may end with a chunk of 8 MiB.
BUFFERED_SIZE_MAX_BYTES = PACK_SIZE_BYTES + 9 * MIB
_EXIT_NO_DIRECTORY = 3
_LOG_LINE_COUNT_MAX = 64
_LOG_LINE_SIZE_MAX_BYTES = 4096
_CAUSE_LENGTH_MAX = 300
_INHERITED = ("PATH", "HOME", "SSL_CERT_FILE", "SSL_CERT_DIR", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY")
_OPTIONS = (
    "--config=",
    "--use-json-log",
    "--contimeout=15s",
    "--timeout=2m",
    "--low-level-retries=2",
    "--buffer-size=0",
    "--use-server-modtime",
    f"--checkers={SFTP_REQUEST_COUNT_MAX}",
    f"--streaming-upload-cutoff={BUFFERED_SIZE_MAX_BYTES + 1}B",
    # The server verifies Content-MD5. rclone would compare its times with ours, or an ETag that encryption makes no checksum.
    "--size-only",
)
# Earlier versions compare the ETag unless they get `--ignore-checksum`. With that option, later ones send no Content-MD5.
_SIZE_ONLY_SINCE = (1, 67)
_VERSION = re.compile(rb"rclone v([0-9]{1,4})\.([0-9]{1,4})")
# SFTP version 3, which OpenSSH speaks, has only its general failure for a full disk or quota.
_FULL = re.compile(
    r"quota ?exceeded|StorageFull|storage cap exceeded|insufficient ?storage|status ?code: 507|no space left|SSH_FX_FAILURE",
    re.IGNORECASE,
)
_DENIED = re.compile(r"AccessDenied|ObjectLocked|WORM|status ?code: 40[135]|permission denied|not permitted", re.IGNORECASE)
_PREAMBLE = re.compile(r"^[0-9/]+ [0-9:]+ (Failed to .*?: )?(last error was: )?(error in ListJSON: )?")
_SERVING = re.compile(r"Serving restic REST API on \W?http://127\.0\.0\.1:([0-9]+)")


class _File(msgspec.Struct):
    name: str
    size: int


class _LogLine(msgspec.Struct):
    msg: str
    object: str = ""


def open_storage(access: Access) -> Storage:
    """Return the storage at a location, which the caller must close. Nothing is contacted yet."""
    location = parse_location(access.location)
    return Watched(DirectoryProcess(location.path) if location.kind == "directory" else Rclone(access, location))


class Rclone:
    """Implements `Storage`."""

    def __init__(self, access: Access, location: Location) -> None:
        if (program := find_program("rclone")) is None:
            raise HostError(f"{access.location} needs rclone on the node", hint=install_hint("rclone"))
        self.location, self._access, self._program = access.location, access, program
        self._location = location
        self._password, self._port, self._cause = os.urandom(16).hex(), 0, ""
        self._log: deque[_LogLine] = deque(maxlen=_LOG_LINE_COUNT_MAX)
        self._turns = threading.Semaphore(SFTP_REQUEST_COUNT_MAX if location.kind == "sftp" else S3_REQUEST_COUNT_MAX)
        self._window = lru_cache(WINDOW_COUNT_MAX)(lambda path, at: self._read(path, at, WINDOW_SIZE_BYTES))
        self._processes: list[subprocess.Popen[bytes]] = []
        self._started, self._closed = threading.Event(), threading.Event()
        threading.Thread(target=self._serve, name="rclone", daemon=True).start()

    def list(self, folder: str) -> dict[str, int]:
        """See `Storage`."""
        with self._turns:
            return self._list(folder)

    def _list(self, folder: str) -> dict[str, int]:
        data = self._request("GET", f"{folder}/", {"Accept": "application/vnd.x.restic.rest.v2"}, LISTING_SIZE_MAX_BYTES)
        try:
            return {file.name: file.size for file in msgspec.json.decode(data, type=tuple[_File, ...])}
        except msgspec.DecodeError as exc:
            raise self._failure(f"the listing is invalid or too long: {exc}") from exc

    def read(self, path: str, offset: int, size_bytes: int) -> bytes:
        """See `Storage`. A read from a file's start, as for a verification, always reaches the server."""
        inner = offset % WINDOW_SIZE_BYTES
        if self._location.kind == "sftp" and offset and size_bytes <= min(SMALL_READ_MAX_BYTES, WINDOW_SIZE_BYTES - inner):
            return self._window(path, offset - inner)[inner : inner + size_bytes]
        return self._read(path, offset, size_bytes)

    def _read(self, path: str, offset: int, size_bytes: int) -> bytes:
        with self._turns:
            return self._request("GET", path, {"Range": f"bytes={offset}-{offset + size_bytes - 1}"}, size_bytes)

    def read_starts(self, files: Mapping[str, int]) -> Sequence[bytes]:
        """See `Storage`."""
        return [self.read(path, 0, size_bytes) for path, size_bytes in files.items()]

    def write(self, path: str, pieces: Sequence[bytes]) -> None:
        """See `Storage`."""
        # A bucket with object lock demands Content-MD5. rclone sends it for a file of unknown length, which it buffers, and
        # for the parts of a larger file.
        size_bytes = sum(map(len, pieces))
        is_buffered = self._location.kind == "s3" and size_bytes <= BUFFERED_SIZE_MAX_BYTES
        headers = {} if is_buffered else {"Content-Length": str(size_bytes)}
        with self._turns:
            self._request("POST", path, headers, 0, pieces)
        self._window.cache_clear()

    def copy(self, source: str, destination: str, paths: Sequence[str]) -> bool:
        """See `Storage`. Over SFTP, rclone would download each file and upload it again."""
        if self._location.kind != "s3" or not paths:
            return self._location.kind == "s3"
        folders = (f"target:{self._location.path}/{folder}" for folder in (source, destination))
        with open(memfd_create("paths"), "rb") as listed:
            os.pwrite(listed.fileno(), "\n".join(paths).encode(), 0)
            options = ("--files-from-raw=-", "--no-traverse", "--ignore-checksum", "--retries=1")
            return self._run("copy", *options, *folders, stdin=listed.fileno()) == 0

    def delete(self, path: str) -> None:
        """See `Storage`."""
        with self._turns:
            self._request("DELETE", path, {}, 0)
        self._window.cache_clear()

    def probe(self) -> Disk | None:
        """See `Storage`."""
        self._list(MARKER_FOLDER)
        return None

    def prepare(self, *, may_create: bool) -> tuple[str, ...]:
        """See `Storage`."""
        if self._location.kind != "s3":
            return ()
        bucket, notes = self._location.path.partition("/")[0], []
        # Some servers create a bucket with its first file, so a write would not reveal a mistyped name.
        if self._run("lsf", f"target:{self._location.path}/{MARKER_FOLDER}/") == _EXIT_NO_DIRECTORY:
            if not may_create:
                raise NotFoundError(f"there is no bucket {bucket!r}", hint="check its name; to create it, add --create")
            if self._run("mkdir", f"target,no_check_bucket=false:{bucket}"):
                raise self._failure(self._cause)
            notes.append(f"the bucket {bucket!r} did not exist, and was created")
        is_versioned = b"Enabled" in self._output("backend", "versioning", f"target:{bucket}")
        if is_versioned or self._location.host.endswith(".backblazeb2.com"):
            notes.append(
                "the bucket keeps deleted files, so pruning frees nothing unless a lifecycle rule expires old versions"
            )
            notes += self._lock_notes()
        if self._location.host.endswith(".wasabisys.com"):
            notes.append("Wasabi bills each file for at least 90 days, even if it is pruned; --every 1d stores fewer changes")
        return tuple(notes)

    def _lock_notes(self) -> Sequence[str]:
        try:
            lock = Bucket(self._access).lock()
        except FormationError:
            return [f"if the bucket has object lock, the node can extend the locks only with {LOCK_PERMISSIONS}"]
        if lock is None:
            return []
        return [f"the bucket locks files for {format_count(lock.days, 'day')}, which the node renews for those that it keeps"]

    def close(self) -> None:
        """See `Storage`."""
        self._closed.set()
        for process in self._processes:
            process.kill()

    def _request(
        self, method: str, path: str, headers: Mapping[str, str], size_max_bytes: int, body: Sequence[bytes] | None = None
    ) -> bytes:
        if not self._started.wait(START_TIMEOUT_S) or not self._port:
            raise self._failure(self._cause or "it does not respond")
        headers = {**headers, "Authorization": "Basic " + b64encode(f"formation:{self._password}".encode()).decode()}
        self._cause = ""
        for _ in range(ATTEMPT_COUNT):
            try:
                with closing(HTTPConnection("127.0.0.1", self._port, timeout=SILENCE_S_MAX)) as connection:
                    connection.request(method, f"/{path}", body, headers)
                    with connection.getresponse() as response:
                        data = response.read(size_max_bytes)
                        if response.status in (200, 206) and not response.length:
                            return data
                        cause = f"{path}: {response.reason if response.status >= 300 else 'the transfer was cut short'}"
            except (OSError, HTTPException) as exc:
                cause = str(exc)
            if self._closed.wait(RETRY_PAUSE_S):
                break
            cause = next((line.msg for line in reversed(self._log.copy()) if line.object == path), cause)
            if method == "DELETE" and _DENIED.search(cause):
                hint = "add the target again with credentials that may delete, or wait until the file's lock expires"
                raise DeletionDeniedError(self._failure(cause).message, hint=hint)
        if body is not None and _FULL.search(cause):
            raise TargetFullError(f"{self._failure(cause).message}; it seems to have no space left", sum(map(len, body)))
        if path.endswith("/") and not self._closed.is_set():
            # For a listing, the server logs only the error's type.
            self._run("lsf", f"target:{self._location.path}/{path}")
        raise self._failure(self._cause or cause)

    def _failure(self, cause: str) -> UnavailableError:
        for secret in filter(None, (self._access.secret, self._access.key_id)):
            cause = cause.replace(secret, "…")
        hint = "check the network, the location and the credentials"
        if "knownhosts" in cause:
            hint = "if you trust the server, put all keys from ssh-keyscan into ~/.ssh/known_hosts, and add the target again"
        elif "NoSuchBucket" in cause:
            hint = "check the name of the bucket"
        elif self._location.path.startswith("/") and re.search("mkdir|permission denied", cause, re.IGNORECASE):
            hint = "check the path; within the home directory, as on a rented storage box, it is sftp://USER@HOST/~/PATH"
        return UnavailableError(f"cannot use {self.location}: {' '.join(cause.split())[-_CAUSE_LENGTH_MAX:]}", hint=hint)

    def _serve(self) -> None:
        try:
            # rclone 1.60 names the version of a cached upload in later requests. R2 rejects that, and so does object lock.
            is_s3 = self._location.kind == "s3"
            options = (f"--cache-objects={not is_s3}", f"--ignore-checksum={not is_s3 or self._compares_etags()}")
            self._run("serve", "restic", *options, "--addr=127.0.0.1:0", f"target:{self._location.path}")
        finally:
            self._closed.set()
            self._started.set()

    def _compares_etags(self) -> bool:
        version = _VERSION.match(self._output("version"))
        return version is not None and (int(version[1]), int(version[2])) < _SIZE_ONLY_SINCE

    def _output(self, *arguments: str) -> bytes:
        """Run rclone and return the start of its output."""
        with open(memfd_create("output"), "rb") as output:
            self._run(*arguments, stdout=output.fileno())
            return os.pread(output.fileno(), _LOG_LINE_SIZE_MAX_BYTES, 0)

    def _run(self, *arguments: str, stdin: int = subprocess.DEVNULL, stdout: int = subprocess.DEVNULL) -> int:
        """Run rclone and return its status. The kernel kills it if this thread ends, and so also with the node."""
        files: list[int] = []
        try:
            settings = {f"RCLONE_CONFIG_TARGET_{key}": value for key, value in self._settings(files).items() if value}
            env = {name: value for name, value in os.environ.items() if name.upper() in _INHERITED}
            with subprocess.Popen(
                ("setpriv", "--pdeathsig=KILL", self._program, *_OPTIONS, *arguments),
                env={**env, **settings, "RCLONE_USER": "formation", "RCLONE_PASS": self._password},
                pass_fds=files,
                stdin=stdin,
                stdout=stdout,
                stderr=subprocess.PIPE,
            ) as process:
                self._processes.append(process)
                if self._closed.is_set():
                    process.kill()
                assert process.stderr is not None
                while line := process.stderr.readline(_LOG_LINE_SIZE_MAX_BYTES):
                    self._note(line.decode(errors="replace"))
            return process.returncode
        except (OSError, subprocess.SubprocessError) as exc:
            self._cause = f"cannot run rclone: {exc}"
            return 1
        finally:
            for fd in files:
                os.close(fd)

    def _note(self, line: str) -> None:
        if not self._port and (serving := _SERVING.search(line)):
            self._port, self._cause = int(serving[1]), ""
            self._started.set()
            return
        try:
            self._log.append(parsed := msgspec.json.decode(line, type=_LogLine))
            self._cause = parsed.msg
        except msgspec.DecodeError:
            self._cause = self._cause[-_CAUSE_LENGTH_MAX:] + line if line[0].isspace() else _PREAMBLE.sub("", line)

    def _settings(self, files: MutableSequence[int]) -> dict[str, str]:
        access, location = self._access, self._location
        if location.kind == "s3":
            return {
                "TYPE": "s3",
                "PROVIDER": "Other" if location.host else "AWS",
                "ENDPOINT": location.host,
                "REGION": location.region,
                "ACCESS_KEY_ID": access.key_id,
                "SECRET_ACCESS_KEY": access.secret,
                "NO_HEAD": "true",
                "NO_CHECK_BUCKET": "true",
                "UPLOAD_CUTOFF": f"{BUFFERED_SIZE_MAX_BYTES + 1}B",
                "USE_MULTIPART_ETAG": "false",
            }

        def memory_file(text: str) -> str:
            files.append(memfd_create("credential"))
            os.write(files[-1], text.encode())
            return f"/proc/self/fd/{files[-1]}"

        obscure = (self._program, "--config=", "obscure", "-")
        return {
            "TYPE": "sftp",
            "HOST": f"[{location.host}]" if ":" in location.host else location.host,
            "PORT": str(location.port),
            "USER": location.user,
            "PASS": access.secret
            and subprocess.check_output(obscure, input=access.secret, text=True, timeout=START_TIMEOUT_S).strip(),
            "KEY_FILE": access.ssh_key and memory_file(access.ssh_key),
            "KNOWN_HOSTS_FILE": memory_file(access.known_hosts),
            # Many servers allow no commands.
            "SHELL_TYPE": "none",
            "DISABLE_HASHCHECK": "true",
            "SET_MODTIME": "false",
            "CONCURRENCY": str(SFTP_PACKET_COUNT),
        }
