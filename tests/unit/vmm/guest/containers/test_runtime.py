"""What a container sees and may do. The checks share one boot."""

import pytest
import trio

from formation.core.errors import HostError
from formation.core.health import HealthCheck
from formation.core.model.guest_exec import AGENT, BUSYBOX, Kind, Program
from formation.core.model.workload import copied
from formation.core.model.workload.container import Hook
from formation.core.model.workload.guest import EXPORTS_DIRECTORY, BoundMount, CopiedMount, ServiceRestart, Tmpfs
from formation.core.model.workload.job import JobSpec
from formation.core.model.workload.private import PrivateFile
from formation.pack.guest import console_line_program
from formation.vmm.guest import health
from formation.vmm.guest.freeze import Freezer
from formation.vmm.guest.shell import ConsoleShell
from tests.unit.vmm.guest.containers.app_vm import IDLE, app_vm, mount, options
from tests.unit.vmm.real_guest.test_changes import ask, pytestmark, until  # noqa: F401

RESTRICTIONS = "echo $(awk '/^(CapEff|NoNewPrivs|Seccomp):/ { print $2 }' /proc/self/status) $(cat /proc/self/personality)"
AS_IN_DOCKER = "00000000a80425fb 0 2 00000000"
DATA = options(shared=(mount("data", "/data"),))


async def output_of(container, *arguments, terminal=None):
    output = b""
    with trio.fail_after(60):
        async with container.agent.start(Program(arguments=arguments, terminal=terminal)) as program:
            while (frame := await program.receive()).kind is not Kind.EXIT:
                output += frame.data
    return frame.data[0], output.decode().strip()


async def check_isolation(app):
    script = f"echo $$ $KEY $(hostname); {RESTRICTIONS}; {IDLE}"
    one = await app.run("first", script, secrets={"KEY": b"hunter2"}, secret_env=("KEY",), options=DATA)
    two = await app.run("second", image=1)
    await one.until(lambda: "1 hunter2 first\n" in one.log and AS_IN_DOCKER in one.log)
    assert await ask(one, "cat /run/secrets/KEY /www/index.html") == "hunter2zero"
    assert await ask(two, RESTRICTIONS) == AS_IN_DOCKER
    assert await ask(two, "cd /run/formation; echo /run/* *") == "/run/formation base init ssh"
    assert await ask(two, "grep -c ext4 /proc/mounts; pidof sleep; cat /proc/self/cgroup") == "0\n1\n0::/"
    assert await ask(two, "df -k | awk '/shm/ { print $2 }'") == "65536"
    disk = (await ask(app.vm, "cat /sys/block/vda/dev")).replace(":", " ")
    for script in ("unshare -U true", f"mknod /dev/disk b {disk} && head -c1 /dev/disk"):
        assert "not permitted" in await ask(two, script)
    assert await output_of(two, "readlink", "/proc/self/fd/1", terminal=(24, 80)) == (0, "/dev/pts/0")
    await output_of(two, *console_line_program("from the host"))
    await two.until(lambda: "formation: from the host" in two.log)
    assert (await app.containers.use()).keys() == {one.vm_id, two.vm_id}


async def check_reconnection(app):
    web = await app.run("web", "trap 'echo bye; exit 7' TERM; sleep 9999 & wait")
    await app.containers.start(web.vm_id, b"", note=b"web")
    with pytest.raises(HostError, match="previous configuration"):
        await app.containers.start(web.vm_id, b"", note=b"other")
    await app.containers.freeze(web.vm_id)
    await until(app.vm, f"grep frozen /sys/fs/cgroup/containers/{web.vm_id}/service/cgroup.events", "frozen 1")
    await app.containers.thaw(web.vm_id)
    again = await app.connect("web").ready()
    await web.until(lambda: web.has_ended)
    await again.stop()
    assert ("bye" in again.log, again.words[-1]) == (True, "stopped 7")
    assert (await app.containers.list())[web.vm_id] == (False, b"web")
    with pytest.raises(HostError, match="cannot store"):
        await app.containers.start(web.vm_id, b"070701", note=b"")


