"""What the name of a directory suggests about its content. Pure."""

from __future__ import annotations

import re
from pathlib import PurePosixPath

_STATE_NAME = re.compile(r"\.?(configs?|conf|configuration|settings|db|databases?|state|appdata)|.*\.(db3?|sqlite3?|duckdb)")
_STATE_DIRECTORIES = ("/var/lib", "/etc", "/bitnami")
_LIBRARY_WORDS = frozenset(
    (
        *("media", "library", "libraries", "movie", "movies", "film", "films", "video", "videos", "recordings"),
        *("tv", "shows", "tvshows", "series", "anime"),
        *("music", "podcasts", "audiobooks", "books", "ebooks", "comics", "manga", "roms", "games"),
        *("photo", "photos", "pictures", "images", "originals", "documents", "docs"),
        *("upload", "uploads", "share", "shares", "shared"),
        *("download", "downloads", "torrents", "usenet", "incomplete", "complete"),
        *("consume", "drop", "inbox", "incoming", "watch", "import", "export", "exports", "ingest", "scans"),
        *("backup", "backups", "cache", "transcode", "transcodes", "tmp", "log", "logs"),
    )
)


def is_library_name(name: str) -> bool:
    """Whether a name or a path has a word such as `movies`."""
    return not _LIBRARY_WORDS.isdisjoint(re.findall("[a-z]+", name.lower()))


def has_state_name(target: str) -> bool:
    """Whether a path in a service ends in a name such as `config`."""
    return _STATE_NAME.fullmatch(PurePosixPath(target).name.lower()) is not None


def is_in_state_directory(target: str) -> bool:
    """Whether a path in a service is where programs usually keep their state."""
    return any(map(PurePosixPath(target).is_relative_to, _STATE_DIRECTORIES))
