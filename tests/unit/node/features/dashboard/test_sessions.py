"""How long tickets and sessions last, and what is stored of them."""

import pytest
import trio

from formation.core.errors import HostError, UsageError
from formation.node.features.dashboard import sessions as module
from formation.node.features.dashboard.sessions import FILE_NAME, BrowserSession, Grant, Identity, Sessions, SignedOutError

DAY_MS = 24 * 3600 * 1000
PLACE = {"account": "did:key:a", "key_file": "/keys/account.key", "passphrase_file": "", "home": ""}
PHONE = Grant(name="phone", address="https://192.0.2.1:4791", identity=Identity(uid=0, place=PLACE, public_key=b"first"))
WINDOW = Grant(address="http://127.0.0.1:4790")

pytestmark = pytest.mark.usefixtures("autojump_clock")


class Machine:
    def __init__(self, folder):
        self.folder, self.now_ms, self.key = folder, 1000, b"first"
        self.restart()

    def restart(self):
        self.sessions = Sessions(self.folder, lambda: self.now_ms, lambda _: self.key)

    async def sign_in(self, grant):
        ticket, _ = self.sessions.issue(BrowserSession(grant=grant))
        return (await self.sessions.sign_in(ticket, is_tls=grant.is_paired))[0]

    def admits(self, secret, *, is_tls=True):
        try:
            with self.sessions.serving(secret, is_tls=is_tls):
                return True
        except SignedOutError:
            return False


async def test_only_a_paired_session_survives_a_restart_and_its_secret_is_not_stored(tmp_path):
    machine = Machine(tmp_path)
    phone, window = await machine.sign_in(PHONE), await machine.sign_in(WINDOW)
    machine.restart()
    assert (machine.admits(phone), machine.admits(window, is_tls=False)) == (True, False)
    assert phone not in (tmp_path / FILE_NAME).read_text()
    assert (tmp_path / FILE_NAME).stat().st_mode & 0o777 == 0o600


async def test_a_secret_works_only_on_its_own_listener(tmp_path):
    machine = Machine(tmp_path)
    phone, window = await machine.sign_in(PHONE), await machine.sign_in(WINDOW)
    assert (machine.admits(phone, is_tls=False), machine.admits(window, is_tls=True)) == (False, False)
    with pytest.raises(SignedOutError):
        await machine.sessions.sign_in(machine.sessions.issue(BrowserSession(grant=WINDOW))[0], is_tls=True)


async def test_use_keeps_a_device_paired_through_restarts(tmp_path):
    machine = Machine(tmp_path)
    phone = await machine.sign_in(PHONE)
    for _ in range(3):
        machine.now_ms += 170 * DAY_MS
        assert machine.admits(phone)
        await machine.sessions.save()
        machine.restart()
    machine.now_ms += 181 * DAY_MS
    assert (machine.admits(phone), machine.sessions.paired()) == (False, [])


@pytest.mark.parametrize("cause", ["revocation", "rotation"])
async def test_the_end_of_a_session_ends_its_open_requests(tmp_path, cause):
    machine = Machine(tmp_path)
    phone = await machine.sign_in(PHONE)

    async def follow_log():
        with machine.sessions.serving(phone, is_tls=True):
            await trio.sleep_forever()

    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(follow_log)
            await trio.sleep(1)
            machine.key = b"second" if cause == "rotation" else machine.key
            await machine.sessions.revoke(machine.sessions.all())
    machine.restart()
    assert not machine.admits(phone)


async def test_links_on_loopback_never_evict_a_paired_device(tmp_path):
    machine = Machine(tmp_path)
    phone, oldest = await machine.sign_in(PHONE), await machine.sign_in(WINDOW)
    for _ in range(module.SESSION_COUNT_MAX):
        await machine.sign_in(WINDOW)
    assert (machine.admits(phone), machine.admits(oldest, is_tls=False)) == (True, False)
    for _ in range(module.SESSION_COUNT_MAX - 1):
        await machine.sign_in(PHONE)
    with pytest.raises(UsageError, match="cannot pair more"):
        await machine.sign_in(PHONE)


async def test_a_revocation_that_cannot_be_saved_says_so_and_holds(tmp_path):
    machine = Machine(tmp_path)
    phone = await machine.sign_in(PHONE)
    (obstacle := (tmp_path / FILE_NAME).with_suffix(".tmp")).mkdir()
    with pytest.raises(HostError):
        await machine.sessions.revoke(machine.sessions.all())
    assert not machine.admits(phone)
    obstacle.rmdir()
    await machine.sessions.save()
    machine.restart()
    assert not machine.admits(phone)


async def test_a_damaged_file_is_kept_and_named(tmp_path):
    (tmp_path / FILE_NAME).write_text("{")
    machine = Machine(tmp_path)
    assert machine.admits(await machine.sign_in(WINDOW), is_tls=False)
    with pytest.raises(HostError, match=FILE_NAME):
        await machine.sign_in(PHONE)
    assert (tmp_path / FILE_NAME).read_text() == "{"
