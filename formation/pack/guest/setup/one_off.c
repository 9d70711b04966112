/* `agent run ID FLAGS USER DIRECTORY MOUNT_COUNT [PATH SOURCE ro|rw]... [ARGUMENT]...`: a command in a root of its own.
 *
 * The command gets the service's entrypoint, user, variables and mounts, as a second container of a service would. It has its own
 * PID and mount namespaces, and shares the network. An empty USER or DIRECTORY means the service's, and no ARGUMENT means its
 * command. FLAGS has `e` if the arguments replace the entrypoint too, and `d` to continue in the background with the service's
 * log as output; `i` then keeps the input open. With `x`, the guest is a container that exists for this command: further programs
 * join the command as they would a service, and a detached one's end is reported as a service's.
 * Each variable `+NAME=value` of this process becomes NAME. setup/one_off_root.c describes the root and the mounts.
 *
 * This process stays outside the namespaces, passes signals on, and removes the root. The link `runs/ID` in the runtime's
 * directory leads to an existing process for as long as the command runs. The host side is formation/client/vms/commands.py.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/stat.h>
#include <unistd.h>

#include "../agent.h"

enum { FIXED_COUNT = 5, MOUNT_FIELD_COUNT = 3, START_HEAD_SIZE = 7 };

static const char *run_id;
/* A detached command's caller waits for a byte from this pipe. */
static int started = -1;

struct payload {
    char *data;
    size_t size;
    FILE *stream;
    unsigned count;
};

static void add(struct payload *payload, const char *text) {
    fwrite(text, 1, strlen(text) + 1, payload->stream);
    payload->count++;
}

static const char *or_file(const char *given, const char *name) {
    const char *text = *given ? given : read_file(home, name, &(size_t){0});
    return text ? text : "";
}

/* Add the service's command, without its `CMD` part if that is replaced. */
static void add_command(struct payload *payload, bool is_replaced) {
    size_t size = 0;
    char *list = read_file(home, "/vm/maintenance", &size);
    if (!list) list = read_file(home, "/image/entrypoint", &size);
    int count = is_replaced ? -service_option("FORMATION_CMD_COUNT", 0) : 0;
    for (size_t at = 0; at < size; at++) count += !list[at];
    while (count-- > 0) add(payload, next_string(&list));
}

/* Build the payload of a START frame for `begin_program`. Its `count` is that of the arguments. */
static struct payload *describe(const char *user, const char *folder, bool has_entrypoint, char **arguments) {
    static struct payload payload;
    size_t size = 0;
    payload.stream = open_memstream(&payload.data, &payload.size);
    fwrite((char[START_HEAD_SIZE]){0}, 1, START_HEAD_SIZE, payload.stream);
    add(&payload, user), add(&payload, folder);
    payload.count = 0;
    if (has_entrypoint) add_command(&payload, *arguments);
    while (*arguments) add(&payload, *arguments++);
    unsigned count = payload.count;
    for (char *list = read_file(home, "/vm/secret_env", &size), *end = list + size; list < end;) add(&payload, next_string(&list));
    for (char **item = environ; *item; item++)
        if (**item == '+') add(&payload, *item + 1);
    fclose(payload.stream);
    payload.data[5] = count >> 8, payload.data[6] = count;
    payload.count = count;
    return &payload;
}

static void begin(struct payload *payload) {
    setsid();
    if (isatty(0)) ioctl(0, TIOCSCTTY, 1);
    reset_signals();
    begin_program(payload->data, payload->size);
}

/* Return in a new session that writes to the service's log. The caller's process ends once `runs/ID` exists. */
static void detach(bool has_open_input) {
    int ends[2], input[2];
    pid_t pid = pipe2(ends, O_CLOEXEC) ? -1 : fork();
    if (pid < 0) _exit(NOT_RUN_STATUS);
    if (pid) close(ends[1]), _exit(read(ends[0], &(char){0}, 1) == 1 ? 0 : NOT_RUN_STATUS);
    started = ends[1];
    setsid();
    dup2(has_open_input && !pipe2(input, O_CLOEXEC) ? input[0] : open("/dev/null", O_RDONLY | O_CLOEXEC), 0);
    dup2(open(in_home("log"), O_WRONLY | O_CLOEXEC), 1);
    dup2(1, 2);
}

/* This process has a /proc of its own, which the others reach through `runs/ID`. */
static void take_place_of_service(pid_t first) {
    symlink(formatted("runs/%s/root/proc/%d/ns", run_id, first), in_home("namespaces"));
    if (started >= 0) write(started, "", 1);
}

int run_one_off(int count, char **arguments) {
    char directory[PATH_MAX], link[PATH_MAX], process[32];
    int mount_count = count < FIXED_COUNT ? -1 : atoi(arguments[4]);
    if (mount_count < 0 || mount_count > (count - FIXED_COUNT) / MOUNT_FIELD_COUNT || strpbrk(arguments[0], "/.")) return 2;
    char **mounts = arguments + FIXED_COUNT, **command = mounts + mount_count * MOUNT_FIELD_COUNT;
    const char *folder = or_file(arguments[3], "/image/workdir");
    struct payload *payload = describe(or_file(arguments[2], "/image/user"), folder, !strchr(arguments[1], 'e'), command);
    if (!payload->count) return refuse_command("the image has no command, and none was given");
    snprintf(directory, sizeof directory, RUNTIME "/disk/runs/%s", arguments[0]);
    snprintf(link, sizeof link, "%s/runs/%s", home, arguments[0]);
    mkdir(in_home("runs"), 0700);
    /* In maintenance, no service has taken its private files. */
    uid_t user;
    gid_t group;
    if (!access(in_home("vm/maintenance"), F_OK)) service_owner(&user, &group), own_private_files(user, group);
    if (strchr(arguments[1], 'd')) detach(strchr(arguments[1], 'i'));
    char *program = payload->data + START_HEAD_SIZE;
    next_string(&program), next_string(&program);
    bool is_pid_1 = needs_pid_1(program), owns_guest = is_sub_guest() && strchr(arguments[1], 'x');
    run_id = arguments[0];
    pid_t child = fork_isolated();
    if (child < 0) return refuse_command(strerror(errno));
    if (!child) {
        const char *why = enter_one_off_root(directory, folder, mounts, mount_count);
        if (why) _exit(refuse_command(why));
        if (is_sub_guest()) {
            fork_container(!is_pid_1, owns_guest ? take_place_of_service : NULL);
            begin_program(payload->data, payload->size);
        }
        pid_t inner = is_pid_1 ? 0 : fork();
        if (!inner) begin(payload);
        _exit(inner < 0 ? refuse_command(strerror(errno)) : wait_passing_signals(inner, false));
    }
    snprintf(process, sizeof process, "/proc/%d", child);
    symlink(process, link);
    if (started >= 0 && !owns_guest) write(started, "", 1);
    int status = wait_passing_signals(child, true);
    run_busybox((char *[]){"rm", "-rf", directory, link, NULL});
    if (owns_guest && started >= 0) report("exited %d", status);
    return status;
}
