/* The network namespaces of containers. Each looks like a plain guest's: eth0 leads to the user-mode network, eth1 to the mesh.
 *
 * Both are veth pairs, whose ends in the VM are `privateN` and `meshN`. The two ends have one MAC address and no ARP, so a frame
 * that one addresses to itself is accepted by the other, and an idle pair has no timers.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <net/if.h>
#include <sched.h>
#include <signal.h>
#include <spawn.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../on_host/on_host.h"
#include "dns.h"
#include "lan/lan.h"
#include "netlink.h"
#include "router.h"

/* Programs take the first interface for the main one, so the indexes before this are left to LAN links. */
enum { FIRST_PAIR_INDEX = 10 };

/* A veth drops what exceeds its MTU, and the datagrams of published ports may exceed the mesh's. The routes have that limit. */
static const struct pair {
    const char *inner, *outer;
    uint32_t mtu;
} PAIRS[] = {{"eth0", "private", 1500}, {"eth1", "mesh", 65535}};

static const char *const SETTINGS[][2] = {
    /* A new namespace inherits the VM's forwarding. */
    {"/proc/sys/net/ipv4/ip_forward", "0"},
    {"/proc/sys/net/ipv6/conf/default/addr_gen_mode", "1"},
    /* As in Docker. */
    {"/proc/sys/net/ipv4/ip_unprivileged_port_start", "0"},
    {"/proc/sys/net/ipv4/ping_group_range", "0 2147483647"},
};

static const char *outer_name(const struct pair *pair, unsigned number) {
    static char name[IFNAMSIZ];
    snprintf(name, sizeof name, "%s%u", pair->outer, number);
    return name;
}

static bool replace_value(const char *name, const char *text) {
    unlink(in_home(name));
    return write_text(in_home(name), text);
}

static bool write_private_address(unsigned number) {
    char line[32];
    snprintf(line, sizeof line, PRIVATE_ADDRESS "\n", number);
    return replace_value("vm/address", line);
}

int lock_namespaces(void) {
    int fd = open(ROUTER_DIRECTORY "/lock", O_RDWR | O_CREAT | O_CLOEXEC, 0600);
    if (fd >= 0 && lockf(fd, F_LOCK, 0)) shut(&fd);
    return fd;
}

static pid_t resolver_group(void) {
    char *text = read_file(home, "/resolver", &(size_t){0});
    pid_t group = text ? atoi(text) : 0;
    free(text);
    return group;
}

bool is_namespace_in_use(unsigned number) {
    struct stat wanted, found;
    home = namespace_directory(number);
    if (stat(in_home(NAMESPACE_FILE), &wanted)) return false;
    DIR *processes = opendir("/proc");
    if (!processes) return true;
    bool is_used = false;
    pid_t resolver = resolver_group();
    for (struct dirent *entry; !is_used && (entry = readdir(processes));) {
        char path[32];
        pid_t pid = atoi(entry->d_name);
        snprintf(path, sizeof path, "/proc/%d/ns/net", pid);
        is_used = pid && !stat(path, &found) && found.st_ino == wanted.st_ino && getpgid(pid) != resolver;
    }
    closedir(processes);
    return is_used;
}

/* ---- creating and destroying */

static void describe_end(const char *name, const struct pair *pair, unsigned number) {
    add_attribute(LINK_NAME, name, strlen(name) + 1);
    add_attribute(LINK_MAC, (uint8_t[]){2, pair - PAIRS, 10, 0, 2, number}, 6);
    add_attribute(LINK_MTU, &pair->mtu, 4);
    /* The default is a queue for each CPU that could be plugged in. */
    add_attribute(LINK_SEND_QUEUES, &(uint32_t){1}, 4);
    add_attribute(LINK_RECEIVE_QUEUES, &(uint32_t){1}, 4);
}

static void create_pair(const struct pair *pair, unsigned number) {
    const struct link link = {.flags = IFF_NOARP, .changed_flags = IFF_NOARP};
    struct link inner = link;
    inner.index = FIRST_PAIR_INDEX + (pair - PAIRS);
    begin_request(NEW_LINK, &inner, sizeof inner);
    describe_end(pair->inner, pair, number);
    nest_attribute(LINK_INFO, "", 0);
    add_attribute(INFO_KIND, "veth", sizeof "veth");
    nest_attribute(INFO_DATA, "", 0);
    nest_attribute(VETH_PEER, &link, sizeof link);
    describe_end(outer_name(pair, number), pair, number);
    add_attribute(LINK_NAMESPACE, &(int){vm_namespace_fd()}, 4);
    submit_request();
    if (!netlink.failure) raise_interface(pair->inner);
}

/* A fork of this process would keep the plans in memory. */
static bool spawn_resolver(const char *node) {
    char *arguments[] = {"agent", "router", "resolve", strrchr(home, '/') + 1, (char *)node, NULL};
    pid_t child;
    int status;
    if ((errno = posix_spawn(&child, "/proc/self/exe", NULL, NULL, arguments, environ))) return false;
    if (waitpid(child, &status, 0) != child) return false;
    errno = WIFEXITED(status) ? WEXITSTATUS(status) : EINTR;
    return !errno;
}

