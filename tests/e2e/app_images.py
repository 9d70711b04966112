"""Container images that follow the official PostgreSQL, MariaDB, Redis and nginx images, and one with Flask, made from Debian.

Each has the official image's variables, data directory, command and stop signal. The entrypoints in `app_entrypoints` use the
constructs of the official ones. A root file system takes a minute or two to make, so it is kept in the user's cache.

    build_app(formation, "postgres")
    formation("vm", "create", "postgres", "db", *POSTGRES_FLAGS)
    assert sql(formation, "db", "SELECT 1") == "1"
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from formation.cli.demo.local_network import LocalNode
from formation.pack.base.apt import DebianSuite
from tests.cache import CACHE
from tests.e2e.conftest import Commands
from tests.unit.pack.container_images import Layout, LocalRegistry, make_tar, member, plain, running_registry

ENTRYPOINTS = Path(__file__).with_name("app_entrypoints")
BUILD_TIMEOUT_S = 900
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"

PASSWORD = "mysecretpassword"
POSTGRES_FLAGS = ("--env", f"POSTGRES_PASSWORD={PASSWORD}", "--volume", "data=1GiB:/var/lib/postgresql/data")
"""The settings of the official image's README, and a volume on the data directory."""

# Nothing here reads these, and every node that runs an image has to fetch it.
_UNUSED = "/usr/share/doc /usr/share/man /usr/share/info /usr/share/locale /usr/share/i18n /usr/share/perl /usr/lib/*/perl"


@dataclass(frozen=True, kw_only=True)
class Root:
    """A Debian root file system."""

    packages: tuple[str, ...]
    before: str
    """A shell script that runs on the host before the packages are installed; `$1` is the root."""
    after: str
    """A shell script that runs in the root afterwards."""
    env: tuple[str, ...] = ()


_POSTGRES = Root(
    packages=("postgresql-15", "gosu", "libnss-wrapper"),
    before="""
        mkdir -p "$1/etc/postgresql-common/createcluster.d"
        echo 'create_main_cluster = false' >"$1/etc/postgresql-common/createcluster.d/none.conf"
    """,
    after="""
        rm -rf /usr/lib/*/libLLVM* /usr/lib/*/libz3* /usr/lib/postgresql/15/lib/bitcode /usr/lib/postgresql/15/lib/llvmjit*
        echo "listen_addresses = '*'" >>/usr/share/postgresql/15/postgresql.conf.sample
        rm -rf /var/lib/postgresql/15
        install -d -o postgres -g postgres -m 3777 /var/run/postgresql
        install -d -o postgres -g postgres -m 1777 /var/lib/postgresql/data
        mkdir /docker-entrypoint-initdb.d
        ln -sf /usr/lib/postgresql/15/bin/psql /usr/bin/psql
    """,
    env=(f"PATH={PATH}:/usr/lib/postgresql/15/bin", "LANG=C.UTF-8", "PG_MAJOR=15", "PGDATA=/var/lib/postgresql/data"),
)
_MARIADB = Root(
    packages=("mariadb-server", "gosu", "tzdata"),
    before='mkdir -p "$1/var/lib/mysql/mysql" && touch "$1/var/lib/mysql/mysql/user.frm"',
    after="""
        rm -rf /var/lib/mysql /etc/mysql/mariadb.conf.d/50-mysqld_safe.cnf
        install -d -o mysql -g mysql /var/lib/mysql
        install -d -o mysql -g mysql -m 1777 /run/mysqld
        sed -Ei 's/^(bind-address|log|user\\s)/#&/' /etc/mysql/mariadb.conf.d/*.cnf
        printf '[mariadb]\\nskip-name-resolve\\n' >/etc/mysql/mariadb.conf.d/05-skipcache.cnf
        mkdir /docker-entrypoint-initdb.d
    """,
    env=(f"PATH={PATH}", "LANG=C.UTF-8"),
)
# The parts of a web stack share one root, so that it is made and converted once.
_WEB = Root(
    packages=("redis-server", "nginx-light", "python3-flask", "python3-redis", "python3-psycopg2", "gosu", "tini"),
    before="true",
    after="""
        rm /etc/nginx/sites-enabled/*
        install -d -o redis -g redis /data
        ln -sf /dev/stdout /var/log/nginx/access.log
        ln -sf /dev/stderr /var/log/nginx/error.log
        echo 'server { listen 80; root /usr/share/nginx/html; }' >/etc/nginx/conf.d/default.conf
        sed -e '/^user /d' -e 's,/run/nginx.pid,/tmp/nginx.pid,' /etc/nginx/nginx.conf >/etc/nginx/unprivileged.conf
        chown www-data /var/lib/nginx
        mkdir /docker-entrypoint.d
    """,
    env=(f"PATH={PATH}", "LANG=C.UTF-8"),
)

# Image name -> its root file system and the rest of its Formfile.
APPS = {
    "postgres": (_POSTGRES, ("MEMORY 384", "EXPOSE 5432", "STOPSIGNAL SIGINT", "CMD postgres")),
    "mariadb": (_MARIADB, ("MEMORY 512", "EXPOSE 3306", "CMD mariadbd")),
    "redis": (_WEB, ("MEMORY 256", "WORKDIR /data", "EXPOSE 6379", "CMD redis-server")),
    "nginx": (_WEB, ("MEMORY 256", "EXPOSE 80", "STOPSIGNAL SIGQUIT", "CMD nginx -g 'daemon off;'")),
    "flask": (_WEB, ("MEMORY 256", "WORKDIR /code", "EXPOSE 8000", "CMD python3 -m flask run --host 0.0.0.0 --port 8000")),
}

