"""The host side of the guest agent, tested against the fake agent and against the real one running on this machine."""

from __future__ import annotations

import os
import random
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from functools import cache
from importlib import resources
from itertools import zip_longest
from pathlib import Path
from tempfile import mkdtemp

import pytest
import trio
from trio.testing import MockClock, memory_stream_pair, wait_all_tasks_blocked

from formation.core.errors import ConflictError, UnavailableError
from formation.core.model.guest_exec import PAYLOAD_SIZE_MAX_BYTES, Frame, Kind, Program, size_payload, start_payload
from formation.pack.base.agent_binary import AGENT_SOURCES, compile_agent
from formation.testing.guest_agent import FakeGuestAgent
from formation.vmm.guest.agent import GREET_PAUSE_S, RESPONSE_DEADLINE_S, UNPAUSED_READ_COUNT, GuestAgent, GuestProgram
from formation.vmm.guest.agent_wire import (
    INPUT_WINDOW_BYTES,
    NONCE_SIZE_BYTES,
    OUTPUT_WINDOW_BYTES,
    PROGRAM_COUNT_MAX,
    AgentDecoder,
    greeting,
)
from formation.vmm.guest.streams import Changes
from tests.processes import command_lines

VM = "vm-aaaaaaaaaaaaaaaa"
# A sleep duration unique to this test run, by which its processes are found.
NAP = f"{os.getpid()}."


class Host:
    """The host side of an agent connection, and the messages it received."""

    def __init__(self, *, wants_log: bool = False) -> None:
        self.words: list[bytes] = []
        self.log, self.errors = bytearray(), bytearray()
        self.agent = GuestAgent(VM, self._hear, on_log=self._store if wants_log else None)

    async def _store(self, data: bytes, changes: Changes) -> None:
        self.errors += b"".join(data[start:end] for start, end in zip_longest(changes[::2], changes[1::2]))
        self.log += data

    async def _hear(self, word: bytes) -> None:
        self.words.append(word)


@asynccontextmanager
async def with_fake() -> AsyncIterator[Host]:
    host, (ours, theirs) = Host(), memory_stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.agent.serve, ours)
        nursery.start_soon(FakeGuestAgent().serve, theirs)
        yield host
        nursery.cancel_scope.cancel()


@cache
def program() -> Path:
    """Compile the agent, once for all tests."""
    folder = Path(mkdtemp())
    files = resources.files("formation.pack.guest")
    compile_agent({name: files.joinpath(name).read_bytes() for name in AGENT_SOURCES}, folder)
    return folder / "agent"


class RealGuest:
    """The real agent on a socket. Hosts connect and disconnect at the other end, as on a VM's serial port.

    If a listener is given, the agent uses it instead, as it does with vsock.
    """

    def __init__(self, home: Path, listener: socket.socket | None = None, *, has_error_log: bool = False) -> None:
        self.home = home
        self.host_end, guest_end = socket.socketpair()
        guest_end = listener or guest_end
        os.mkfifo(home / "words")
        os.mkfifo(home / "log")
        if has_error_log:
            os.mkfifo(home / "error_log")
        # The shell stands in for PID 1, and records the agent's shutdown signal in a file.
        init = 'trap \'echo TERM >"$1/asked"\' TERM; "$0" "$@" & while wait; [ $? -gt 128 ]; do :; done'
        arguments = ["sh", "-c", init, str(program()), str(home), "", str(guest_end.fileno())]
        if os.geteuid():
            # The agent changes its user, as root of a guest.
            arguments = ["unshare", "--map-root-user", "--map-auto", *arguments]
        self.process = subprocess.Popen(arguments, pass_fds=[guest_end.fileno()], start_new_session=True)
        guest_end.close()

    def port(self) -> trio.SocketStream:
        return trio.SocketStream(trio.socket.from_stdlib_socket(self.host_end.dup()))

    def say(self, line: str) -> None:
        """Send a line to the agent, as `init` does."""
        with (self.home / "words").open("w") as words:
            words.write(line + "\n")


