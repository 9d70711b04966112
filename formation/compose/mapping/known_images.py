"""What is known about popular images, by the last part of their repository's name."""

from __future__ import annotations

import re

_DATABASE = re.compile(r"postgres|postgis|pgvect|timescale|mysql|mariadb|mongo$|mongodb|redis$|valkey|couchdb|search$|influxdb")
# These run without the host's socket that their files mount, and lose only this feature.
_OPTIONAL_SOCKETS = {
    **{(name, "docker.sock"): "the status of containers" for name in ("uptime-kuma", "homepage", "homarr", "flame", "glance")},
    ("jenkins", "docker.sock"): "builds in containers",
    ("home-assistant", "dbus"): "Bluetooth",
    ("homeassistant", "dbus"): "Bluetooth",
}

DATABASE_PORTS = {
    1433: "SQL Server",
    3306: "MySQL",
    5432: "PostgreSQL",
    5984: "CouchDB",
    6379: "Redis",
    9042: "Cassandra",
    9200: "Elasticsearch",
    11211: "Memcached",
    27017: "MongoDB",
}


def is_database(image_name: str) -> bool:
    """Whether the image is a database server."""
    return _DATABASE.search(image_name) is not None


def feature_of_socket(image_name: str, socket_name: str) -> str:
    """Return the optional feature for which the image uses this socket of the host; empty: it may need the socket."""
    return _OPTIONAL_SOCKETS.get((image_name, socket_name), "")
