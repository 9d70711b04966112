"""The guard of a share that a running VM has gained: the parent of its server.

    python -I -S share_guard.py HYPERVISOR_PIDFD SANDBOX …

The VM's own guard cannot start that server, because its further children would be in the hypervisor's pid namespace. This
process keeps the same rules: it outlives the node, the server ends with the VM, and the VM is killed if the server exits.

It writes `READY` or an error to stdout, and closes it. Its working directory is the VM's.
"""

import os
import select
import signal
import sys

READY = b"ready"


def main() -> None:
    """Start the server, and wait until it or the hypervisor has exited."""
    # The node waits only for this process.
    if os.fork():
        return
    # The parent packages import nothing.
    sys.path.append(os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__)))))
    from formation.core.linux.syscalls import pidfd_open, pidfd_send_signal
    from formation.vmm.guard import EXIT_GRACE_S, apply_limits
    from formation.vmm.sandbox import cgroup
    from formation.vmm.sandbox.confine import Sandbox

    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    # A guest that shuts down with its host still writes to the share.
    signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGINT, signal.SIGTERM, signal.SIGHUP))
    hypervisor_fd, sandbox = int(sys.argv[1]), Sandbox.parse(sys.argv[2:])
    try:
        if sandbox.place:
            cgroup.join(sandbox.place)
        sandbox.serve_shares(apply_limits)
        (server,) = sandbox.servers
        server_fd = pidfd_open(server)
    except OSError as exc:
        os.write(1, str(exc.strerror).encode())
        return
    # If the node has died meanwhile, this fails, and the server ends with this process.
    os.write(1, READY)
    os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
    ended = select.poll()
    ended.register(hypervisor_fd, select.POLLIN)
    ended.register(server_fd, select.POLLIN)
    ended.poll()
    # A server also exits when the hypervisor begins to.
    ended.unregister(server_fd)
    if not ended.poll(EXIT_GRACE_S * 1000):
        pidfd_send_signal(hypervisor_fd, signal.SIGKILL)
    os.kill(server, signal.SIGKILL)
    os.waitpid(server, 0)


if __name__ == "__main__":
    main()
