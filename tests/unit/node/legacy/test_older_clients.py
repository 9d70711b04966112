"""The client of version 0.2.0 gets specs that it can decode."""

import msgspec
import pytest

from formation.core.model.workload.sizing import Sizing
from formation.core.spec import VmSpec, definition_of
from formation.node.legacy.older_clients import for_client

PLAIN = VmSpec(name="web", image="", image_name="", vcpus=1, memory_mib=512, disk_gib=1, env={"sizing": "a", "memory_mib": "b"})


def row(spec):
    return [{"spec": msgspec.to_builtins(msgspec.structs.replace(spec, previous=definition_of(spec)))}]


@pytest.mark.parametrize(("version", "has_sizing"), [("", False), ("junk", False), ("0.3.0", True), ("1.0.0+local", True)])
def test_only_a_client_that_names_its_version_gets_the_sizing(version, has_sizing):
    sized = msgspec.structs.replace(PLAIN, sizing=Sizing(is_cpu_unlimited=True))
    assert msgspec.json.encode(for_client(row(sized), version)) == msgspec.json.encode(row(sized if has_sizing else PLAIN))


def test_an_older_client_cannot_roll_a_private_route_back_as_a_public_one() -> None:
    public = {"key": "shop.example.org", "has_proxy_protocol": False}
    routes = [public | {"is_private": False}, public | {"key": "vault.example.org", "is_private": True}]
    assert for_client({"routes": routes}, "0.3.0") == {"routes": [public]}
    assert for_client({"routes": routes}, "0.4.0") == {"routes": routes}
