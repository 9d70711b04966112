"""Which services are offline, and what older nodes and clients get."""

from pathlib import Path

import msgspec
import pytest

from formation.compose.history import History
from formation.core.model.workload.guest import GuestOptions
from formation.node.legacy.older_clients import for_client
from tests.unit.compose.mapping.apps import load, one, text_of

FILE = """
services:
  web: {image: x, networks: [front, back]}
  db: {image: x, networks: [back]}
  beside: {image: x, network_mode: "service:db"}
  alone: {image: x, network_mode: none}
networks: {front: {}, back: {internal: true}}
"""


def test_a_service_is_offline_unless_one_of_its_networks_leads_out(tmp_path: Path) -> None:
    app = load(tmp_path, FILE)
    assert {each.name for each in app.services if each.fields["guest"].is_offline} == {"db", "beside", "alone"}


@pytest.mark.parametrize(("fields", "expected"), [({}, None), ({"has_init": True}, GuestOptions(has_init=True))])
def test_an_older_client_sees_the_options_that_it_would_have_written(fields: dict, expected: GuestOptions | None) -> None:
    shown = for_client({"guest": msgspec.to_builtins(GuestOptions(is_offline=True, **fields))}, "0.3.0")
    assert msgspec.convert(shown["guest"], GuestOptions | None) == expected


def test_beside_an_older_node_the_app_is_deployed_with_a_warning(tmp_path: Path) -> None:
    app = load(tmp_path, one("network_mode: none")).with_history(History(nodes_without_app_vms=("old",)))
    assert not app.services[0].fields["guest"].is_offline
    assert "it can reach the Internet, because old" in text_of(app.warnings)
