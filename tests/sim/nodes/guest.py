"""A modelled guest: the supervisor of `pack/guest`, and a service that behaves as its environment variables say.

| variable | meaning |
|---|---|
| `SERVICE`, `VERSION` | identify it |
| `START_S` | the time until it listens, or until a job ends |
| `WITHOUT_DB` | while no database is reachable, it `exits` or is `unhealthy` |
| `DEFECT` | it always `exits`, `exits-once`, is `unhealthy`, or uses an `other-port`, the `loopback` or `other-data` |
| `PORT` | with `none`, it is seen to listen nowhere |
| `FILES` | it keeps no file open, and writes them at `once`, or at its `stop` |
"""

import msgspec
import trio

from formation.backup.ext4.space import BLOCK_SIZE_BYTES, KERNEL_RESERVE_BLOCKS
from formation.core.model.workload.listeners import ALL_LISTENERS_PROGRAM, is_http_program
from formation.core.model.workload.service_sample import sample_program
from formation.pack.fs.cpio import read_cpio
from formation.pack.guest import AGENT_PROGRAM, OVERDUE_PROGRAM
from formation.pack.guest.memory import KILL_LARGEST_PROGRAM
from formation.vmm.guest import activity, disk_cap

HEALTH_PROGRAM = "check-health"
PORT = 80
APP_VM = "app-vm"
KERNEL_S = 1.0
# As in supervisor.c and ready.c.
BACKOFF_S_MAX, STEADY_S, RECOVERED_S, CRASH_LOOP_COUNT, NO_PORT_S = 30, 10, 60, 3, 15
SAMPLE_PROGRAM = sample_program(())
NO_PORT = f"the service does not listen on its exposed port {PORT}"