async def check_volumes(app):
    shared = options(shared=(mount("other", "/www", subpath="a/b"),))
    await app.add_networks("php", "nginx")
    both = [await app.start(name, options=shared) for name in ("php", "nginx")]
    for each in both:
        assert await ask(await each.ready(), "ls -A /www") == "index.html"
    assert await ask(app.vm, f"{AGENT} volumes remove other") == "volume other: a container uses it"
    mounts = (mount("other", "/www", subpath="empty"), mount("other", "/all", is_read_only=True))
    reader = await app.run("reader", options=options(shared=mounts, container={"unfilled_paths": ("/www",)}))
    assert await ask(reader, "ls /www; cat /all/a/b/*; touch /all/x") == "zerotouch: /all/x: Read-only file system"
    await ask(both[0], "ln -s /run/formation /www/out")
    for wrong, cause in ((mount("other", "/x", subpath="a/b/out"), "leaves the volume"), (mount("no", "/x"), "not attached")):
        with pytest.raises(AssertionError, match=cause):
            await app.run("refused", options=options(shared=(wrong,)))
    await app.run("bystander")
    await app.remove("php", "nginx", "reader")
    assert await ask(app.vm, f"{AGENT} volumes remove other && {AGENT} volumes add other {EXPORTS_DIRECTORY}/other rw") == ""


async def check_freezing_for_a_backup(app):
    writer, freezer = await app.run("writer", options=DATA), Freezer(app.vm.agent)
    await freezer.flush()
    async with freezer.frozen():
        assert await ask(writer, "setsid touch /data/late >/dev/null 2>&1 & sleep 1; pidof touch") != ""
    assert not freezer.failure
    await until(writer, "ls /data/late", "/data/late")


async def check_files(app):
    hidden = copied.hidden_path("data")
    archive = copied.encode_header(is_file=False, mode=0o755, digest=b"1" * 32)
    archive += copied.encode_record(b"a", mode=0o100644, size_bytes=6) + b"copied"
    settings = options(
        shared=(mount("data", hidden), mount("other", "/config", subpath="config")),
        bound=(BoundMount(source=hidden, subpath="part", path="/part"),),
        copied=(CopiedMount(path="/config", volume="other", is_read_only=False),),
    )
    files = (PrivateFile(path=copied.archive_path("/config"), content=archive), PrivateFile(path="/etc/key", content=b"key"))
    web = await app.run("files", options=settings, files=files)
    assert await ask(web, f"cat /config/a /etc/key; ls {hidden}; echo x >/part/x") == "copiedkey"
    assert await ask(app.vm, f"cd {EXPORTS_DIRECTORY}; cat data/part/x other/config/a") == "x\ncopied"


async def check_options(app):
    container = {"tmpfs_options": {"/cache": "mode=700,uid=33,exec"}, "may_gain_privileges": False, "has_terminal": True}
    settings = options(
        tmpfs=(Tmpfs(path="/cache"), Tmpfs(path="/var/run")),
        ulimits=(("nofile", 100, 200),),
        sysctls={"net.core.somaxconn": "77"},
        groups=("44",),
        is_root_read_only=True,
        container=container | {"process_count_max": 50},
    )
    script = f"echo $(readlink /proc/1/fd/1) $(id -G) $(ulimit -n) $(cat /run/secrets/a) $({RESTRICTIONS}) >/dev/tty; {IDLE}"
    web = await app.run("options", script, user="33:33", options=settings, secrets={"a": b"b"}, cpu_limit_millis=900)
    await web.until(lambda: "/dev/pts/0 33 44 100 b 0000000000000000 1 2 00000000\r\n" in web.log)
    assert await ask(web, "stat -c '%a %u' /cache; touch /run/x /x") == "700 33\ntouch: /x: Read-only file system"
    assert await ask(web, "cd /sys/fs/cgroup; cat pids.max cpu.max /proc/sys/net/core/somaxconn") == "50\n90000 100000\n77"
    assert await output_of(web, AGENT, "run", "a", "e", "0", "", "0", "touch", "/run/y") == (0, "")
    sealed = await app.run("sealed", "cat", options=options(is_root_read_only=True, container={"has_open_input": True}))
    assert "Read-only" in await ask(sealed, "touch /run/x")
    mighty = await app.run("mighty", options=options(container={"is_privileged": True}), env={"FORMATION_PID_1": "0"})
    assert await ask(mighty, "mount -t tmpfs x /mnt; ls /dev/vda; cat /proc/1/comm") == "/dev/vda\ninit"
    await mighty.stop()
    assert mighty.words[-1] == "stopped 143"


