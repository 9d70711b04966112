from pathlib import PurePosixPath

import pytest

from formation.apps.planning.origins import origins_of_services, text_about_app
from formation.compose.names import data_volume_name
from formation.core.app import AppRecord, AppRelease, BindMount, MountKind, ServiceRelease
from formation.core.model.workload.clone import clone_volume_name
from formation.core.share import ShareSpec, folder_share_name
from formation.core.spec import VmSpec, VolumeSpec

SHARE = folder_share_name(PurePosixPath("/mnt/photos"))


def web(*mounts, **fields):
    spec = VmSpec(name="shop-web", image="", image_name="web", vcpus=1, memory_mib=128, disk_gib=1, **fields)
    return ServiceRelease(name="web", spec=spec, bind_mounts=mounts)


@pytest.mark.parametrize(
    ("source", "origin"), [("/mnt/photos", "/mnt/photos"), (f"/.sealed/{SHARE}/box", "the folder at /photos of web")]
)
def test_a_host_folder_has_its_path_unless_that_is_sealed(source, origin):
    service = web(BindMount(source=source, kind=MountKind.HOST), shares=(ShareSpec(name=SHARE, path="/photos"),))
    assert origins_of_services("shop", [service])[SHARE] == origin


def test_the_volume_for_single_files_has_all_their_paths():
    volume = data_volume_name("shop", "web:/files")
    service = web(*(BindMount(source=path, kind=MountKind.DATA, volume=volume, is_file=True) for path in ("./a.db", "./b.db")))
    assert origins_of_services("shop", [service, service])[volume] == "./a.db + ./b.db"


def test_a_stored_result_gets_the_owners_names_also_for_the_clone_of_a_drill():
    volume = data_volume_name("shop", "./data")
    service = web(
        BindMount(source="./data", kind=MountKind.DATA, volume=volume),
        volumes=(VolumeSpec(name=volume, size_gib=1, path="/data"),),
        named_volumes=(volume,),
    )
    app = AppRecord(owner="", name="shop", releases=(AppRelease(number=1, created_ms=1, services=(service,)),))
    text = f"shop--drill-web lacks volume {clone_volume_name('shop--drill', volume)}: formation down -p shop--drill"
    assert text_about_app(text, app) == "the clone of shop-web lacks volume ./data: formation down -p shop--drill"