@contextmanager
def real_guest(listener: socket.socket | None = None, *, has_error_log: bool = False) -> Iterator[RealGuest]:
    home = Path(mkdtemp())
    guest = RealGuest(home, listener, has_error_log=has_error_log)
    try:
        yield guest
    finally:
        os.killpg(guest.process.pid, signal.SIGKILL)
        guest.process.wait()
        guest.host_end.close()
        shutil.rmtree(home)


@asynccontextmanager
async def with_real() -> AsyncIterator[Host]:
    with real_guest() as guest:
        async with host_of(guest) as host:
            yield host


@asynccontextmanager
async def host_of(guest: RealGuest, *, wants_log: bool = False) -> AsyncIterator[Host]:
    host = Host(wants_log=wants_log)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.agent.serve, guest.port())
        with trio.fail_after(30):
            yield host
        nursery.cancel_scope.cancel()


Connect = Callable[[], AbstractAsyncContextManager[Host]]


@pytest.fixture(params=[with_fake, with_real], ids=["fake", "real"])
def connect(request: pytest.FixtureRequest) -> Connect:
    """Return a function that connects a host to a guest."""
    made: Connect = request.param
    return made


async def rest_of(program: GuestProgram) -> tuple[bytes, int]:
    written = b""
    while (frame := await program.receive()).kind is not Kind.EXIT:
        written += frame.data
    return written, frame.data[0]


@pytest.mark.slow
async def test_program_returns_its_status_and_output(connect: Connect) -> None:
    """Arguments are passed unchanged. A missing program exits with 127."""
    async with connect() as host:
        assert await host.agent.run(("echo", "a  b", "$HOME"), timeout_s=20) == (0, b"a  b $HOME\n")
        assert (await host.agent.run(("no-such-program",), timeout_s=20))[0] == 127


