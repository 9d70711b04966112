"""The services in the points and releases of an app VM."""

from pathlib import PurePosixPath

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from formation.backup.attachment import Attachment, StoredContainer, decode_attachment, encode_attachment, fitted
from formation.backup.folders.choice import mounted_folders
from formation.client.backups.guest_files import mounts_of
from formation.client.backups.lone_service import find_service, plan_lone_service
from formation.core import codec
from formation.core.app import AppRelease, BindMount, MountKind, ServiceRelease
from formation.core.errors import ConflictError, NotFoundError
from formation.core.model.workload.container import SHARES_DIRECTORY, ContainerOptions
from formation.core.model.workload.copied import hidden_path
from formation.core.model.workload.guest import EXPORTS_DIRECTORY, BoundMount, GuestOptions, SharedMount
from formation.core.model.workload.host.attached import NasMount, NasVolume
from formation.core.share import NODE_ID_LABEL, ShareSpec, folder_share_name
from formation.core.spec import VolumeSpec, check_vm_spec
from formation.core.spec.containers import check_may_clone
from formation.core.spec.service_backups import lone_spec
from tests.unit.backup.archives import SPEC

NAMES = ("data", "other")
VOLUMES = tuple(VolumeSpec(name=name, size_gib=1, path=f"{EXPORTS_DIRECTORY}/{name}") for name in NAMES)
APP_VM = replace(SPEC, name="shop--vm", is_app_vm=True, volumes=VOLUMES, named_volumes=NAMES)
IMAGE = "sha256:" + "7" * 64


def container(*mounts, name="shop-db", bound=UNSET):
    shared = tuple(SharedMount(**{"server": APP_VM.name, "volume": "data"} | each) for each in mounts)
    guest = GuestOptions(shared=shared, bound=bound, container=ContainerOptions())
    return replace(SPEC, name=name, image=IMAGE, volumes=(), failover_s=0, guest=guest, runs_in=APP_VM.name, runs_in_id="vm-a")


def attachment(**secrets):
    stored = tuple(StoredContainer(vm_id="", spec=container(name=name), secrets=data) for name, data in secrets.items())
    return Attachment(APP_VM, b"", stored)


@pytest.mark.parametrize(
    "spec",
    [
        container({"path": "/data"}),
        container({"path": "/part", "subpath": "a/b"}),
        container({"path": "/read", "is_read_only": True}, {"path": "/write"}),
        container({"path": hidden_path("data")}, bound=(BoundMount(source=f"{hidden_path('data')}/files", path="/data"),)),
    ],
)
def test_a_service_sees_the_same_files_in_a_vm_of_its_own(spec):
    alone = check_vm_spec(lone_spec(spec, APP_VM))
    assert mounts_of(alone, NAMES) == mounts_of(spec, NAMES) != {}
    assert ([(each.name, each.is_read_only) for each in alone.volumes], alone.runs_in_id) == ([("data", False)], UNSET)


def test_a_service_is_not_made_without_one_of_its_volumes():
    with pytest.raises(ConflictError, match="lacks volume gone"):
        lone_spec(container({"path": "/data", "volume": "gone"}), APP_VM)


def test_a_service_is_not_made_without_its_nas_or_its_vpn():
    mount = NasMount(volume=NasVolume(name="v", protocol="cifs", server="nas", port=445, export="/films"), path="/films")
    for options, lost in ((ContainerOptions(nas_mounts=(mount,)), "//nas/films"), (ContainerOptions(network_of="vpn"), "VPN")):
        spec = replace(container(), guest=GuestOptions(container=options))
        with pytest.raises(ConflictError, match=lost):
            check_may_clone(spec)
        with pytest.raises(ConflictError, match=lost):
            plan_lone_service(StoredContainer(vm_id="", spec=spec, secrets=b""), attachment(), lambda *_: None)


def test_a_renamed_service_is_found_by_its_id():
    backups, point = {"name": "renamed", "set_id": "vm-b", "app_vm": APP_VM.name}, {"number": 1}
    stored = StoredContainer(vm_id="vm-b", spec=container(), secrets=b"")
    assert find_service(Attachment(APP_VM, b"", (stored,)), backups, point, "") == stored
    assert find_service(attachment(db=b"", web=b""), backups, point, "web").spec.name == "web"
    with pytest.raises(NotFoundError, match="no definition"):
        find_service(attachment(db=b"", web=b""), backups, point, "")


def test_an_older_client_can_decode_the_spec_of_an_app_vm():
    data = encode_attachment(attachment(db=b"secret"))
    assert "is_app_vm" not in codec.decode(data, dict)["spec"]
    assert decode_attachment(data) == attachment(db=b"secret")


def test_secrets_that_do_not_fit_are_left_out_of_a_point():
    small = fitted(attachment(db=b"secret", web=bytes(20_000)), 10_000)
    assert small == attachment(db=b"secret", web=b"")


def test_a_folder_of_a_container_is_backed_up_once_under_its_path():
    share, require = (
        ShareSpec(name=folder_share_name(PurePosixPath("/photos")), path="/p", is_read_only=False),
        {NODE_ID_LABEL: "n"},
    )
    outer = replace(APP_VM, shares=(replace(share, path=f"{SHARES_DIRECTORY}/{share.name}"),), require=require)
    mounts = (BindMount(source="/photos", kind=MountKind.HOST),)
    inner = ServiceRelease(name="db", spec=replace(container(), shares=(share,)), bind_mounts=mounts)
    release = AppRelease(number=1, created_ms=1, services=(inner, ServiceRelease(name="app-vm", spec=outer)))
    assert [(each.path, each.node_id) for each in mounted_folders(release)] == [("/photos", "n")]
