"""The images of the reference home. Each has a third party's program from Debian or conda-forge."""

from __future__ import annotations

from dataclasses import dataclass

from tests.debian_packages import prefix_once, unpack
from tests.e2e.app_images import STAND_INS, stand_in_layers
from tests.e2e.homelab.images import PATH, TRAEFIK, Image

_START_FOSSIL = """#!/bin/sh -e
sqlite3 -bail /config/wiki.fossil </migration.sql
exec fossil server --https --port 8080 /config/wiki.fossil
"""


@dataclass(frozen=True, kw_only=True)
class StandIn(Image):
    """An image of `STAND_INS`, whose packages are installed, with their users."""

    name: str

    def layers(self) -> list[bytes]:
        return stand_in_layers(self.name)


def fossil(migration: str = "") -> Image:
    """Return a version of the wiki that runs these SQL statements at each start."""
    return Image(
        debian=("fossil", "sqlite3"),
        files={"/bin/start": _START_FOSSIL, "/migration.sql": migration},
        config={"Cmd": ["start"], "Env": [f"PATH={PATH}", "USER=ann"], **_exposing(8080)},
    )


def stand_in(name: str) -> Image:
    root, _, config = STAND_INS[name]
    return StandIn(name=name, config={"Env": list(root.env), **config})


def postgres() -> Image:
    return stand_in("postgres:15")


def images() -> dict[str, Image]:
    """Return the images by their names in the Compose files."""
    return {
        "traefik:3": TRAEFIK,
        "httpd:2.4": Image(
            debian=("apache2-bin", "libaprutil1-dbd-pgsql"),
            files={"/www/index.html": "It works!"},
            config={"Cmd": ["apache2", "-f", "/etc/httpd.conf", "-DFOREGROUND"], **_exposing(80)},
        ),
        "postgres:15": postgres(),
        "miniflux/miniflux:2": _miniflux(),
        "fossil:2": fossil(),
        "minidlna:1": Image(
            debian=("minidlna",),
            # It would not start after a power cut if its PID file were still there, as in Docker.
            config={"Cmd": ["minidlnad", "-S", "-f", "/config/minidlna.conf", "-P", "/dev/shm/pid"], **_exposing(8200)},
        ),
        "transmission:3": Image(
            debian=("transmission-daemon",),
            config={"Entrypoint": ["transmission-daemon", "-f", "-g", "/config"], "Cmd": [], **_exposing(9091)},
        ),
    }


def _miniflux() -> Image:
    # Debian 12 lacks it, and the program of Debian 13 runs there too.
    program = "usr/bin/miniflux"
    prefix = prefix_once("miniflux", program, lambda to: unpack("trixie", "miniflux", into=to, has_dependencies=False))
    return Image(
        files={f"/{program}": prefix / program},
        config={"Cmd": ["miniflux"], "Env": [f"PATH={PATH}", "LISTEN_ADDR=0.0.0.0:8080"], **_exposing(8080)},
    )


def _exposing(port: int) -> dict[str, object]:
    return {"ExposedPorts": {f"{port}/tcp": {}}}
