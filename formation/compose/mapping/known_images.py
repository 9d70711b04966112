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
_UPDATERS = frozenset(
    {
        "watchtower",
        "diun",
        "wud",
        "whats-up-docker",
        "ouroboros",
        "dockupdater",
        "dockcheck",
        "dockcheck-web",
        "cup",
        "tugtainer",
    }
)
# By a part of the whole reference: what a service cannot do with the read-only Docker API, and what replaces that.
_LOSSES = {
    r"portainer/|dockge|yacht|komodo|arcane|doco-cd|dockhand|coolify|cosmos-server": (
        "the Docker API is read-only, so it cannot create, change or stop anything",
        "use formation compose, or formation dashboard",
    ),
    r"autoheal|deunhealth": (
        "the Docker API is read-only, so it cannot restart anything",
        "remove it; Formation restarts unhealthy services by itself",
    ),
    r"runner|woodpecker-agent|jenkins|nextcloud(-releases)?/all-in-one|pterodactyl/wings": (
        "the Docker API is read-only, so it cannot build images or start containers",
        "keep it on a machine with Docker",
    ),
    r"ofelia|chadburn|deck-chores": (
        "the Docker API is read-only, so it cannot run commands in containers",
        "make each of them a service with x-formation.schedule",
    ),
    r"sablier|lazymc-docker|lazytainer": (
        "the Docker API is read-only, so it cannot start or stop anything",
        "use x-formation.sleep_after",
    ),
    r"docker-volume-backup|nautical-backup": (
        "the Docker API is read-only, so it cannot stop services for a backup",
        "use formation app backup",
    ),
    r"nginx-proxy(?!-manager)|docker-gen|acme-companion": (
        "the Docker API shows no variables, so it finds no VIRTUAL_HOST",
        "give the services an x-formation.hostname, or use a proxy that reads labels",
    ),
}
# These read the figures of the kernel on which they run.
_MONITOR = re.compile(r"beszel-agent|glances")
_MONITOR_LOSS = ("it sees the CPU and memory of your services, but measures its own VM in place of the host", "")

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


def needs_many_mappings(image_name: str) -> bool:
    """Whether the image has a search engine that refuses to start with the kernel's default `vm.max_map_count`."""
    return image_name in ("elasticsearch", "opensearch", "graylog-datanode", "sonarqube", "wazuh-indexer")


def is_updater(image_name: str) -> bool:
    """Whether the image's purpose is to find or apply updates of other containers."""
    return image_name in _UPDATERS


def is_label_proxy(image_name: str) -> bool:
    """Whether the image is a reverse proxy that takes its routes from the labels of other containers."""
    return image_name in ("traefik", "caddy-docker-proxy")


def loss_without_engine(reference: str, *, is_on_host: bool = False) -> tuple[str, str] | None:
    """Return a warning and its hint if an image needs more than the read-only Docker API."""
    if _MONITOR.search(reference) and not is_on_host:
        return _MONITOR_LOSS
    return next((loss for pattern, loss in _LOSSES.items() if re.search(pattern, reference)), None)


def feature_of_socket(image_name: str, socket_name: str) -> str:
    """Return the optional feature for which the image uses this socket of the host; empty: it may need the socket."""
    return _OPTIONAL_SOCKETS.get((image_name, socket_name), "")
