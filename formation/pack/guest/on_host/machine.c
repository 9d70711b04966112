/* `agent machine`: takes the place of a hypervisor and its guest's kernel. It has the root that sandbox/host_machine.py made.
 *
 * The node sends one request per connection, some with a descriptor. The response is the error number, or 0.
 *
 *   disk SERIAL   keep this loop device open, and give it a device file
 *   drop SERIAL   undo that; it fails while the disk is mounted
 *   mount PATH    detach what is at PATH, and attach this detached mount if there is one
 *   run           start the runtime with the configuration in this archive
 *
 * Rules: (1) requests are idempotent; (2) a loop device detaches itself once it is closed and unmounted, so none outlives the
 * app; (3) this process ends only after all of the app's processes, except by SIGKILL; (4) it is PID 1 of the app unless that
 * shares the host's process ids, so that the kernel ends the app with it.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/prctl.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>
#include <sys/un.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../container/container.h"
#include "on_host.h"

enum {
    /* More than the layers and volumes of the largest app. */
    DISK_COUNT_MAX = 320,
    SERIAL_SIZE_MAX = 64,
    DEVICE_SIZE_MAX = 16,
    POLL_US = 5 * 1000,
    REQUEST_TIMEOUT_MS = 10 * 1000,
    /* The same on every architecture. Older C libraries lack their names. */
    SYS_MOVE_MOUNT = 429,
    FROM_DESCRIPTOR = 4,
};

/* As in formation/vmm/hypervisor/host_kernel/machine.py. They are below the working directory. */
#define CONTROL_SOCKET "node/machine.sock"
#define AGENT_SOCKET "node/agent.sock"
/* The cgroup of all of the app's processes. This process is outside it. */
#define APP_CGROUP RUNTIME "/formation/cgroup"

static struct disk {
    char serial[SERIAL_SIZE_MAX];
    int fd;
} disks[DISK_COUNT_MAX];
static int agent_listener;
static pid_t runtime;

/* ---- disks and mounts */

/* An empty serial finds a free entry. */
static struct disk *find_disk(const char *serial) {
    for (struct disk *disk = disks; disk < disks + DISK_COUNT_MAX; disk++)
        if (!strcmp(disk->serial, serial)) return disk;
    return NULL;
}

static bool add_disk(const char *serial, int fd) {
    struct stat status;
    if (find_disk(serial)) return true;
    struct disk *disk = find_disk("");
    if (!disk || strlen(serial) >= SERIAL_SIZE_MAX) return errno = ENOSPC, false;
    if (fstat(fd, &status) || (disk->fd = fcntl(fd, F_DUPFD_CLOEXEC, 0)) < 0) return false;
    /* The rest of the runtime knows a guest's own disks by this prefix. */
    const char *device = formatted("/dev/vd%u", minor(status.st_rdev));
    if (mknod(device, S_IFBLK | 0600, status.st_rdev) || symlink(device, formatted(DISK_LINKS "/%s", serial))) {
        unlink(device);
        shut(&disk->fd);
        return false;
    }
    strcpy(disk->serial, serial);
    return true;
}

static bool drop_disk(const char *serial) {
    char device[DEVICE_SIZE_MAX];
    struct disk *disk = find_disk(serial);
    if (!disk || !find_host_disk(serial, device, sizeof device)) return true;
    int exclusive = open(device, O_RDONLY | O_EXCL | O_CLOEXEC);
    if (exclusive < 0) return false;
    /* The next user of the loop device gets the same number, so its file goes first. */
    unlink(formatted(DISK_LINKS "/%s", serial));
    unlink(device);
    close(exclusive);
    shut(&disk->fd);
    *disk->serial = 0;
    return true;
}

static bool add_mount(const char *path, int fd) {
    struct stat status;
    umount2(path, MNT_DETACH);
    /* This also detaches the copies that other containers have. */
    remove(path);
    if (fd < 0) return true;
    if (fstat(fd, &status)) return false;
    make_mount_point(path, !S_ISDIR(status.st_mode));
    return !syscall(SYS_MOVE_MOUNT, fd, "", AT_FDCWD, path, FROM_DESCRIPTOR);
}

/* ---- the runtime */

/* A cgroup whose children have controllers takes no process, so the runtime moves on into a child. */
static bool enter_app_cgroup(void) {
    return write_text(APP_CGROUP "/cgroup.procs", "0") && !unshare(CLONE_NEWCGROUP) && !mkdir(APP_CGROUP "/runtime", 0755)
           && write_text(APP_CGROUP "/runtime/cgroup.procs", "0");
}