class Guest(msgspec.Struct, kw_only=True):
    """A guest's memory, which migration and sleep preserve. Times are on its own clock, which stops while it is paused."""

    env: dict[str, str]
    is_job: bool
    has_service: bool = True
    clone: str = ""
    """The name of its app, if that is a clone. Its service is then called `CLONE/SERVICE`, and gets no requests."""
    now_s: float = 0.0
    started_s: float = KERNEL_S
    backoff_s: int = 1
    crash_count: int = 0
    request_count: int = 0
    oom_kill_count: int = 0
    is_listening: bool = False
    is_ready: bool = False
    is_overdue: bool = False
    is_hung: bool = False
    has_relapsed: bool = False
    is_healthy: bool = False
    has_passed_check: bool = False
    has_failed: bool = False
    """Whether it has given its node a reason to stop it."""
    problem: str = ""
    exit_status: int | None = None
    reserved_bytes: dict[str, int] = {}
    """Disk -> what its node has told it to leave empty."""

    @classmethod
    def boot(cls, request):
        if request.is_app_vm:
            return cls(env={"SERVICE": APP_VM, "VERSION": "0"}, is_job=False, has_service=False)
        return cls.of_files({entry.name.removeprefix("formation/"): entry.data for entry in read_cpio(request.config_cpio)})

    @classmethod
    def of_files(cls, files):
        env = dict(each.split("=", 1) for each in files["vm/env"].decode().split("\0") if each)
        return cls(env=env, is_job="vm/job" in files, has_service="vm/maintenance" not in files)

    @property
    def service(self):
        return self.sibling(self.env["SERVICE"])

    def sibling(self, service):
        return f"{self.clone}/{service}" if self.clone else service

    def step(self, elapsed_s, *, has_db, is_slow, is_crashing):
        """Advance the guest, and yield its status messages."""
        self.now_s += elapsed_s
        ran_s = self.now_s - self.started_s
        if ran_s < 0 or self.exit_status is not None:
            return
        if not self.has_service:
            was_ready, self.is_ready = self.is_ready, True
            yield from () if was_ready else ("ready",)
            return
        defects = {self.env.get("DEFECT"), None if has_db else self.env.get("WITHOUT_DB")}
        must_exit, has_started = is_crashing or "exits" in defects, ran_s >= float(self.env["START_S"]) and not is_slow
        must_exit |= "exits-once" in defects and not self.has_failed
        if must_exit and not self.is_job:
            yield from self._restart(ran_s)
            return
        self.is_listening |= has_started and not self.is_job
        self.is_healthy = self.is_listening and not self.is_hung and "unhealthy" not in defects
        if self.problem.startswith("crash loop: ") and ran_s >= STEADY_S and not self.has_relapsed:
            yield from self._report(f"{self.problem.removeprefix('crash loop: ')} and was restarted")
        if self.crash_count and ran_s >= RECOVERED_S:
            self.crash_count = 0
            yield from self._report("")
        if self.is_listening and self.problem == NO_PORT:
            yield from self._report("")
        if not self.is_ready and (self.is_job or self.is_listening or self.is_overdue):
            self.is_ready = True
            yield "ready"
        elif not self.is_ready and ran_s >= NO_PORT_S:
            yield from self._report(NO_PORT)
        elif self.is_job and has_started:
            self.exit_status = int(must_exit)
            yield f"exited {self.exit_status}"

    def _restart(self, ran_s):
        if ran_s >= STEADY_S:
            self.has_relapsed = self.crash_count > 0
        delay_s = 1 if ran_s >= STEADY_S else self.backoff_s
        self.started_s, self.backoff_s = self.now_s + delay_s, min(2 * delay_s, BACKOFF_S_MAX)
        self.is_listening = self.is_healthy = self.is_hung = False
        self.has_failed = True
        self.crash_count += 1
        cause = "the service ended with status 1"
        yield f"failed {cause}"
        yield from self._report(f"{cause} and was restarted" if self.crash_count < CRASH_LOOP_COUNT else f"crash loop: {cause}")

    def _report(self, problem):
        if problem != self.problem:
            self.problem = problem
            yield f"problem {problem}"

    def greeting(self):
        """Return the messages that each new connection of the host gets."""
        exits = [] if self.exit_status is None else [f"exited {self.exit_status}"]
        return [f"problem {self.problem}", "ready" if self.is_ready else "starting", *exits]

    def _sample(self):
        """Its file is old, unless it has just been saved at a stop."""
        now_s = round(trio.current_time()) + 1_000_000
        booted_s = now_s - round(self.now_s)
        written_s = booted_s - 3 if self.env.get("FILES") == "stop" else 0
        is_used = self.env.get("DEFECT") != "other-data"
        lines = [f"now {now_s}", f"btime {booted_s}", f"started {booted_s + round(self.started_s)}"]
        lines += [f"2: eth0 inet {self.address}/32", f"file {now_s if is_used else 0} {written_s} /data/rows"]
        if is_used and "FILES" not in self.env:
            lines.append("open lrwx------ '/proc/1/fd/3' -> '/data/rows'")
        return "\n".join((*lines, "end\n"))

    @property
    def address(self):
        return f"10.0.2.{sum(self.env['SERVICE'].encode()) % 256}"

    def run(self, arguments):
        """Return a program's exit status and output."""
        if HEALTH_PROGRAM in arguments:
            self.has_failed |= self.has_passed_check and not self.is_healthy
            self.has_passed_check |= self.is_healthy
            return (0, b"") if self.is_healthy else (1, b"no response")
        if arguments[:2] == (AGENT_PROGRAM, "connect"):
            return int(not self.is_listening), b""
        port = PORT + 1 if self.env.get("DEFECT") == "other-port" else PORT
        if is_http_program(arguments):
            is_open = self.is_listening and arguments[5] == str(port)
            answer = b"HTTP/1.0 200 OK" if is_open else b"Connection refused"
            return int(not is_open), b"port %s: %s\n" % (arguments[5].encode(), answer)
        if arguments == ALL_LISTENERS_PROGRAM:
            address = b"0100007F" if self.env.get("DEFECT") == "loopback" else b"00000000"
            is_listed = self.is_listening and "PORT" not in self.env
            return 0, b"0: %s:%04X 00000000:0000 0A \n" % (address, port) if is_listed else b""
        if arguments[: len(SAMPLE_PROGRAM)] == SAMPLE_PROGRAM:
            return 0, self._sample().encode()
        if arguments == activity.PROGRAM:
            return 0, b"eth0: 0 %d\nIp: 1 64 %d\n" % (self.request_count, self.request_count)
        if arguments[: len(disk_cap.CAP)] == disk_cap.CAP:
            pairs = zip(*[iter(arguments[len(disk_cap.CAP) :])] * 2, strict=True)
            self.reserved_bytes |= {name: (int(blocks) - KERNEL_RESERVE_BLOCKS) * BLOCK_SIZE_BYTES for name, blocks in pairs}
        self.oom_kill_count += arguments[:-1] == KILL_LARGEST_PROGRAM
        self.is_overdue |= arguments == OVERDUE_PROGRAM
        return 0, b""
