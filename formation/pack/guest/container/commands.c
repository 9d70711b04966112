/* `agent containers …`: the host's requests to an app VM. formation/vmm/guest/containers.py is the other side.
 *
 *   list               print `ID running|stopped NOTE` for each container
 *   use                print `ID CPU_MICROSECONDS MEMORY_BYTES` for each running one
 *   start ID NOTE      start a container from the archive on standard input (keeper.c)
 *   connect ID         a stream to its agent (tunnel.c)
 *   kill ID            kill it, and wait until it has ended
 *   remove ID          the same, and delete its upper layers
 *   restore ID SERIAL  kill it, and replace its upper layers (restore.c)
 *   freeze ID, thaw ID
 *
 * Commands are idempotent, because the host may have missed the first response. A failure prints the reason and returns 1.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "../attached/attached.h"
#include "container.h"

static int refuse(const char *verb) {
    printf("cannot %s the container: %s\n", verb, strerror(errno));
    return 1;
}

static int list(void) {
    for (char **id = list_ids(STATES); *id; id++) {
        const char *state = lock_holder(*id, KEEPER_LOCK) ? "running" : "stopped";
        char *note = read_file(state_path(*id, "note"), "", &(size_t){0});
        printf("%s %s %s\n", *id, state, note ? note : "");
        free(note);
    }
    for (char **id = list_ids(UPPER_LAYERS); *id; id++)
        if (!strstr(*id, REPLACED) && access(state_path(*id, ""), F_OK)) printf("%s stopped \n", *id);
    return 0;
}

static int print_uses(void) {
    for (char **id = list_ids(STATES); *id; id++) {
        const char *cgroup = formatted(CGROUPS "/%s", *id);
        unsigned long long cpu_us = read_field(formatted("%s/cpu.stat", cgroup), "usage_usec ", 10);
        if (cpu_us) printf("%s %llu %llu\n", *id, cpu_us, cgroup_memory_bytes(cgroup));
    }
    return 0;
}

static int kill_container(const char *id) {
    pid_t keeper = lock_holder(id, KEEPER_LOCK);
    if (!keeper) return 0;
    abandon_dead_nas(id);
    kill(keeper, SIGQUIT);
    return take_lock(id, KEEPER_LOCK, true) ? 0 : refuse("kill");
}

static int remove_container(const char *id) {
    if (kill_container(id)) return 1;
    if (!remove_tree(formatted(UPPER_LAYERS "/%s" REPLACED, id))) return refuse("remove");
    return remove_tree(formatted(UPPER_LAYERS "/%s", id)) && remove_tree(formatted(STATES "/%s", id)) ? 0 : refuse("remove");
}

static int restore_container(const char *id, const char *serial) {
    if (kill_container(id)) return 1;
    const char *why = restore_root(id, serial);
    if (why) puts(why);
    return why != NULL;
}

int manage_containers(int count, char **arguments) {
    if (!is_app_vm() || access(TOOLS, F_OK)) {
        puts("this VM cannot run containers, because it is no app VM or its image has no crun");
        return 1;
    }
    const char *verb = count ? arguments[0] : "", *id = count > 1 ? arguments[1] : "";
    if (!strcmp(verb, "list")) return list();
    if (!strcmp(verb, "use")) return print_uses();
    if (!*id || strpbrk(id, "/.")) return 2;

    set_oom_score("-1000");
    if (!strcmp(verb, "start") && count == 3) return start_container(id, arguments[2]);
    if (!strcmp(verb, "connect")) return run_tunnel(id);
    if (!strcmp(verb, "kill")) return kill_container(id);
    if (!strcmp(verb, "remove")) return remove_container(id);
    if (!strcmp(verb, "restore") && count == 3) return restore_container(id, arguments[2]);
    if (!strcmp(verb, "freeze")) return set_frozen(id, true) ? 0 : refuse(verb);
    if (!strcmp(verb, "thaw")) return set_frozen(id, false) || errno == ENOENT ? 0 : refuse(verb);
    return 2;
}