async def test_data_larger_than_the_windows_arrives_in_order(connect: Connect) -> None:
    data = os.urandom(PAYLOAD_SIZE_MAX_BYTES) * (4 * OUTPUT_WINDOW_BYTES // PAYLOAD_SIZE_MAX_BYTES)
    async with connect() as host, host.agent.start(Program(arguments=("cat",))) as cat, trio.open_nursery() as nursery:

        async def send() -> None:
            await cat.send(Frame(Kind.DATA, data))
            await cat.send(Frame(Kind.END))

        nursery.start_soon(send)
        assert await rest_of(cat) == (data, 0)


async def test_slow_reader_stalls_only_its_own_program(connect: Connect) -> None:
    async with (
        connect() as host,
        host.agent.start(Program(arguments=("cat",))) as cat,
        host.agent.start(Program(arguments=("sleep", "99"))) as deaf,
    ):
        with trio.move_on_after(1):
            await deaf.send(Frame(Kind.DATA, bytes(4 * INPUT_WINDOW_BYTES)))
        with trio.move_on_after(1):
            await cat.send(Frame(Kind.DATA, bytes(4 * OUTPUT_WINDOW_BYTES)))
        assert await host.agent.run(("echo", "well"), timeout_s=20) == (0, b"well\n")


async def test_program_slots_are_limited_and_reused(connect: Connect) -> None:
    async with connect() as host:
        assert await host.agent.run(("echo",), timeout_s=20) == (0, b"\n")
        async with trio.open_nursery() as nursery:

            async def sleep() -> None:
                async with host.agent.start(Program(arguments=("sleep", "99"))) as program:
                    await program.receive()

            for _ in range(PROGRAM_COUNT_MAX):
                nursery.start_soon(sleep)
            await wait_all_tasks_blocked(0.05)
            with pytest.raises(UnavailableError, match="already running the maximum"):
                await host.agent.run(("echo",), timeout_s=20)
            nursery.cancel_scope.cancel()
        with trio.fail_after(10):
            while True:
                try:
                    assert await host.agent.run(("echo",), timeout_s=20) == (0, b"\n")
                    break
                except UnavailableError:
                    await trio.sleep(0.05)


def sessions_of(text: str) -> list[str]:
    """Return the ids of the processes that have `text` as an argument."""
    return [str(pid) for pid, line in command_lines().items() if text.encode() in line.split(b"\0")]


async def check_ended(text: str) -> None:
    with trio.fail_after(10):
        while sessions_of(text):  # noqa: ASYNC110 - processes
            await trio.sleep(0.05)


async def test_signal_that_arrives_with_the_start_reaches_the_program() -> None:
    with real_guest() as guest:
        async with host_of(guest) as host:
            for _ in range(10):
                assert (await host.agent.run(("true",), timeout_s=20))[0] == 0
                # The agent then reads both frames at once.
                os.killpg(guest.process.pid, signal.SIGSTOP)
                async with host.agent.start(Program(arguments=("sleep", "5"))) as program:
                    await program.send(Frame(Kind.SIGNAL, bytes([signal.SIGTERM])))
                    await trio.testing.wait_all_tasks_blocked()
                    os.killpg(guest.process.pid, signal.SIGCONT)
                    assert await rest_of(program) == (b"", 128 + signal.SIGTERM)


async def test_abandoned_program_is_killed_with_its_children() -> None:
    """This includes children that ignore SIGHUP. Children of a program that exits by itself keep running."""
    async with with_real() as host:
        script = f"trap '' HUP; sleep {NAP}5 & sleep {NAP}5 & wait"
        with pytest.raises(trio.TooSlowError):
            await host.agent.run(("sh", "-c", script), timeout_s=0.5)
        await check_ended(f"{NAP}5")
        status, pid = await host.agent.run(("sh", "-c", f"sleep {NAP}6 & echo $!"), timeout_s=20)
        assert status == 0
        while sessions_of(f"{NAP}6") != [pid.decode().strip()]:  # noqa: ASYNC110 - it may not have begun yet
            await trio.sleep(0.05)
        os.kill(int(pid), signal.SIGKILL)


# PID 1 prints the status of each child that it has inherited.
_WATCHFUL_INIT = """
import os, time
print(flush=True)
while True:
    try:
        print(os.wait()[1], flush=True)
    except ChildProcessError:
        time.sleep(0.01)
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="joining a PID namespace needs root")
async def test_a_service_that_is_pid_1_inherits_no_process_of_a_program() -> None:
    """PostgreSQL restarts when a child dies of a signal, as that of a health check does after its timeout."""
    command = ("unshare", "--pid", "--kill-child", "--mount-proc", sys.executable, "-Sc", _WATCHFUL_INIT)
    service = await trio.lowlevel.open_process(command, stdout=subprocess.PIPE)
    try:
        with real_guest() as guest, trio.fail_after(60):
            await service.stdout.receive_some()
            init = (await trio.Path(f"/proc/{service.pid}/task/{service.pid}/children").read_text()).strip()
            (guest.home / "namespaces").symlink_to(f"/proc/{init}/ns")
            async with host_of(guest) as host:
                # This ends at once, although a process stays behind.
                status, pid = await host.agent.run(("sh", "-c", f"sleep {NAP}7 & echo $!; exit 3"), timeout_s=60)
                assert status == 3
                parent = await host.agent.run(("grep", "PPid", f"/proc/{int(pid)}/status"), timeout_s=60)
                assert int(parent[1].split()[1]) > 1
                async with host.agent.start(Program(arguments=("sh", "-c", f"(trap '' HUP; sleep {NAP}8); true"))):
                    while not sessions_of(f"{NAP}8"):  # noqa: ASYNC110 - processes
                        await trio.sleep(0.05)
                while sessions_of(f"{NAP}8"):  # noqa: ASYNC110 - processes
                    await trio.sleep(0.05)
                assert (await host.agent.run(("sh", "-c", "kill -TERM $$"), timeout_s=60))[0] == 128 + signal.SIGTERM
                # A program ends with the service.
                async with host.agent.start(Program(arguments=("sh", "-c", "echo; sleep 600"))) as running:
                    await running.receive()
                    service.kill()
                    while (frame := await running.receive()).kind is not Kind.EXIT:
                        pass
                    assert frame.data == bytes([128 + signal.SIGKILL])
            assert await service.stdout.receive_some() == b""
    finally:
        service.kill()
        await service.wait()


async def test_terminal_supports_resize_signals_and_exit_status() -> None:
    script = "trap 'exit 5' INT; stty size; tty; read line; stty size; echo got $line; while :; do sleep 0.1; done"
    sh = Program(arguments=("sh", "-c", script), terminal=(30, 100))
    async with with_real() as host, host.agent.start(sh) as program:

        async def until(wanted: bytes) -> bytes:
            seen = b""
            while wanted not in seen:
                seen += (await program.receive()).data
            return seen

        assert b"30 100" in await until(b"/dev/pts/")
        await program.send(Frame(Kind.SIZE, size_payload(40, 120)))
        await program.send(Frame(Kind.DATA, b"typed\n"))
        assert b"40 120" in await until(b"got typed")
        await program.send(Frame(Kind.SIGNAL, bytes([signal.SIGINT])))
        assert (await rest_of(program))[1] == 5


async def test_program_can_run_on_a_socket_as_under_inetd() -> None:
    lines = (
        "import socket",
        "s = socket.socket(fileno=0)",
        "print(s.getpeername()[0], flush=True)",
        "s.sendall(s.recv(9, 256))",
    )
    server = Program(arguments=(sys.executable, "-c", "\n".join(lines)), has_socket=True)
    async with with_real() as host, host.agent.start(server) as running:
        await running.send(Frame(Kind.DATA, b"typed"))
        await running.send(Frame(Kind.END))
        assert await rest_of(running) == (b"127.0.0.1\ntyped", 0)


async def test_user_directory_and_environment_are_applied() -> None:
    """The request's variables override the VM's, which override the image's."""
    with real_guest() as guest:
        for name, data in (("image", b"A=image\0B=image\0C=image\0"), ("vm", b"B=vm\0C=vm\0")):
            (guest.home / name).mkdir()
            (guest.home / name / "env").write_bytes(data)
        guest.home.chmod(0o755)
        async with host_of(guest) as host:
            script = ("sh", "-c", 'echo "$A $B $C $HOME $(id -un) $(pwd)"')
            wanted = Program(arguments=script, variables=("C=ours",), folder="/usr", user="nobody")
            async with host.agent.start(wanted) as program:
                assert await rest_of(program) == (b"image vm ours /nonexistent nobody /usr\n", 0)
            assert await host.agent.run(("sh", "-c", "echo x >/dev/stdout"), timeout_s=20, user="nobody") == (0, b"x\n")
            status, said = await host.agent.run(("id",), timeout_s=20, user="nobody-at-all")
            assert (status, said) == (126, b"formation: no user nobody-at-all: No such file or directory\n")
            status, said = await host.agent.run(("/etc",), timeout_s=20)
            assert (status, said) == (126, b"formation: cannot run /etc: Permission denied\n")
            assert (await host.agent.run(("sh", "-c", "kill -9 $$"), timeout_s=20))[0] == 128 + signal.SIGKILL


async def test_new_host_starts_cleanly_after_a_disconnect_mid_frame() -> None:
    with real_guest() as guest:
        guest.say("ready")
        async with host_of(guest) as first:
            assert await first.agent.run(("echo",), timeout_s=20) == (0, b"\n")
            async with first.agent.start(Program(arguments=("sh", "-c", f"cat /dev/zero & sleep {NAP}7"))):
                pass
        frame = Frame(Kind.START, b"").encode()
        guest.host_end.setblocking(True)
        guest.host_end.sendall(frame[:3] + b"\x90half")
        async with host_of(guest) as second:
            assert await second.agent.run(("echo", "new"), timeout_s=20) == (0, b"new\n")
            assert second.words == [b"ready"]
            await check_ended(f"{NAP}7")


async def test_newest_connection_replaces_the_previous_one(tmp_path: Path) -> None:
    """The previous connection may still look open, as in a guest restored from a snapshot."""
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(str(tmp_path / "port"))
    listener.setblocking(False)
    listener.listen()
    with real_guest(listener):
        nap = Program(arguments=("sleep", f"{NAP}9"))
        async with connected(tmp_path / "port") as first, first.agent.start(nap) as program:
            async with connected(tmp_path / "port") as second:
                assert await second.agent.run(("echo", "new"), timeout_s=20) == (0, b"new\n")
                await check_ended(f"{NAP}9")
            with pytest.raises(UnavailableError):
                await rest_of(program)
        async with connected(tmp_path / "port") as third:
            assert await third.agent.run(("echo", "newer"), timeout_s=20) == (0, b"newer\n")


@asynccontextmanager
async def connected(path: Path) -> AsyncIterator[Host]:
    host = Host()
    async with await trio.open_unix_socket(str(path)) as port, trio.open_nursery() as nursery:
        nursery.start_soon(host.agent.serve, port)
        with trio.fail_after(30):
            yield host
        nursery.cancel_scope.cancel()


async def test_a_node_that_stops_while_it_stores_the_log_leaves_no_line_to_repeat() -> None:
    with real_guest() as guest, trio.fail_after(30):
        first = Host()

        async def store_and_stop(data: bytes, _: Changes) -> None:
            first.log += data
            stopping.cancel()
            await trio.lowlevel.checkpoint()

        first.agent.on_log = store_and_stop
        (guest.home / "log").write_bytes(b"one\n")
        with trio.CancelScope() as stopping:
            await first.agent.serve(guest.port())
        (guest.home / "log").write_bytes(b"two\n")
        async with host_of(guest, wants_log=True) as second:
            while b"two" not in second.log:  # noqa: ASYNC110 - the log has no event
                await trio.sleep(0.01)
    assert first.log + second.log == b"one\ntwo\n"


async def test_messages_from_init_reach_the_host() -> None:
    """The current state comes first, then each new message."""
    with real_guest() as guest:
        async with host_of(guest) as host:
            await host.agent.run(("true",), timeout_s=20)
            for word in ("failed the service ended with status 7", "ready"):
                guest.say(word)
                while host.words[-1].decode() != word:  # noqa: ASYNC110 - another process
                    await trio.sleep(0.01)
            assert host.words[0] == b"starting"


async def test_the_log_waits_for_a_host_in_bounded_memory() -> None:
    """Without a host the writer is not held up. The next host gets the newest bytes, and the count of the dropped ones."""
    data = random.Random(1).randbytes(5_000_000)
    with real_guest() as guest:
        await trio.to_thread.run_sync((guest.home / "log").write_bytes, data)
        async with host_of(guest, wants_log=True) as host:
            while not host.log.endswith(data[-100:]):  # noqa: ASYNC110 - another process
                await trio.sleep(0.01)
    _, notice, kept = bytes(host.log).split(b"\n", 2)
    assert notice == b"formation: %d bytes of output were dropped" % (len(data) - len(kept))
    assert 1 << 20 < len(kept) <= 2 << 20
    assert data.endswith(kept)


async def test_a_new_host_gets_the_log_that_was_not_acknowledged() -> None:
    """The first host ends before it stores anything. Notes start on a line of their own, and the problem is repeated."""
    with real_guest() as guest:
        guest.host_end.sendall(greeting(bytes(NONCE_SIZE_BYTES), wants_log=True))
        (guest.home / "log").write_bytes(b"no newline")
        received = b""
        while b"no newline" not in received:
            received += guest.host_end.recv(4096)
        guest.say("problem crash loop\nnote the end\nflush")
        async with host_of(guest, wants_log=True) as host:
            while not (guest.home / "flushed").exists():  # noqa: ASYNC110 - another process
                await trio.sleep(0.01)
            assert host.log == b"no newline\nformation: the end\n"
            assert host.agent.problem == "crash loop"


async def test_a_vpns_block_is_reported_beside_the_supervisors_problem() -> None:
    """The block may be older than the connection."""
    with real_guest() as guest:
        (guest.home / "blocked").write_text("no internet")
        async with host_of(guest, wants_log=True) as host:

            async def expect(problem: str) -> None:
                with trio.fail_after(10):
                    while host.agent.problem != problem:
                        await host.agent.problem_changed.wait()

            await expect("no internet")
            guest.say("problem crash loop")
            await expect("crash loop; no internet")
            (guest.home / "blocked").unlink()
            guest.say("blocked")
            await expect("crash loop")


async def test_shutdown_request_sends_sigterm_to_pid_1() -> None:
    with real_guest() as guest:
        async with host_of(guest) as host:
            await host.agent.run(("true",), timeout_s=20)
            assert host.agent.shut_down_nowait()
            while not (guest.home / "asked").exists():  # noqa: ASYNC110 - another process
                await trio.sleep(0.01)


async def test_agent_survives_corrupt_frames() -> None:
    """The frames have flipped, missing and extra bytes. None of them names an existing program."""
    rng = random.Random(5)
    start = Frame(Kind.START, start_payload(Program(arguments=("no-such-program", "x"), variables=("A=b",)))).encode()
    others = [
        Frame(kind, rng.randbytes(size), place).encode() for kind in Kind for size in (0, 1, 4, 200) for place in (0, 3, 99)
    ]
    with real_guest() as guest:
        for turn in range(20):
            data = bytearray(greeting(rng.randbytes(NONCE_SIZE_BYTES)))
            for _ in range(50):
                piece = bytearray(rng.choice((start, *others)))
                for _ in range(rng.randrange(3)):
                    piece[rng.randrange(len(piece))] = rng.randrange(256)
                data += piece[: rng.choice((len(piece), rng.randrange(len(piece)) + 1))]
            port = guest.port()
            with trio.fail_after(20):
                await port.send_all(bytes(data))
            if turn % 5 == 4:
                async with host_of(guest) as host:
                    assert await host.agent.run(("echo", "well"), timeout_s=20) == (0, b"well\n")


async def test_killed_agent_restarts() -> None:
    """The caller of a running program gets an error, and the next program runs."""
    with real_guest() as guest:
        async with host_of(guest) as host:
            async with host.agent.start(Program(arguments=("sh", "-c", f"echo $PPID; sleep {NAP}8"))) as program:
                os.kill(int((await program.receive()).data), signal.SIGKILL)
                with pytest.raises(UnavailableError, match="guest restarted"):
                    await program.receive()
            assert (await host.agent.run(("true",), timeout_s=20))[0] == 0
        for pid in sessions_of(f"{NAP}8"):
            os.kill(int(pid), signal.SIGKILL)


# --- old, silent and hostile guests


async def test_guest_without_an_agent_becomes_ready_but_runs_no_programs(autojump_clock: MockClock) -> None:
    """An old guest reports `ready` as a line of text, and still accepts a shutdown request."""
    host, (ours, theirs) = Host(), memory_stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.agent.serve, ours)
        asked = b""
        while not asked.endswith(b"\nstatus\n"):
            asked += await theirs.receive_some()
        await theirs.send_all(b"rea")
        await theirs.send_all(b"dy\n\x01\xff\nnonsense\n")
        with pytest.raises(ConflictError, match="no agent"):
            await host.agent.run(("true",), timeout_s=60)
        assert host.words == [b"ready"]
        assert host.agent.shut_down_nowait()
        assert b"\nshutdown\n" in await theirs.receive_some()
        nursery.cancel_scope.cancel()


