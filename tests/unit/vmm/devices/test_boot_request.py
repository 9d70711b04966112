"""Which changes of a spec restart its guest, and which ports the guest waits for."""

from __future__ import annotations

import msgspec

from formation.core.codec import encode, sha256
from formation.core.model.process import ProcessSpec
from formation.core.model.workload.job import JobSpec
from formation.core.model.workload.member import AppMember, Dependency
from formation.core.scaling import Scaling
from formation.core.spec import PortMap
from formation.vmm.containers.note import LEVEL_MARGIN_S, total_stop_timeout_s
from formation.vmm.devices.boot_request import boot_digest, guest_config
from tests.unit.net.containers.values import container
from tests.unit.vmm.fakes import record


def test_only_overrides_change_the_released_recipe() -> None:
    """An upgraded node adopts a guest that version 0.1.0 booted without restarting it."""
    spec = record().spec
    assert boot_digest(spec) == sha256(encode((spec.image, sorted(spec.env.items()), spec.publish))).hex()
    overrides = (None, ProcessSpec(args=()), ProcessSpec(user="ada"), ProcessSpec(stop_timeout_s=60))
    assert len({boot_digest(msgspec.structs.replace(spec, process=process)) for process in overrides}) == len(overrides)


def test_a_service_of_an_app_is_ready_only_once_it_listens() -> None:
    """Its image may expose no port, and `up` must not end, or an update be confirmed, before the service answers."""
    ports = {"publish": (PortMap(8000, "tcp", 80),), "local_ports": (PortMap(9000, "tcp", 9000),), "expose": ((8000, "tcp"),)}
    spec = msgspec.structs.replace(record().spec, **ports)
    assert guest_config("vm", spec, None, None).expose is None
    spec = msgspec.structs.replace(spec, app=AppMember(app="shop", service="web"))
    assert guest_config("vm", spec, None, None).expose == ((8000, "tcp"), (9000, "tcp"))


def test_a_shutdown_waits_for_the_dependents_of_a_replica() -> None:
    scaling = Scaling(service="shop-api", replicas_min=2, replicas_max=2)
    api = container("a", "api-1", scaling=scaling, replica=1, process=ProcessSpec(stop_timeout_s=60)).spec
    web = container("b", "web", depends_on=(Dependency(name="shop-api"),), process=ProcessSpec(stop_timeout_s=30)).spec
    assert total_stop_timeout_s([web, api]) == 90 + 2 * LEVEL_MARGIN_S
    (name,) = guest_config("vm", web, None, None).stops_before
    assert name in guest_config("vm", api, None, None).dependency_names


def test_a_database_outlasts_an_app_that_needs_it_only_through_a_job() -> None:
    db = container("a", "db", depends_on=(Dependency(name="shop-web"),)).spec
    migrate = container("b", "migrate", depends_on=(Dependency(name=db.name),), job=JobSpec()).spec
    web = container("c", "web", depends_on=(Dependency(name=migrate.name),)).spec
    assert web.name == "shop-web", "the cycle must end"
    assert guest_config("vm", web, None, None, containers=(web, migrate, db)).stops_before == (migrate.name, db.name)
