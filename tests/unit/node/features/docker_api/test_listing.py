"""How records become Docker's containers, events and logs."""

import json
from ipaddress import IPv4Network
from urllib.parse import quote

import pytest
from msgspec.structs import replace

from formation.core.codec import decode
from formation.core.errors import UsageError
from formation.core.health import HealthCheck
from formation.core.model.secret import Secrets, private_secret
from formation.core.model.workload.container import ContainerOptions, docker_id
from formation.core.model.workload.docker_names import ProjectNames
from formation.core.model.workload.gate import Gate
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.host.relayed_ports import RelayedPorts
from formation.core.model.workload.member import AppMember
from formation.core.model.workload.private import PrivateConfig
from formation.core.spec import PortMap, VmPhase, VmStatus
from formation.net.dns.index import Presence
from formation.node.features.docker_api.documents import Host, inspection, summary
from formation.node.features.docker_api.events import events_between
from formation.node.features.docker_api.listing import Service, list_containers, with_gated
from formation.node.features.docker_api.log_frames import STDERR, STDOUT, LogFrames
from formation.node.features.docker_api.query import CONTAINER_FILTERS, Query
from formation.node.features.docker_api.visibility import Labels, are_complete, node_of
from formation.pack.oci.runtime_config import run_defaults
from formation.pack.oci.schema import RunConfig
from formation.pack.service_options import options_of, with_options
from tests.unit.vmm.fakes import MANIFEST, record

DOWN, STARTED, SERVING = Presence
LOG = b"1970-01-01T00:00:01.000Z stdout one\n1970-01-01T00:00:02.000Z stderr two\n1970-01-01T00:00:03.000Z stdout end"


def service(name="web", presence=SERVING, phase="running", reason="", **fields):
    vm = record(name, name=name, app=AppMember(app="shop", service=name.partition("-")[0]), **fields)
    return Service(
        record=replace(vm, status=VmStatus(phase=VmPhase(phase), reason=reason)),
        labels=Labels({"rule": name}, {"rule": "image", "vendor": "us"}, (), 0),
        presence=presence,
        project="shop",
        name=name,
        networks=("proxy",),
        address=f"at {name}",
    )


def shown(*services):
    return {each.name: (each.address, each.labels["rule"]) for each in list_containers(services).values()}


def actions(old, new):
    return [each.action for each in events_between(list_containers(old), list_containers(new), now_ns=0)]


def test_a_stand_in_takes_its_originals_place_only_while_that_does_not_serve():
    stand_in = service("web-next", stands_in_for="web")
    assert shown(service(), stand_in) == {"web": ("at web", "web")}
    assert shown(service(presence=DOWN), stand_in) == {"web": ("at web-next", "web-next")}
    assert actions([service(), stand_in], [service(presence=DOWN), stand_in]) == ["stop", "die", "start"]


def test_a_replica_loses_its_address_only_if_another_serves():
    assert shown(service("web-1", DOWN), service("web-2"))["web-1"][0] == ""
    assert shown(service("web-1", DOWN), service("web-2", None))["web-1"][0] == "at web-1"


def test_the_events_of_a_life_have_none_for_a_restart_of_the_node():
    before = []
    for state, expected in (
        ((DOWN, "fetching"), ["create"]),
        ((STARTED, "booting"), ["start"]),
        ((SERVING, "booting"), ["health_status: healthy"]),
        ((None, "running"), []),
        ((DOWN, "running"), []),
        ((STARTED, "booting", "the health check failed 3 times"), ["health_status: unhealthy"]),
        ((DOWN, "paused"), ["pause"]),
        ((DOWN, "stopped"), ["stop", "die"]),
    ):
        after = [service("web", *state, health=HealthCheck(command=("true",)))]
        assert actions(before, after) == expected, state
        before = after
    assert actions(before, []) == ["destroy"]


def test_a_service_in_anothers_network_names_that_container():
    inner = service(guest=GuestOptions(container=ContainerOptions(network_of="vpn")))
    found = list_containers([inner, service("vpn")])[docker_id("web")]
    assert (found.network_mode, found.networks) == (f"container:{docker_id('vpn')}", ())


