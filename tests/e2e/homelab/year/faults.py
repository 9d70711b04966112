"""What goes wrong in a year. The owner does nothing about a fault until a message, or the monitor, has told them of it."""

from __future__ import annotations

import time

from formation.api.vms import LIST_VMS
from tests.e2e.homelab.reference.home import PROJECTS
from tests.e2e.homelab.year import notices
from tests.e2e.homelab.year.course import Course, Review, nothing_to_review
from tests.e2e.homelab.year.history import Chore
from tests.e2e.homelab.year.household import Household, holds_soon
from tests.e2e.homelab.year.machine import Machine
from tests.e2e.homelab.year.plan import COPY_EVERY_S
from tests.e2e.homelab.year.watchers import repeating

OFF_S = 5
# Longer than the pause between two messages, so that a repetition would show.
REACTION_S = 40
_REFILL_PAUSE_S = 1


def reboot(course: Course) -> Review:
    course.home.server.shut_down()
    course.home.server.switch_on()
    return nothing_to_review


def power_cut(course: Course) -> Review:
    course.home.server.cut_power()
    time.sleep(OFF_S)
    course.home.server.switch_on()
    return nothing_to_review


def full_disk(course: Course) -> Review:
    """Another program of the server keeps taking all space, also from the apps' host folders."""
    home = course.home
    home.server.disk.fill()
    with repeating(home.server.disk.fill, _REFILL_PAUSE_S):
        _await_notice(home, "disk", "free space")
    home.server.disk.free()
    return nothing_to_review


def unplugged_target(course: Course) -> Review:
    course.home.usb_disk.detach()
    _await_notice(course.home, "backup", "plug the backup disk in")
    course.home.usb_disk.attach()
    return nothing_to_review


def lost_machine(course: Course) -> Review:
    """The only machine is lost, and a new one gets the owner's key and the external disks."""
    home = course.home
    _destroy_server(home)
    _await_notice(home, notices.SILENCE, "set up a new machine")
    _recover_on(home, home.lan.add_node(f"spare{next(home.numbers)}", key=home.words, kind=Machine))
    return nothing_to_review


def lost_one_of_two(course: Course) -> Review:
    """The owner adds a second machine, and then the first is lost."""
    home = course.home
    second = home.lan.add_node(f"cellar{next(home.numbers)}", inviter=home.server, kind=Machine)
    assert holds_soon(lambda: _has_current_copies(home)), "the second machine has not got its copies"
    time.sleep(course.event.variant % COPY_EVERY_S)
    course.at_s = time.time()
    _destroy_server(home)
    _await_notice(home, "machine", "recover on the second machine")
    _recover_on(home, second)
    return nothing_to_review


def _await_notice(home: Household, topic: str, chore: str) -> None:
    """If none comes, the owner finds the fault by chance."""
    holds_soon(lambda: topic in notices.topics_at(time.time(), home.recorder.records))
    if topic != notices.SILENCE:
        time.sleep(REACTION_S)
    home.recorder.add(Chore(at_s=time.time(), what=chore, topics=(topic,)))


def _has_current_copies(home: Household) -> bool:
    """A busy machine stretches its interval, and says so. Such a copy counts for as long as a current one would."""
    copies = [vm["copies"] for vm in home.server.client.fetch(LIST_VMS) if vm["copies"]["state"] != "off"]
    since_ms = 1000 * (time.time() - COPY_EVERY_S)
    return bool(copies) and all(
        each["state"] == "current" or (each["state"] == "degraded" and each["taken_ms"] > since_ms) for each in copies
    )


def _destroy_server(home: Household) -> None:
    home.server.cut_power()
    home.server.disk.destroy()
    home.usb_disk.detach()


def _recover_on(home: Household, server: Machine) -> None:
    server.disk.hold(home.appdata, home.projects)
    home.usb_disk.attach()
    home.server = server
    server.formation("recover", "--from", home.usb, "--yes")
    assert holds_soon(lambda: _has_all_backups(server), pause_s=10), "the backups have not continued after the recovery"


def _has_all_backups(server: Machine) -> bool:
    (target,) = server.json("backup", "target", "list")
    return {app for app, last in target["apps"].items() if last["done_ms"]} == set(PROJECTS)