async def check_memory_limit_and_restart(app):
    calm = await app.run("calm")
    script = f"[ -e /ran ] && echo again /tmp/* && {IDLE}; touch /ran /tmp/old; exec tail /dev/zero"
    greedy = await app.start("greedy", script, options=options(tmpfs=(Tmpfs(path="/tmp"),), container={"memory_limit_mib": 8}))
    await greedy.until(lambda: "again /tmp/*" in greedy.log)
    assert greedy.agent.problem == "the service ran out of memory and was restarted"
    assert (calm.agent.problem, app.vm.agent.problem) == ("", "")


async def check_exits(app):
    for _ in range(2):
        job = await app.start("job", "echo /lef*; touch /left; exit 3", job=JobSpec(), discards_root=True)
        await job.until(job.agent.service_ended.is_set)
        assert (job.log, job.agent.service_exit.status) == ("/lef*\n", 3)
        await job.stop()
    lost = await app.start("lost", user="missing", service_restart=ServiceRestart.NEVER)
    await lost.until(lost.agent.service_ended.is_set)
    assert ("no user missing" in lost.log, lost.agent.service_exit.status) == (True, 126)


async def check_commands_without_the_service(app):
    idle = await app.run("idle", is_in_maintenance=True, options=DATA, secrets={"a": b"b"})
    assert await ask(idle, f"touch /own; {RESTRICTIONS}") == AS_IN_DOCKER
    assert await output_of(idle, BUSYBOX, "ls", "/own") == (0, "/own")
    script = f"echo $$ /ow* $(cat /run/secrets/a) $({RESTRICTIONS}) >/dev/tty; touch /data/one-off; exit 4"
    result = await output_of(idle, AGENT, "run", "a", "e", "", "", "0", "sh", "-c", script, terminal=(24, 80))
    assert result == (4, f"1 /ow* b {AS_IN_DOCKER}")
    assert await ask(idle, "ls /data/one-off") == "/data/one-off"
    with pytest.raises(trio.TooSlowError):
        await idle.agent.run(("sleep", "99"), timeout_s=1)
    await until(app.vm, f"cat /sys/fs/cgroup/containers/{idle.vm_id}/commands/cgroup.procs", "")


async def check_root_revisions(app):
    for revision, kept, expected in ((0, None, "/of-0"), (3, 0, "/of-3"), (0, None, "/of-0 /of-0-again")):
        web = await app.run("trial", root_revision=revision, kept_root_revision=kept)
        assert await ask(web, f"[ -e /of-0 ] && touch /of-0-again; touch /of-{revision}; echo /of-*") == expected
        await web.stop()


async def check_shared_namespaces(app):
    sidecar = await app.start("sidecar", options=options(container={"pid_of": "owner", "ipc_of": "owner"}))
    owner = await app.run("owner", "touch /dev/shm/owned; exec httpd -f")
    assert await ask(await sidecar.ready(), "pidof httpd; ls /dev/shm") == "1\nowned"
    assert await ask(sidecar, "readlink /proc/self/ns/ipc") == await ask(owner, "readlink /proc/self/ns/ipc")
    await sidecar.stop()
    assert (sidecar.words[-1], await ask(owner, "pidof httpd sleep")) == ("stopped 143", "1")


async def check_hooks(app):
    started = Hook(command=("sh", "-c", "echo $(id -u) $A $PWD >/tmp/hook"), env={"A": "a"}, workdir="/www")
    privileged = Hook(command=("mount", "-t", "tmpfs", "x", "/mnt"), user="0", is_privileged=True)
    web = await app.run("hooks", user="33", post_start=(started, privileged), pre_stop=(Hook(command=("cat", "/tmp/hook")),))
    await web.stop()
    assert "33 a /www\n" in web.log
    with pytest.raises(AssertionError, match="post_start hook ended with status 1"):
        await app.run("hooks", post_start=(Hook(command=("false",)),))


async def check_worker_with_an_unused_port(app):
    script = "while :; do timeout 1 yes >/dev/null; sleep 4; done"
    worker = await app.run("worker", script, expose=((80, "tcp"),), may_be_worker=True)
    assert worker.agent.problem == "the service does not listen on its exposed port 80"
    await app.remove("worker")
    checked = await app.run("checked", "exec sleep 1000", expose=((80, "tcp"),), has_health_check=True)
    assert not checked.agent.problem
    await app.remove("checked")