bool create_namespace(unsigned number, const char *node) {
    const struct pair *end = PAIRS + (*node ? 2 : 1);
    home = namespace_directory(number);
    make_directories(in_home("vm"));
    if (!write_private_address(number) || !replace_value("vm/netmask", "255.255.255.0") || !replace_value("vm/gateway", "10.0.2.2"))
        return false;
    if (!write_text(in_home(NAMESPACE_FILE), "") || !visit_new_namespace(number)) return false;
    if (mount("/proc/self/ns/net", in_home(NAMESPACE_FILE), NULL, MS_BIND, NULL)) return false;
    reset_network_settings();
    for (size_t i = 0; i < sizeof SETTINGS / sizeof *SETTINGS; i++) write_text(SETTINGS[i][0], SETTINGS[i][1]);
    raise_interface("lo");
    for (const struct pair *pair = PAIRS; pair < end; pair++) create_pair(pair, number);
    if ((errno = netlink.failure) || !configure_eth0() || !spawn_resolver(node) || !visit_namespace(0)) return false;
    for (const struct pair *pair = PAIRS; pair < end; pair++) raise_interface(outer_name(pair, number));
    errno = netlink.failure;
    return !errno;
}

void destroy_namespace(unsigned number) {
    home = namespace_directory(number);
    if (access(home, F_OK)) return;
    pid_t resolver = resolver_group();
    if (resolver > 1) kill(-resolver, SIGKILL);
    /* The kernel would remove them only some time after the last process has left, and their names may be needed sooner. */
    netlink.is_deleting = true;
    for (size_t i = 0; i < sizeof PAIRS / sizeof *PAIRS; i++) {
        struct link link = {.index = interface_index(outer_name(PAIRS + i, number))};
        if (!link.index) continue;
        begin_request(NEW_LINK, &link, sizeof link);
        submit_request();
    }
    stop_loopback();
    if (visit_namespace(number)) remove_lan_links();
    visit_namespace(0);
    home = namespace_directory(number);
    netlink.is_deleting = false;
    umount2(in_home(NAMESPACE_FILE), MNT_DETACH);
    remove_tree(home);
}

/* ---- a container's side */

/* As in Docker, `ndots:0` keeps a search domain from hiding a service's name. */
static const char *resolver_settings(unsigned number) {
    const char *server = "nameserver " RESOLVER_ADDRESS "\n", *domains = read_file(namespace_directory(number), "/search", &(size_t){0});
    return domains ? formatted("%ssearch %s\noptions ndots:0\n", server, domains) : server;
}

/* `words` has the hostname's address, and then the published TCP ports. */
static bool write_settings(unsigned number, char *words) {
    const char *hostname_address = strsep(&words, " ");
    const char *mesh = read_file(namespace_directory(number), "/vm/mesh_ipv4", &(size_t){0});
    if (!replace_value("vm/mesh_ipv4", mesh ? mesh : "")) return false;
    if (!words && !replace_value("vm/unpublished", "")) return false;
    return write_private_address(number) && replace_value("vm/hostname_address", hostname_address)
           && replace_value("vm/dns", resolver_settings(number));
}

/* A shared namespace outlives its owner's run, but the owner's ports begin on the user-mode path again. */
static void leave_kernel_path(void) {
    open_netlink();
    remove_udp_rules();
    shut(&netlink.fd);
}

struct membership find_membership(const char *id) {
    struct membership membership = {0};
    char *plan = read_file(ROUTER_PLAN, "", &(size_t){0}), found[64], role[8];
    for (char *rest = plan, *line; !membership.number && (line = strsep(&rest, "\n"));) {
        unsigned number;
        int at = 0;
        if (sscanf(line, "container %u %63s %7s %n", &number, found, role, &at) == 3 && !strcmp(found, id))
            membership = (struct membership){number, !strcmp(role, "owner"), strdup(line + at)};
    }
    free(plan);
    return membership;
}

static const char *enter_host_network(void) {
    int host = open(HOST_MOUNTS "/network", O_RDONLY | O_CLOEXEC);
    const char *why = setns(host, CLONE_NEWNET) ? failure_of("cannot enter", "the host's network") : NULL;
    shut(&host);
    return why;
}

const char *enter_container_network(const char *id) {
    if (is_in_host_network()) return enter_host_network();
    const char *why = NULL;
    int lock = lock_namespaces();
    struct membership own = find_membership(id);
    if (!own.number) why = "the node has not prepared its network";
    else if (!switch_to_namespace(own.number)) why = "cannot enter its network namespace";
    else if (!write_settings(own.number, own.words)) why = "cannot write its network settings";
    else if (own.is_owner) leave_kernel_path();
    shut(&lock);
    return why;
}
