"""Names in the account are valid, distinct and the same in every release."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from formation.compose import names
from formation.core.errors import ConflictError
from formation.core.ids import check_label
from formation.core.model.vm_networks import check_network_name
from formation.core.spec import VolumeSpec, check_volumes

KEYS = st.text("aB1._-", min_size=1, max_size=70) | st.sampled_from(["default", "any", "root"])


def test_names_of_volumes_never_change() -> None:
    """A different result would give every deployed service an empty volume."""
    assert [
        names.volume_name("shop_data"),
        names.volume_name("shop_db_data"),
        names.path_volume_name("shop", "./data"),
        names.anonymous_volume_name("shop", "db", "/var/lib/mysql"),
    ] == ["shop-data", "shop-db-data-qmb6pp", "shop-data-m3llch", "shop-db-2qnjiy"]


def test_two_apps_never_get_the_same_volume_or_network() -> None:
    docker_names = ["a-b_c", "a_b-c", "a_b_c", "a_B-c", "a_b.c", "a-b_default", "a_b", "a_default", "a-b-c_default"]
    assert len({*map(names.volume_name, docker_names)}) == len({*map(names.network_name, docker_names)}) == len(docker_names)
    assert names.network_name("default_default") != "default"


@given(KEYS, KEYS)
def test_any_name_in_a_file_gives_valid_names(project: str, key: str) -> None:
    app = check_label(names.app_label(project), what="app")
    check_label(names.vm_name(app, key) + "-next", what="VM")
    for name in (key, f"{app}_{key}"):
        check_network_name(names.network_name(name), what="network")
    volumes = (names.volume_name(key), names.volume_name(f"{app}_{key}"), names.path_volume_name(app, key))
    for name in (*volumes, names.anonymous_volume_name(app, key, "/data")):
        check_volumes((VolumeSpec(name=name, size_gib=1, path="/data"),))


@pytest.mark.parametrize("project", ["shop", "my_shop", "my-shop", "a_b_c", "long_" * 12 + "name"])
def test_a_volume_is_found_by_its_name_in_docker(project: str) -> None:
    stored = names.volume_name(f"{names.app_label(project)}_db_data")
    assert names.find_volume_name(f"{project}_db_data", {stored, "other"}) == stored
    assert names.find_volume_name(f"{project}_db", {stored, "other"}) is None


def test_a_name_in_docker_that_fits_two_volumes_means_neither() -> None:
    with pytest.raises(ConflictError, match="several volumes"):
        names.find_volume_name("a_b_c", {names.volume_name("a_b_c"), names.volume_name("a-b_c")})