async def check_the_hosts_programs(app):
    web = await app.run("served", "exec httpd -f -h /www", expose=((80, "tcp"),))
    assert (await output_of(web, *health.check_program(HealthCheck(port=80, path="/"))))[0] == 0
    assert await output_of(web, *health.check_program(HealthCheck(command=(BUSYBOX, "sh", "-c", RESTRICTIONS)))) == (
        0,
        AS_IN_DOCKER,
    )
    assert " httpd\n" in (await output_of(web, BUSYBOX, "sh", "-c", f"echo | {AGENT} use"))[1]
    for path in ("//run/formation/ssh/serve-ssh", "/run/formation/ssh/serve-ssh"):
        async with web.agent.start(Program(arguments=(path,), has_socket=True)) as server:
            while (frame := await server.receive()).kind is Kind.ERROR_DATA:
                continue
        assert frame.data.startswith(b"SSH-2.0")
    await ask(web, "head -c 1000000 /dev/zero | tr '\\0' @ >/proc/1/fd/1")
    await web.until(lambda: web.log.count("@") == 1_000_000)


async def check_the_console(app):
    web = await app.run("console")
    shell = ConsoleShell(web.agent)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(shell.run, web.take_log)
        await shell.type(b"\recho $((6 * 7)) $(hostname); exit\r")
        await web.until(lambda: "42 console" in web.log)
        nursery.cancel_scope.cancel()


async def check_an_interrupted_fill(app):
    staged = f"{EXPORTS_DIRECTORY}/other/half/.formation-copied"
    await ask(app.vm, f"mkdir -p {staged}; cd {staged}; echo image | tee a b; echo service >../a")
    web = await app.run("half", options=options(shared=(mount("other", "/www", subpath="half"),)))
    assert (await ask(web, "cd /www; ls -A; cat a b")).split() == ["a", "b", "service", "image"]


async def check_deep_directories(app):
    """A restart empties a tmpfs, but not the volume inside it."""
    deep = "d/" * 50
    script = f"[ -e /d ] && echo again /tmp/* /tmp/data/kep* && {IDLE}; mkdir -p /{deep} /tmp/{deep} /tmp/data/kept"
    web = await app.start("deep", script, options=options(tmpfs=(Tmpfs(path="/tmp"),), shared=(mount("data", "/tmp/data"),)))
    await web.until(lambda: "again /tmp/data /tmp/data/kept" in web.log)
    await app.remove("deep")


async def check_a_full_root_disk(app):
    reserve = "/sys/fs/ext4/vda/reserved_clusters"
    await (await app.run("known")).stop()
    before = await ask(app.vm, f"cat {reserve}; sync; stat -fc %f /run/formation/disk >{reserve}")
    await ask(await app.run("borrower"), "cat /dev/zero >/large; sync; i=0; while mkdir /d$i; do i=$((i + 1)); done")
    with pytest.raises(AssertionError, match="root disk is full"):
        await app.run("new")
    assert "nameserver" in await ask(await app.run("known"), "cat /etc/resolv.conf")
    await ask(app.vm, f"echo {before} >{reserve}")
    await app.run("new")


async def check_shutdown_order(app):
    for name, pause_s, dependencies in (("db", 0, ()), ("api", 1, ("db",)), ("proxy", 9999, ("api",))):
        script = f"trap 'echo {name} >>/data/order; sleep {pause_s}; echo ended >>/data/order; exit' TERM; sleep 9999 & wait"
        order = {"dependency_names": (f"{name}-1", name), "stops_before": dependencies}
        last = await app.run(f"{name}-1", script, options=DATA, stop_timeout_s=3, **order)
    await app.vm.stop(ask_guest=True)
    assert last.words[-1] == "stopped 137"
    await app.boot()
    assert (await ask(app.vm, f"cat {EXPORTS_DIRECTORY}/data/order")).split() == ["proxy", "api", "ended", "db", "ended"]
    assert (await app.containers.list())[last.vm_id] == (False, b"")


CHECKS = [check for name, check in globals().items() if name.startswith("check_")]


@pytest.mark.deep("guests")
@pytest.mark.timeout(900)
async def test_containers_behave_as_in_docker(tmp_path):
    async with app_vm(tmp_path) as app:
        for check in CHECKS:
            await check(app)