def test_ports_with_an_address_and_ranges_are_listed():
    relayed = RelayedPorts(address="192.168.1.10", transport="udp", host_port=5300, guest_port=53, count=2)
    options = GuestOptions(container=ContainerOptions(relayed_ports=(relayed,)))
    (container,) = list_containers([service(guest=options, publish=(PortMap(80, "tcp", 8080),))]).values()
    host = Host(id="", name="", architecture="amd64", cpu_count=1, memory_bytes=1, subnet=IPv4Network("10.213.0.0/16"))
    ports = [(each["IP"], each["PublicPort"], each["PrivatePort"]) for each in summary(host, container, now_ms=0)["Ports"]]
    assert ports == [("0.0.0.0", 8080, 80), ("192.168.1.10", 5300, 53), ("192.168.1.10", 5301, 54)]


def test_no_labels_are_believed_only_if_the_file_had_none():
    projects = (ProjectNames(project="shop"), ProjectNames(project="shop", labelled=("web",)), None)
    assert [are_complete(Labels({}, {}, (), 0), service().record, each) for each in projects] == [True, False, False]


def test_an_image_keeps_its_labels_except_the_huge_ones():
    options = run_defaults(RunConfig(labels={"a": "b\0\n", "sbom": "x" * 70_000, "odd": None}), what="image").options
    assert options_of(with_options(MANIFEST.config, options)).labels == (("a", "b\0\n"),)


def test_labels_are_stored_in_the_fields_that_older_clients_know():
    config = PrivateConfig(labels={"a": "b"}, exposed_ports=((80, "tcp"),))
    entry = private_secret(config)
    assert decode(entry.value, dict).keys() == {"env", "files", "entrypoint", "args", "health_command"}
    assert Secrets(account="", salt=bytes(32), secrets=(entry,)).private == config


def is_selected(**filters):
    (container,) = list_containers([service()]).values()
    return Query(f"/?filters={quote(json.dumps(filters))}").selector(CONTAINER_FILTERS)(container)


def test_filters_need_every_label_and_one_of_each_other_kind():
    assert is_selected(label={"rule=web": True, "vendor": True}, status=["exited", "running"], network=["proxy"])
    assert not is_selected(label=["rule=web", "other"])
    assert all(is_selected(name=[pattern]) for pattern in ("e", "^/web$", "^/?web$", "db|w.b", "^w.*"))
    assert not any(is_selected(name=[pattern]) for pattern in ("^e", "we$", r"w\.b"))
    with pytest.raises(UsageError, match="not supported"):
        is_selected(name=["(w+)+"])


def framed(log, step=1, **options):
    defaults = {"streams": (STDOUT, STDERR), "names_streams": True, "has_timestamps": False, "is_raw": False, "until_ms": 0}
    frames = LogFrames(**defaults | options)
    return b"".join(frames.feed(log[at : at + step]) for at in range(0, len(log), step)) + frames.finish()


def test_each_line_of_a_log_is_one_frame_however_it_arrives():
    assert framed(LOG) == framed(LOG, 999) == b"\1\0\0\0\0\0\0\4one\n\2\0\0\0\0\0\0\4two\n\1\0\0\0\0\0\0\3end"
    assert framed(LOG, is_raw=True, until_ms=2000) == b"one\ntwo\n"
    assert framed(LOG, is_raw=True, streams=[STDERR], has_timestamps=True) == b"1970-01-01T00:00:02.000000000Z two\n"
    assert framed(LOG + b" x" * 20_000, 999, is_raw=True) == b"one\ntwo\nend" + b" x" * 20_000


def test_a_proxy_keeps_its_route_while_an_update_holds_the_requests():
    before, stopped = list_containers([service()]), list_containers([service(presence=DOWN, phase="stopped")])
    gates = {(service().record.owner, "shop"): Gate.CLOSED}
    assert with_gated(stopped, before, gates) == with_gated({}, before, gates) == before
    assert with_gated(stopped, before, {}) == with_gated(stopped, {}, gates) == stopped != before
    assert with_gated(stopped, before, gates, lost_node_ids={node_of(service().record)}) == stopped


def test_a_container_has_a_placeholder_for_its_command():
    (container,) = list_containers([service()]).values()
    host = Host(id="", name="", architecture="amd64", cpu_count=1, memory_bytes=1, subnet=IPv4Network("10.213.0.0/16"))
    shown = inspection(host, container)
    assert [*shown["Config"]["Cmd"], shown["Path"], summary(host, container, now_ms=0)["Command"]] == ["(hidden)"] * 3