/* Return why the runtime cannot start, or NULL. The root stays in memory, so nothing that a VM has left on the disk is run. */
static const char *prepare_runtime(int archive) {
    char device[DEVICE_SIZE_MAX];
    if (dup2(archive, 0) < 0 || chdir(RUNTIME) || !unpack_archive()) return failure_of("cannot unpack", "the configuration");
    if (!enter_app_cgroup()) return failure_of("cannot enter", "the app's cgroup");
    if (chdir("/") || !mount_proc()) return failure_of("cannot mount", "/proc");
    reset_network_settings();
    if (!find_host_disk("root", device, sizeof device) || mount(device, RUNTIME "/disk", "ext4", MS_NOATIME | MS_NODEV, "discard"))
        return failure_of("cannot mount", "the root disk");
    return NULL;
}

static bool start_runtime(int archive) {
    if (runtime) return true;
    if ((runtime = fork())) return runtime > 0;
    reset_signals();
    umask(022);
    const char *why = prepare_runtime(archive);
    /* As in a container, the agent gets its listener as the standard input. */
    dup2(agent_listener, 0);
    if (!why) execle(BUSYBOX, "sh", RUNTIME "/init", "in-root", NULL, (char *[]){NULL});
    dprintf(2, "%s\n", why ? why : failure_of("cannot run", BUSYBOX));
    _exit(1);
}

static void end_app(void) {
    write_text(APP_CGROUP "/cgroup.kill", "1");
    while (read_field(APP_CGROUP "/cgroup.events", "populated ", 10)) usleep(POLL_US);
}

/* ---- requests */

static bool carry_out(char *request, int fd) {
    const char *verb = strsep(&request, " ");
    if (!strcmp(verb, "run")) return start_runtime(fd);
    if (!request || !*request) return errno = EINVAL, false;
    if (!strcmp(verb, "disk")) return add_disk(request, fd);
    if (!strcmp(verb, "drop")) return drop_disk(request);
    return strcmp(verb, "mount") ? (errno = EINVAL, false) : add_mount(request, fd);
}

static void serve_request(int listener) {
    char request[PATH_MAX] = "";
    _Alignas(struct cmsghdr) char attached[CMSG_SPACE(sizeof(int))];
    struct iovec data = {request, sizeof request - 1};
    struct msghdr message = {.msg_iov = &data, .msg_iovlen = 1, .msg_control = attached, .msg_controllen = sizeof attached};
    int fd = -1, node = accept4(listener, NULL, NULL, SOCK_NONBLOCK | SOCK_CLOEXEC);
    if (node >= 0 && poll(&(struct pollfd){node, POLLIN, 0}, 1, REQUEST_TIMEOUT_MS) > 0 && recvmsg(node, &message, MSG_CMSG_CLOEXEC) > 0) {
        if (CMSG_FIRSTHDR(&message)) memcpy(&fd, CMSG_DATA(CMSG_FIRSTHDR(&message)), sizeof fd);
        unsigned char error = carry_out(request, fd) ? 0 : errno;
        shut(&fd);
        send(node, &error, 1, MSG_NOSIGNAL);
    }
    shut(&node);
}

static int listen_at(const char *path, int type) {
    struct sockaddr_un place = {.sun_family = AF_UNIX};
    int fd = socket(AF_UNIX, type | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    unlink(strcpy(place.sun_path, path));
    if (bind(fd, (struct sockaddr *)&place, sizeof place) || listen(fd, SOMAXCONN)) shut(&fd);
    return fd;
}

/* Return the runtime's exit status once it has ended, or SIGQUIT has arrived; until then, -1. */
static int read_signal(int signals) {
    struct signalfd_siginfo received;
    int status;
    if (read(signals, &received, sizeof received) > 0 && received.ssi_signo == SIGQUIT) return 128 + SIGQUIT;
    for (pid_t pid; (pid = waitpid(-1, &status, WNOHANG)) > 0;)
        if (pid == runtime) return exit_status_of(status);
    return -1;
}

int run_machine(void) {
    sigset_t handled, blocked;
    sigemptyset(&handled);
    sigaddset(&handled, SIGCHLD);
    sigaddset(&handled, SIGQUIT);
    /* The guard takes a pending SIGTERM as a request to shut down. */
    sigfillset(&blocked);
    sigprocmask(SIG_BLOCK, &blocked, NULL);
    if (getpid() != 1) prctl(PR_SET_PDEATHSIG, SIGQUIT);
    umask(077);
    int signals = signalfd(-1, &handled, SFD_NONBLOCK | SFD_CLOEXEC), control = listen_at(CONTROL_SOCKET, SOCK_SEQPACKET), status = -1;
    agent_listener = listen_at(AGENT_SOCKET, SOCK_STREAM);
    if (signals < 0 || control < 0 || agent_listener < 0) return dprintf(2, "%s\n", failure_of("cannot create", "its sockets")), 1;
    while (status < 0) {
        struct pollfd polls[] = {{signals, POLLIN, 0}, {control, POLLIN, 0}};
        poll(polls, 2, -1);
        if (polls[1].revents) serve_request(control);
        if (polls[0].revents) status = read_signal(signals);
    }
    end_app();
    return status;
}
