"""What counts as a fault of a running guest's host folders."""

import errno
import os

import pytest
import trio

from formation.core.model.workload.reasons import reports_folder_fault
from formation.vmm.devices.folders.faults import RESPONSE_DEADLINE_S, find_fault
from tests.unit.vmm.devices.test_folders import mounts, offer, offers_in


class Guest:
    """Responds to the check after a delay."""

    def __init__(self, output, *, status=0, delay_s=0):
        self._result, self._delay_s = (status, output.encode()), delay_s

    async def run(self, arguments, *, timeout_s):
        await trio.sleep(self._delay_s)
        return self._result


@pytest.fixture
async def check(tmp_path):
    offers = offers_in(tmp_path)
    await offers.add(offer(tmp_path / "photos"))

    async def check(guest, on_silence=pytest.fail):
        return await find_fault(offers, "alice", mounts(tmp_path / "photos"), guest, on_silence=on_silence)

    return check


@pytest.mark.parametrize(
    ("response", "cause"),
    [
        ("0 {inode}", ""),
        ("0 {tagged}", ""),
        ("0 0", ""),
        (f"{errno.EACCES} 0", ""),
        ("\xff; the service ended", ""),
        ("0 {other}", "removed or replaced"),
        (f"{errno.EMFILE} 0", "more files are open"),
        (f"{errno.ENOTCONN} 0", "reports errors"),
    ],
)
async def test_a_guests_response_chooses_among_known_causes(tmp_path, check, response, cause):
    inode = os.stat(tmp_path / "photos").st_ino
    fault = await check(Guest(response.format(inode=inode, tagged=inode ^ 5 << 32, other=inode + 1)))
    assert (reports_folder_fault(fault), cause in fault, str(tmp_path) in fault) == (bool(cause), True, False)


async def test_an_older_guest_has_only_the_faults_that_the_host_sees(tmp_path, check):
    assert await check(Guest(f"{errno.EIO} 0", status=2)) == ""
    (tmp_path / "photos").rmdir()
    assert await check(Guest("", status=2)) == "cannot use the host folder at /mount: it does not exist"


async def test_a_hung_folder_is_reported_while_the_one_check_goes_on(check, autojump_clock):
    reports = []
    assert await check(Guest("0 0", delay_s=2 * RESPONSE_DEADLINE_S), reports.append) == ""
    assert [reports_folder_fault(text) for text in reports] == [True]
