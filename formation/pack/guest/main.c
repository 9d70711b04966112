/* The agent's subcommands. One static program holds them all, because an image may contain nothing else. */
#define _GNU_SOURCE
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

#include "agent.h"
#include "attached/attached.h"
#include "container/container.h"
#include "net/router.h"
#include "on_host/on_host.h"

/* The static buffers are large and mostly unused, so a variable between them would cost each process a page of 2 MiB. */
static void avoid_huge_pages(void) {
    extern char edata[], end[];
    uintptr_t start = (uintptr_t)edata / getpagesize() * getpagesize();
    madvise((void *)start, (uintptr_t)end - start, MADV_NOHUGEPAGE);
}

int main(int count, char **arguments) {
    avoid_huge_pages();
    if (count < 2) return 2;
    const char *command = arguments[1];
    home = RUNTIME "/formation";
    if (!strcmp(arguments[0], MODPROBE)) return serve_module_request(arguments);
    if (!strcmp(command, "machine")) return run_machine();
    if (!strcmp(command, "router")) return manage_router(count - 2, arguments + 2);
    if (!strcmp(command, "watches")) return connect_watches();
    if (!strcmp(command, "use")) return print_use();
    if (!strcmp(command, "own-listeners")) return print_own_listeners();
    if (!strcmp(command, "button")) return watch_power_button();
    if (!strcmp(command, "export")) return serve_exports();
    if (!strcmp(command, "volumes")) return manage_volumes(count - 2, arguments + 2);
    if (!strcmp(command, "run")) return run_one_off(count - 2, arguments + 2);
    if (!strcmp(command, "containers")) return manage_containers(count - 2, arguments + 2);
    if (!strcmp(command, "docker-socket")) return relay_docker_socket();
    if (!strcmp(command, "launch")) return launch_command();
    if (!strcmp(command, "nas")) return manage_nas(count - 2, arguments + 2);
    if (count > 2) {
        if (!strcmp(command, "serial")) return connect_serial_device(arguments[2]);
        if (!strcmp(command, "connect")) return connect_to(arguments[2], arguments[3], count > 4 ? arguments[4] : NULL);
        home = arguments[2];
        if (!strcmp(command, "cache")) return trim_cache();
        if (!strcmp(command, "forget")) return forget_files();
        if (!strcmp(command, "template")) return wait_as_template();
        if (!strcmp(command, "prepare")) return prepare_root();
        if (!strcmp(command, "copied")) return count > 3 ? manage_copied(arguments[3]) : 2;
        if (!strcmp(command, "shares")) return mount_shares();
        if (!strcmp(command, "options")) return count > 3 ? apply_options(arguments[3]) : 2;
        if (!strcmp(command, "network")) return configure_network();
        if (!strcmp(command, "ports")) return count > 4 ? answer_ports(arguments + 3) : 2;
        if (!strcmp(command, "supervise")) return supervise();
        if (!strcmp(command, "service")) return begin_service();
        if (!strcmp(command, "ready")) return await_ready();
    }
    return serve_host(count, arguments);
}
