"""Whether a tag has moved, against a registry on loopback."""

import shutil
from pathlib import Path

import pytest

from formation.core.errors import NotFoundError, UnavailableError
from formation.core.ids import digest_of
from formation.core.linux.architecture import NATIVE
from formation.pack.oci.origins import ImageOrigins
from formation.pack.reference import parse_base
from tests.unit.pack.container_images import MEDIA_INDEX, make_tar, member
from tests.unit.pack.oci.test_mirrors import Serve, pull, serve  # noqa: F401 - a fixture


@pytest.mark.slow
async def test_a_tag_is_compared_without_a_get_also_after_the_cache_is_gone(tmp_path: Path, serve: Serve) -> None:  # noqa: F811
    server, image = serve(), digest_of(b"image")
    layout, reference = server.layout, parse_base(f"oci:{server.host}/team/app:1")
    entry = layout.entries[0] | {"platform": {"os": "linux", "architecture": NATIVE.name}}
    layout.add_document({"schemaVersion": 2, "mediaType": MEDIA_INDEX, "manifests": [entry]}, tag="1")
    layout.entries.reverse()
    origins = ImageOrigins(tmp_path / "origins", cache_dir=tmp_path / "cache", mirrors=())
    await pull(tmp_path, server.host)
    with pytest.raises(NotFoundError, match="no record"):
        await origins.has_moved(reference, image)
    await origins.remember(reference, image)
    shutil.rmtree(tmp_path / "cache")
    server.manifest_gets.clear()
    assert not await origins.has_moved(reference, image)
    layout.add_image(make_tar(member("b", "b")))
    layout.entries.reverse()
    assert await origins.has_moved(reference, image)
    for fault, error in (("limit", UnavailableError), ("login", NotFoundError), ("html", NotFoundError)):
        server.fault = fault
        with pytest.raises(error):
            await origins.has_moved(reference, image)
    assert server.manifest_gets == []


@pytest.mark.slow
async def test_another_platforms_update_is_no_move_and_costs_one_get(tmp_path: Path, serve: Serve) -> None:  # noqa: F811
    server, image = serve(), digest_of(b"image")
    layout, reference = server.layout, parse_base(f"oci:{server.host}/team/app:1")
    origins = ImageOrigins(tmp_path / "origins", cache_dir=tmp_path / "cache", mirrors=())
    await pull(tmp_path, server.host)
    await origins.remember(reference, image)
    entry = layout.entries[0] | {"platform": {"os": "linux", "architecture": NATIVE.name}}
    index = layout.add_document({"schemaVersion": 2, "mediaType": MEDIA_INDEX, "manifests": [entry]}, tag="1")
    layout.entries.reverse()
    server.manifest_gets.clear()
    found = await origins.resolve(reference, image, NATIVE)
    assert (found.digest, found.manifest, found.has_moved) == (index, entry["digest"], False)
    assert (await origins.resolve(reference, digest_of(b"another node's"), NATIVE)).has_moved is None
    assert server.manifest_gets == [index]