# Docker Hub's Redis is patched to accept clients without a password.
_REDIS_WRAPPER = member(
    "usr/local/bin/redis-server", '#!/bin/sh\nexec /usr/bin/redis-server "$@" --protected-mode no\n', mode=0o755
)
# Name on Docker Hub -> its root file system, further files and configuration.
STAND_INS = {
    "postgres:15": (
        _POSTGRES,
        (),
        {
            "Entrypoint": ["postgres.sh"],
            "Cmd": ["postgres"],
            "ExposedPorts": {"5432/tcp": {}},
            "Volumes": {"/var/lib/postgresql/data": {}},
            "StopSignal": "SIGINT",
        },
    ),
    "redis:7": (
        _WEB,
        (_REDIS_WRAPPER,),
        {
            "Entrypoint": ["redis.sh"],
            "Cmd": ["redis-server"],
            "ExposedPorts": {"6379/tcp": {}},
            "Volumes": {"/data": {}},
            "WorkingDir": "/data",
        },
    ),
    "python:3.11-slim": (_WEB, (), {"Cmd": ["python3"]}),
}


def prepare_stand_ins(*names: str) -> None:
    """Download what `hub_mirror` needs for these images, so that it works without a network."""
    for name in names:
        _layout(STAND_INS[name][0])


@contextmanager
def hub_mirror(folder: Path, *names: str) -> Iterator[LocalRegistry]:
    """Run a registry that has these images of `STAND_INS` under their names on Docker Hub."""
    with running_registry(folder) as registry:
        for name in names:
            root, files, config = STAND_INS[name]
            with tempfile.TemporaryDirectory(dir=folder) as work:
                layout = Layout(Path(work, "layout"))
                tars = (*stand_in_layers(name), *([make_tar(*files)] if files else []))
                # Builders reject a base whose history lacks an entry for a layer.
                history = [{"created": "2020-01-01T00:00:00Z"}] * len(tars)
                layout.add_image(*tars, run={"Env": list(root.env), **config}, compress=plain, history=history)
                registry.push(f"oci:{layout.root}:latest", f"library/{name}", "--preserve-digests")
        yield registry


def stand_in_layers(name: str) -> list[bytes]:
    """Return the root file system of an image of `STAND_INS`, as tar archives."""
    layout = _layout(STAND_INS[name][0])

    def read(descriptor: Mapping[str, str]) -> bytes:
        return (layout / "blobs" / descriptor["digest"].replace(":", "/")).read_bytes()

    (manifest,) = json.loads((layout / "index.json").read_text())["manifests"]
    return [read(layer) for layer in json.loads(read(manifest))["layers"]]


def build_app(
    formation: Commands,
    name: str,
    *,
    lines: Sequence[str] = (),
    files: Mapping[str, str] | None = None,
    node: LocalNode | None = None,
) -> None:
    """Build the image `name` of `APPS`.

    Args:
      lines: added to its Formfile; `ENV VERSION=2` gives another digest.
      files: texts to copy into the image, by absolute path.
    """
    root, own_lines = APPS[name]
    layout = _layout(root)
    with tempfile.TemporaryDirectory(dir=layout.parent, prefix="context-") as context:
        shutil.copytree(layout, Path(context, "base"), copy_function=os.link)
        entrypoint = [f"ENTRYPOINT {name}.sh"] if (ENTRYPOINTS / f"{name}.sh").exists() else []
        formfile = [f"NAME {name}", "FROM oci:./base", *entrypoint, *own_lines, *lines]
        for number, (path, text) in enumerate((files or {}).items()):
            Path(context, f"file{number}").write_text(text)
            formfile.append(f"COPY file{number} {path}")
        Path(context, "Formfile").write_text("\n".join(formfile) + "\n")
        formation("image", "build", context, node=node, timeout_s=BUILD_TIMEOUT_S)


def sql(formation: Commands, vm: str, statement: str, *, node: LocalNode | None = None) -> str:
    """Run a statement in a VM of the `postgres` image, and return its rows, one a line."""
    client = ("psql", "-U", "postgres", "-v", "ON_ERROR_STOP=1", "-qAtc", statement)
    return formation("vm", "exec", vm, "--", *client, node=node).stdout.strip()


def _layout(root: Root) -> Path:
    """An OCI layout of the root and the entrypoints, from the cache if it is there."""
    scripts = [member(f"usr/local/bin/{path.name}", path.read_bytes(), mode=0o755) for path in sorted(ENTRYPOINTS.iterdir())]
    top = make_tar(*scripts)
    layout = CACHE / "test-images" / hashlib.sha256(repr((root, _UNUSED)).encode() + top).hexdigest()[:16]
    layout.parent.mkdir(parents=True, exist_ok=True)
    with layout.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not layout.exists():
            with tempfile.TemporaryDirectory(dir=layout.parent, prefix="building-") as work:
                made = Layout(Path(work, "layout"))
                made.add_image(_debian_tar(root), top, run={"Env": list(root.env)}, compress=plain)
                made.root.rename(layout)
    return layout


def _debian_tar(root: Root) -> bytes:
    inside = shlex.quote(f"{root.after}\nrm -rf {_UNUSED}")
    command = [
        *("mmdebstrap", "--quiet", "--variant=essential", "--format=tar", f"--include={','.join(root.packages)}"),
        *("--dpkgopt=force-unsafe-io", "--skip=cleanup/run"),
        *(f"--setup-hook={root.before}", f'--customize-hook=chroot "$1" sh -ec {inside}'),
        *("bookworm", "-", *DebianSuite(CACHE, "bookworm").sources.splitlines()),
    ]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=BUILD_TIMEOUT_S, check=False)
    assert done.returncode == 0, done.stderr.decode(errors="replace")[-4000:]
    return done.stdout
