"""Which of a VM's host folders share a server."""

from pathlib import Path

from formation.core.files.mounts import Mount
from formation.vmm.devices.folders.layout import find_divided, plan_layout
from formation.vmm.hypervisor.hardware import Owners, Share

ROOT, USER = Owners(user=0, groups=(0,)), Owners(user=1000, groups=(1000,), uid_map=((0, 1000, 1),))
DISKS = (Mount(point=Path("/"), device="8:1", root=Path("/")), Mount(point=Path("/mnt/disk"), device="8:2", root=Path("/")))


def share(path, access="rw", owners=ROOT):
    return Share(name=path, path=Path(path), is_read_only=access == "ro", owners=owners)


def bind(root, point, *, is_read_only=False):
    return Mount(point=Path(point), device="8:2", root=Path(root), is_read_only=is_read_only)


def test_the_outermost_folder_serves_those_inside_it():
    shares = (share("/srv/a/b/c"), share("/srv/a"), share("/srv/ab"), share("/srv/a/b", "ro"))
    layout = plan_layout(shares, DISKS)
    assert layout.served == shares[1:3]
    assert layout.parts == (("/srv/a/b", "/srv/a", "b"), ("/srv/a/b/c", "/srv/a", "b/c"))


def test_a_read_only_folder_is_writable_only_in_its_outermost_writable_parts():
    shares = (share("/srv/a", "ro"), share("/srv/a/b/c"), share("/srv/a/b"), share("/srv/a/d", "ro"))
    (served,) = plan_layout(shares, DISKS).served
    assert (served.is_read_only, served.writable_parts) == (True, ((Path("b"), Path("/srv/a/b")),))


def test_of_two_paths_to_one_directory_the_writable_one_is_served():
    shares, mounts = (share("/mnt/disk/media"), share("/srv/media", "ro")), (*DISKS, bind("/media", "/srv/media"))
    for ordered in (shares, shares[::-1]):
        layout = plan_layout(ordered, mounts)
        assert (layout.served, layout.parts) == (shares[:1], (("/srv/media", "/mnt/disk/media", "."),))


def test_a_folder_is_found_through_a_read_only_bind_mount_and_stays_writable():
    mounts = (*DISKS, bind("/media", "/srv/app/view", is_read_only=True))
    (served,) = plan_layout((share("/srv/app"), share("/mnt/disk/media/films")), mounts).served
    assert served.writable_parts == ((Path("view/films"), Path("/mnt/disk/media/films")),)


def test_a_bind_mount_does_not_stand_for_a_folder_whose_inner_mounts_it_lacks():
    mounts = (*DISKS, bind("/media", "/srv/app/view"), Mount(point=Path("/mnt/disk/media/new"), device="8:3", root=Path("/")))
    shares = (share("/srv/app"), share("/mnt/disk/media"))
    assert plan_layout(shares, mounts).served == shares


def test_no_folder_gets_the_rights_of_another_offer():
    shares = (share("/srv/a", "ro"), share("/srv/a/b", owners=USER), share("/srv/a/c", owners=None))
    assert plan_layout(shares, DISKS).served == shares
    assert find_divided(shares[:2], DISKS) == shares[:2]
    assert find_divided((shares[0], share("/srv/a/b", "ro", USER)), DISKS) is None
