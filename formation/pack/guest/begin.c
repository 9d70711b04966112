/* Runs in the forked child: sets the environment, user and working directory, then executes the program.
 *
 * Later sources of variables override earlier ones: the defaults, the image's ENV, the VM's public and private variables,
 * and finally the caller's variables or, for the image's service, the secrets that the VM exposes as variables.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <grp.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "agent.h"
#include "container/container.h"

enum {
    STRING_COUNT_MAX = 8192,
    HOST_NAME_SIZE_MAX = 256,
    /* Flags of START, as in container/__init__.py. A hook has the service's user and secrets. */
    IS_PRIVILEGED = 4,
    IS_HOOK = 8,
};

#define SECRETS "/run/secrets"

#define SERVICE_PATH "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
#define TOOLS_PATH "/run/formation/base/bin:/run/formation/base/sbin:/run/formation/base/usr/bin:/run/formation/base/usr/sbin"

static char *environment[STRING_COUNT_MAX + 1];

static void set_variable(char *item) {
    size_t size = strcspn(item, "="), index = 0;
    if (!item[size]) return;
    while (environment[index] && strncmp(environment[index], item, size + 1)) index++;
    if (index < STRING_COUNT_MAX) environment[index] = item;
}

static char *join(const char *name, const char *value) {
    char *item;
    return asprintf(&item, "%s=%s", name, value) < 0 ? NULL : item;
}

/* These variables configure the supervisor, and no program sees them. See formation/pack/service_options.py. */
static bool is_option(const char *item) {
    for (const char *const *name = (const char *[]){"FORMATION_PID_1=", "FORMATION_STOP_SIGNAL=", "FORMATION_CMD_COUNT=",
                                                   "FORMATION_NFS=", "FORMATION_MODULES=", NULL};
         *name; name++)
        if (!strncmp(item, *name, strlen(*name))) return true;
    return false;
}

static void read_variables(const char *name) {
    size_t size = 0;
    char *data = read_file(home, name, &size);
    for (char *item = data; item && item < data + size; item += strlen(item) + 1)
        if (!is_option(item)) set_variable(item);
}

static _Noreturn void fail(int status, const char *what, const char *name) {
    dprintf(2, "formation: %s %s: %s\n", what, name, strerror(errno));
    _exit(status);
}

/* Split the next row of /etc/passwd or /etc/group into fields. Returns false at the end. */
static bool next_row(char **rows, char **fields, int count) {
    char *row = strsep(rows, "\n");
    for (int i = 0; i < count; i++) fields[i] = row && (fields[i] = strsep(&row, ":")) ? fields[i] : "";
    return *rows || *fields[0];
}

/* Look the user up in the guest's /etc/passwd and /etc/group. A numeric ID needs no entry. */
static struct identity find_identity(char *user) {
    char *end, *fields[7], *group = strchr(user, ':');
    if (group) *group++ = 0;
    if (group && !*group) group = NULL;
    struct identity who = {.name = user, .folder = "/", .id = strtoul(user, &end, 10), .group_count = 1};
    bool is_number = !*end, is_found = false, is_group_found = !group;
    size_t size;
    for (char *rows = read_file("/etc/", "passwd", &size); rows && !is_found && next_row(&rows, fields, 7);) {
        is_found = is_number ? *fields[2] && strtoul(fields[2], NULL, 10) == who.id : !strcmp(fields[0], user);
        if (!is_found) continue;
        who.name = fields[0], who.folder = fields[5];
        who.id = strtoul(fields[2], NULL, 10), who.groups[0] = strtoul(fields[3], NULL, 10);
    }
    errno = ENOENT;
    if (!is_found && !is_number && strcmp(user, "root")) fail(126, "no user", user);
    if (group) {
        who.groups[0] = strtoul(group, &end, 10);
        is_group_found = !*end;
    }
    for (char *rows = read_file("/etc/", "group", &size); rows && next_row(&rows, fields, 4);) {
        gid_t id = strtoul(fields[2], NULL, 10);
        if (!is_group_found && !strcmp(fields[0], group)) who.groups[0] = id, is_group_found = true;
        /* An explicit group means no supplementary groups. */
        for (char *member; !group && (member = strsep(&fields[3], ","));)
            if (!strcmp(member, who.name) && who.group_count < GROUP_COUNT_MAX) who.groups[who.group_count++] = id;
    }
    if (!is_group_found) fail(126, "no group", group);
    return who;
}

/* Add the groups in `vm/groups`. Returns the name of one that the guest does not have, or NULL. */
static const char *add_groups(struct identity *who) {
    size_t size = 0, rows_size;
    const char *missing = NULL;
    char *list = read_file(home, "/vm/groups", &size), *fields[4];
    for (char *end = list + size; list < end && who->group_count < GROUP_COUNT_MAX;) {
        char *name = next_string(&list), *rest;
        gid_t id = strtoul(name, &rest, 10);
        bool is_found = !*rest;
        for (char *rows = is_found ? NULL : read_file("/etc/", "group", &rows_size); rows && next_row(&rows, fields, 4);)
            if (!is_found && !strcmp(fields[0], name)) id = strtoul(fields[2], NULL, 10), is_found = true;
        if (is_found) who->groups[who->group_count++] = id;
        else missing = name;
    }
    return missing;
}

static void become(const struct identity *who) {
    if (setgroups(who->group_count, who->groups) || setgid(who->groups[0]) || setuid(who->id))
        fail(126, "cannot become", who->name);
}

