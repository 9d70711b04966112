/* The kernel settings that a service expects of its host. Its `sysctls` are applied later, and take precedence.
 *
 * The instructions of an image tell users to change their host, which has no effect on a guest. The kernel also derives several
 * limits from the memory at boot, of which a guest has little. A guest has one owner, and its memory is its real limit.
 *
 * Of Debian 13's linux-sysctl-defaults, this omits the filters of routes, which net/ chooses, and what only restricts programs.
 */
#include "../agent.h"
#include "../on_host/on_host.h"

/* As in Docker. Each network namespace has its own. */
static const char *const NETWORK_SETTINGS[][2] = {
    {"net/ipv4/ip_unprivileged_port_start", "0"},
    {"net/ipv4/ping_group_range", "0 2147483647"},
    {NULL},
};

static const char *const SHARED_SETTINGS[][2] = {
    /* As in Debian 13. OpenSearch and Elasticsearch refuse to start with few mappings. */
    {"vm/max_map_count", "1048576"},
    {"kernel/pid_max", "4194304"},
    {"fs/file-max", "9223372036854775807"},
    /* Otherwise one mapping cannot exceed the present memory, so a large Java heap fails before the guest can grow. Redis asks for it. */
    {"vm/overcommit_memory", "1"},
    /* The defaults of these follow the memory. Media servers and file synchronizers watch each directory of a library. */
    {"kernel/threads-max", "4194304"},
    {"fs/epoll/max_user_watches", "4194304"},
    {"fs/fanotify/max_user_marks", "1048576"},
    {"fs/inotify/max_user_watches", "1048576"},
    /* .NET takes one for each watcher, and all services with one user id count together. */
    {"fs/inotify/max_user_instances", "8192"},
    /* For MySQL, ScyllaDB and Redpanda. */
    {"fs/aio-max-nr", "1048576"},
    /* For quic-go, as in Caddy, Traefik, Syncthing and cloudflared. */
    {"net/core/rmem_max", "7500000"},
    {"net/core/wmem_max", "7500000"},
    {NULL},
};

static void apply(const char *const (*setting)[2]) {
    for (; **setting; setting++) write_text(formatted("/proc/sys/%s", (*setting)[0]), (*setting)[1]);
}

void apply_kernel_settings(void) {
    apply(NETWORK_SETTINGS);
    /* A container would undo the `sysctls` of those that started before it. */
    if (!is_sub_guest() && !is_on_host()) apply(SHARED_SETTINGS);
}