async def test_only_the_first_unsolicited_messages_are_read_without_a_pause(mock_clock: MockClock) -> None:
    host, (ours, theirs) = Host(), memory_stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.agent.serve, ours)
        for _ in range(2 * UNPAUSED_READ_COUNT):
            await theirs.send_all(b"ready\n")
            await wait_all_tasks_blocked()
        assert len(host.words) == UNPAUSED_READ_COUNT + 1
        nursery.cancel_scope.cancel()


async def test_a_program_fails_at_once_after_the_port_has_closed(autojump_clock: MockClock) -> None:
    async with with_fake() as host:
        await host.agent.wait_handshake()
    with pytest.raises(UnavailableError, match="disconnected"):
        await host.agent.run(["true"], timeout_s=1)


async def test_silent_guest_times_out(autojump_clock: MockClock) -> None:
    host, (ours, _) = Host(), memory_stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.agent.serve, ours)
        start_s = trio.current_time()
        with pytest.raises(UnavailableError, match="is not responding"):
            await host.agent.run(("true",), timeout_s=60)
        assert trio.current_time() - start_s == RESPONSE_DEADLINE_S
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    "attack",
    [
        b"\xff" * 100,
        Frame(Kind.DATA, bytes(PAYLOAD_SIZE_MAX_BYTES)).encode() * (OUTPUT_WINDOW_BYTES // PAYLOAD_SIZE_MAX_BYTES + 1),
        Frame(Kind.AWAKE).encode(),
    ],
    ids=["no frames", "more than asked for", "restarted"],
)
async def test_hostile_guest_ends_only_its_own_programs(attack: bytes, autojump_clock: MockClock) -> None:
    """Callers get an error, and the host greets the guest again after a pause."""
    host, (ours, theirs) = Host(), memory_stream_pair()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(host.agent.serve, ours)

        async def be_greeted() -> None:
            hello = b""
            while len(hello) < len(greeting(bytes(NONCE_SIZE_BYTES))):
                hello += await theirs.receive_some()
            at = hello.index(bytes([Kind.HELLO, 0, 0]))
            await theirs.send_all(Frame(Kind.HELLO, hello[at + 4 : at + 4 + NONCE_SIZE_BYTES]).encode())

        await be_greeted()
        async with host.agent.start(Program(arguments=("x",))) as program:
            assert b"x\0" in await theirs.receive_some()
            await theirs.send_all(attack)
            # Let all of it arrive before anything is read.
            await trio.sleep(1)
            with pytest.raises(UnavailableError):
                await rest_of(program)
        with trio.fail_after(GREET_PAUSE_S + 1):
            await be_greeted()
        nursery.cancel_scope.cancel()


