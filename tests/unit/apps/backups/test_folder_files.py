"""Which parts of a library's copy come from the mirror."""

from pathlib import PurePosixPath
from types import SimpleNamespace

import pytest

from formation.apps.backups.folder_files import databases_in
from formation.backup.target.record import SavedFolder

LIBRARY = SavedFolder(path="/srv", share="outer", node_id="attic", mirrored=("books/db", "../outside"))
STATE = SavedFolder(path="/srv/notes", share="inner", node_id="attic", mirrored=("",))
BACKUP = SimpleNamespace(folders=(LIBRARY, STATE))


def test_only_the_databases_below_the_copied_path_count():
    assert databases_in(BACKUP, LIBRARY, "books") == (PurePosixPath("/srv/books/db"),)
    assert databases_in(BACKUP, LIBRARY, "films") == ()
    assert not any(".." in path.parts for path in databases_in(BACKUP, LIBRARY, ""))


@pytest.mark.xfail(strict=True, reason="the record does not say which directories the mirror has left out of a state folder")
def test_a_state_folder_inside_the_library_counts():
    assert PurePosixPath(STATE.path) in databases_in(BACKUP, LIBRARY, "")
