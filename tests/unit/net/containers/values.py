"""Records of containers."""

from msgspec.structs import replace

from formation.core.model.workload.container import ContainerOptions
from formation.core.model.workload.guest import GuestOptions
from formation.core.model.workload.host.lan import LanLink, LanOptions
from formation.core.model.workload.member import AppMember
from formation.core.spec import VmRecord
from tests.unit.net.mesh_values import ANN, vm, vm_id

APP_VM_ID = vm_id("z")


def container(letter: str, service: str, *, network_of: str = "", owner: str = ANN, holder: str = "", **fields) -> VmRecord:
    record, guest = vm(letter, owner, holder), GuestOptions(container=ContainerOptions(network_of=network_of))
    own = {"name": f"shop-{service}", "app": AppMember(app="shop", service=service), "guest": guest}
    return replace(record, spec=replace(record.spec, runs_in="shop--vm", runs_in_id=APP_VM_ID, **own | fields))


def on_lan(letter: str, service: str, *links: LanLink, **options) -> VmRecord:
    return container(letter, service, guest=GuestOptions(container=ContainerOptions(lan=LanOptions(links=links, **options))))