/* Set the base environment and return the image's working directory. Call this before dropping privileges. */
static char *prepare(const struct identity *who) {
    static char host[HOST_NAME_SIZE_MAX] = "guest";
    size_t size;
    gethostname(host, sizeof host - 1);
    set_variable("PATH=" SERVICE_PATH);
    set_variable(join("HOSTNAME", host));
    set_variable(join("HOME", who->folder));
    set_variable(join("USER", who->name));
    if (!access(in_home("container/terminal"), F_OK)) set_variable("TERM=xterm");
    read_variables("/image/env");
    read_variables("/vm/env");
    return read_file(home, "/image/workdir", &size);
}

static struct identity service_identity(void) {
    size_t size;
    char *user = read_file(home, "/image/user", &size);
    return find_identity(user && *user ? user : (char[]){"root"});
}

_Noreturn void execute(const struct command *command) {
    const char *program = command->arguments[0];
    if (chdir(command->folder) && (!command->is_folder_optional || chdir("/"))) fail(126, "cannot enter", command->folder);
    environ = command->variables;
    execvp(program, command->arguments);
    if (errno == ENOENT && command->may_use_tools && !strchr(program, '/')) {
        /* Fall back to the runtime's tools, so that users can inspect an image that has no shell. */
        putenv(formatted("PATH=%s:" TOOLS_PATH, getenv("PATH")));
        execvp(program, command->arguments);
    }
    fail(errno == ENOENT ? 127 : 126, "cannot run", program);
}

static void configure_confined_ssh(void) {
    set_variable(join("FORMATION_SSH_PASSWORD", access(in_home("image/ssh_password"), F_OK) ? "" : "1"));
    set_variable(join("FORMATION_DISABLE_ROOT", access(in_home("image/disable_root"), F_OK) ? "" : "1"));
}

/* START's payload: flags, rows, columns, number of arguments; then strings: user, directory, arguments, variables. */
void begin_program(char *data, size_t size) {
    static char *arguments[STRING_COUNT_MAX + 1];
    unsigned argument_count = (uint8_t)data[5] << 8 | (uint8_t)data[6];
    char *user = data + 7, *folder = user + strlen(user) + 1, *item = folder + strlen(folder) + 1, *end = data + size;
    for (unsigned i = 0; i < argument_count && i < STRING_COUNT_MAX && item < end; i++, item += strlen(item) + 1)
        arguments[i] = item;
    bool is_hook = data[0] & IS_HOOK, is_tool = !strncmp(arguments[0], RUNTIME "/", strlen(RUNTIME "/"));
    struct identity who = is_hook && !*user ? service_identity() : find_identity(*user ? user : (char[]){"root"});
    /* A missing group must not prevent the inspection of the guest. */
    add_groups(&who);
    char *own_folder = prepare(&who);
    /* Opening /dev/stdout checks the owner of the pipe or terminal behind it. */
    for (int fd = 0; fd < 3; fd++) fchown(fd, who.id, -1);
    if (is_hook) read_variables("/vm/secret_env");
    for (; item < end; item += strlen(item) + 1) set_variable(item);
    if (!strcmp(arguments[0], "/" RUNTIME "/ssh/serve-ssh")) configure_confined_ssh();
    struct command command = {*folder || !own_folder ? folder : own_folder, arguments, environment, !*folder, .may_use_tools = true};

    /* While the service is down, its programs must not get the privileges of the sub-guest. */
    if (!is_tool && !is_about_to_join() && !is_forked_for_crun() && is_sub_guest()) fork_temporary_container();
    if (is_forked_for_crun()) execute_with_crun(&who, &command);
    /* The host's own programs must work whatever limits the service has. */
    if (!is_tool) apply_limits();
    if (is_about_to_join() && !join_container(data[0] & IS_PRIVILEGED)) fail(126, "cannot enter", "the container");
    become(&who);
    execute(&command);
}

/* The VM's secrets are files that only the service's user can read. */
static void give_secrets(const struct identity *who) {
    int fd = open(SECRETS, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
    DIR *folder = fd < 0 ? NULL : fdopendir(fd);
    for (struct dirent *item; folder && (item = readdir(folder));)
        if (*item->d_name != '.') fchownat(fd, item->d_name, who->id, who->groups[0], AT_SYMLINK_NOFOLLOW);
}

void service_owner(uid_t *user, gid_t *group) {
    struct identity who = service_identity();
    *user = who.id, *group = who.groups[0];
}

int begin_service(void) {
    static char *arguments[STRING_COUNT_MAX + 1];
    size_t size = 0, count = 0;
    struct identity who = service_identity();
    const char *missing = add_groups(&who);
    if (missing) errno = ENOENT, fail(126, "no group", missing);
    char *folder = prepare(&who), *list = read_file(home, "/image/entrypoint", &size);
    for (char *item = list; item && item < list + size && count < STRING_COUNT_MAX; item += strlen(item) + 1)
        arguments[count++] = item;
    read_variables("/vm/secret_env");
    give_secrets(&who);
    own_private_files(who.id, who.groups[0]);
    if (!count || !folder) fail(126, "cannot enter", "nothing");
    make_directories(folder);
    struct command command = {folder, arguments, environment};
    if (is_forked_for_crun()) execute_with_crun(&who, &command);
    apply_limits();
    become(&who);
    execute(&command);
}
