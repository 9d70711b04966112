"""An update makes the service that `up` would make of the same image, or leaves it to the owner."""

import pytest

from formation.apps.planning.release import Resolved, release_service
from formation.apps.updates.new_image import with_image
from formation.compose.app import load_app
from formation.core.errors import ConflictError
from formation.core.ids import digest_of

OLD, NEW = digest_of(b"old"), digest_of(b"new")
CURL, WGET = {"health": {"command": ["curl"]}}, {"health": {"command": ["wget"], "interval_s": 7, "retries": 9}}


def updated_and_planned(tmp_path, keys, old, new):
    (tmp_path / "compose.yaml").write_text(f"services: {{web: {{image: web, {keys}}}}}\nvolumes: {{data: }}")
    (service,) = load_app((), directory=tmp_path, name="shop", environ={}).services
    before, after = (release_service(service, Resolved(image=each)) for each in (old | {"digest": OLD}, new | {"digest": NEW}))
    return with_image(before, {OLD: NEW}, old=old, new=new), after


@pytest.mark.parametrize(
    ("keys", "old", "new"),
    [
        ("", CURL, WGET),
        ("", {}, WGET),
        ("", CURL, {}),
        ("healthcheck: {disable: true}", CURL, WGET),
        ("healthcheck: {retries: 5}", CURL, WGET),
        ("healthcheck: {test: mine, retries: 5}", CURL, WGET),
        ("healthcheck: {test: mine}", CURL, {}),
        ("x-formation: {health: 'tcp:80'}", CURL, WGET),
        ("x-formation: {job: true}", {}, WGET | {"volumes": ["/data"]}),
        ("ports: ['8080:80']", {"expose": [[80, "tcp"]]}, {"expose": [[443, "tcp"], [80, "tcp"]]}),
        ("volumes: ['data:/data']", {"volumes": ["/data"]}, {"volumes": ["/data/cache", "/run"]}),
        ("", {"volumes": ["/data"]}, {"volumes": ["/data/"]}),
    ],
)
def test_the_next_up_has_nothing_to_change(tmp_path, keys, old, new):
    updated, planned = updated_and_planned(tmp_path, keys, old, new)
    assert updated == planned


@pytest.mark.parametrize(
    ("keys", "new", "message"),
    [("volumes: ['data:/db/data']", ["/db"], "keeps data in /db, where"), ("", [], "no longer keeps its data in /db/data")],
)
def test_an_image_that_moves_its_data_needs_the_owner(tmp_path, keys, new, message):
    with pytest.raises(ConflictError, match=message):
        updated_and_planned(tmp_path, keys, {"volumes": ["/db/data"]}, {"volumes": new})