def test_greeting_response_is_found_after_leftover_data() -> None:
    """The leftovers are half an old frame and the response to another host."""
    nonce = b"n" * NONCE_SIZE_BYTES
    rest = b"\x06\0\x40\0half\n" + Frame(Kind.HELLO, b"o" * NONCE_SIZE_BYTES).encode()
    data = rest + Frame(Kind.HELLO, nonce).encode() + Frame(Kind.WORD, b"ready").encode()
    for size in (1, 3, 17, len(data)):
        decoder = AgentDecoder(nonce)
        assert [f for at in range(0, len(data), size) for f in decoder.feed(data[at : at + size])] == [
            Frame(Kind.WORD, b"ready")
        ]
        assert decoder.is_greeted


async def test_standard_error_is_told_apart_in_a_log_that_waited_for_its_host() -> None:
    with real_guest(has_error_log=True) as guest, trio.fail_after(30):
        for _ in range(20):
            (guest.home / "error_log").write_bytes(b"e" * 30_000)
            (guest.home / "log").write_bytes(b"o" * 30_000)
        async with host_of(guest, wants_log=True) as host:
            while len(host.log) < 1_200_000:  # noqa: ASYNC110 - the log has no event
                await trio.sleep(0.01)
    assert (len(host.errors), set(host.errors)) == (600_000, set(b"e"))
