"""Which host folders are taken for an app's state."""

from pathlib import Path

import pytest

from formation.apps.deploy.folders.kinds import Evidence, guess_kind
from formation.backup.folders.messages import FolderResult
from formation.core.spec.mirrors import GUESSED_STATE_SIZE_MAX_BYTES

LARGE = FolderResult(size_bytes=GUESSED_STATE_SIZE_MAX_BYTES + 1)


@pytest.mark.parametrize(
    ("mount", "facts", "why"),
    [
        ("/srv/appdata/sonarr:/config", {}, ""),
        ("/srv/appdata/media:/config", {}, ""),
        ("/home/me/vault/data:/data", {}, ""),
        ("/srv/pg:/var/lib/postgresql/data", {"readers": ["backup"]}, ""),
        ("/srv/redis:/data", {"is_database": True, "size": FolderResult(is_size_complete=False)}, ""),
        ("/mnt/tank/Movies:/data", {}, "of its name"),
        ("/srv/paper/in:/usr/src/paperless/consume", {}, "of its name"),
        ("/mnt/tank:/data", {"writers": ["sonarr"]}, "sonarr can write there too"),
        ("/mnt/tank:/data", {"readers": ["jellyfin"]}, "jellyfin can read it too"),
        ("/mnt/tank:/data", {"size": FolderResult(is_size_complete=False)}, "it has very many files"),
        ("/srv/traefik/acme.json:/acme.json", {"is_file": True, "readers": ["dumper"]}, ""),
        ("/srv/calibre/books.db:/books.db", {"is_file": True}, ""),
        ("/srv/traefik/access.log:/var/lib/out", {"is_file": True}, "it is a log"),
        ("/srv/plex:/config", {"size": LARGE}, "it has over 16"),
    ],
)
def test_a_guess_names_its_reason_for_a_library(mount, facts, why):
    path, target = mount.split(":")
    kind, reason = guess_kind(Evidence(path=Path(path), targets=[target], **facts))
    assert (kind.is_state, reason[: len(why) or None]) == (not why, why)
