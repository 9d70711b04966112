/* Has crun run a command in a new container on the sub-guest's root.
 *
 * crun runs in the app VM's root, so no file of the image can influence it. It detaches, and its state is in a mount namespace
 * that ends with it. Nothing of it stays in memory, and nothing needs `crun delete`.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/mount.h>
#include <sys/personality.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../on_host/on_host.h"
#include "container.h"

#define BUNDLE "/mnt"
#define PID_FILE "/proc/self/fd/4"
enum { PID_FD = 4 };

const char *shared_pid_namespace;

/* These are set in the child of `fork_for_crun`. */
static const char *own_cgroup;
static bool needs_init;
static int pid_file;

pid_t fork_for_crun(const char *cgroup, bool has_init) {
    char text[16] = "";
    pid_file = memfd_create("pid", MFD_CLOEXEC);
    pid_t child = pid_file < 0 ? -1 : fork();
    if (!child) {
        own_cgroup = cgroup;
        needs_init = has_init;
        return 0;
    }
    /* A child that has failed is left for the caller, which takes its status for the command's. */
    if (child > 0 && !waitid(P_PID, child, &(siginfo_t){0}, WEXITED | WNOWAIT)) pread(pid_file, text, sizeof text - 1, 0);
    shut(&pid_file);
    return atoi(text) > 0 ? atoi(text) : child;
}

bool is_forked_for_crun(void) { return own_cgroup; }

static char *setting(const char *name) { return read_file(home, name, &(size_t){0}); }

static const char *describe_user(const struct identity *who) {
    const char *groups = formatted("%u", who->groups[0]);
    for (int i = 1; i < who->group_count; i++) groups = formatted("%s,%u", groups, who->groups[i]);
    return formatted("\"user\":{\"uid\":%lu,\"gid\":%u,\"additionalGids\":[%s]}", who->id, who->groups[0], groups);
}

/* The network, IPC and UTS namespaces are the sub-guest's, so they outlast a restart of the service. */
static const char *describe_isolation(void) {
    const char *joined = shared_pid_namespace ? formatted(",\"path\":\"%s\"", shared_pid_namespace) : "";
    return formatted("\"cgroupsPath\":\"/%s\","
                     "\"namespaces\":[{\"type\":\"mount\"},{\"type\":\"cgroup\"},{\"type\":\"pid\"%s}]",
                     own_cgroup, joined);
}

static const char *describe_container(const struct identity *who) {
    return formatted("{%s,\"process\":{%s,%s},\"linux\":{%s,%s}}", setting("/container/oci"), setting("/container/oci_process"),
                     describe_user(who), setting("/container/oci_linux"), describe_isolation());
}

static void write_strings(FILE *file, char *const *strings) {
    for (; *strings; strings++) fwrite(*strings, 1, strlen(*strings) + 1, file);
}

/* Put the command at LAUNCH_FD, and the file for its process id at PID_FD. */
static bool pass_descriptors(const struct command *command) {
    struct launch launch = {0, needs_init, command->is_folder_optional, command->may_use_tools};
    while (command->arguments[launch.argument_count]) launch.argument_count++;
    FILE *file = fdopen(memfd_create("launch", MFD_CLOEXEC), "w");
    if (!file) return false;
    fwrite(&launch, sizeof launch, 1, file);
    write_strings(file, (char *[]){command->folder, NULL});
    write_strings(file, command->arguments);
    write_strings(file, command->variables);
    if (fflush(file) || ferror(file)) return false;
    /* Either could have the number that the other needs. */
    int launch_copy = fcntl(fileno(file), F_DUPFD_CLOEXEC, PID_FD + 1), pid_copy = fcntl(pid_file, F_DUPFD_CLOEXEC, PID_FD + 1);
    return dup2(launch_copy, LAUNCH_FD) >= 0 && dup2(pid_copy, PID_FD) >= 0;
}

/* Return to the app VM's root, and take the sub-guest's own mounts out of the container's. */
static bool leave_root(void) {
    const char *cgroup = formatted(CGROUPS "/%s", strtok(setting("/vm/id"), "\n"));
    if (unshare(CLONE_NEWNS) || umount2(RUNTIME, MNT_DETACH)) return false;
    umount2(TREES, MNT_DETACH | UMOUNT_NOFOLLOW);
    /* Entering a mount namespace resets the root directory. crun enables every controller that it finds in /sys/fs/cgroup. */
    return !setns(open("/proc/self/ns/mnt", O_RDONLY | O_CLOEXEC), CLONE_NEWNS)
           && !mount(CONTAINER_ROOT "/proc", "/proc", NULL, MS_MOVE, NULL)
           && !mount(CONTAINER_ROOT "/dev", CONTAINER_DEV, NULL, MS_MOVE, NULL)
           && !mount(cgroup, "/sys/fs/cgroup", NULL, MS_BIND, NULL)
           && !mount("tmpfs", BUNDLE, "tmpfs", 0, NULL) && !chdir(BUNDLE);
}

_Noreturn void execute_with_crun(const struct identity *who, const struct command *command) {
    char *arguments[] = {
        "crun", "--library-path", CRUN, CRUN "/crun", "--root=" BUNDLE,
        "run", "--detach", "--no-new-keyring", "--preserve-fds=1", "--pid-file=" PID_FILE, "container", NULL,
    };
    const char *configuration = describe_container(who);
    char *variables[] = {is_on_host() ? "LD_PRELOAD=" CRUN "/preload.so" : NULL, NULL};
    reset_signals();
    set_oom_score("0");
    /* An emulator translates code again for each address that it runs at. `agent launch` restores the randomisation. */
    personality(ADDR_NO_RANDOMIZE);
    if (pass_descriptors(command) && leave_root() && write_text("config.json", configuration))
        execve(CRUN "/loader", arguments, variables);
    dprintf(2, "formation: cannot run crun: %s\n", strerror(errno));
    _exit(126);
}
