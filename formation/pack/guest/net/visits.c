/* Moves this process between the VM's network namespace and those of its containers. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <sched.h>
#include <stdio.h>

#include "netlink.h"
#include "router.h"

static int own_namespace = -1;
static unsigned visited;

const char *namespace_directory(unsigned number) {
    static char path[sizeof ROUTER_DIRECTORY + 16];
    snprintf(path, sizeof path, ROUTER_DIRECTORY "/%u", number);
    return path;
}

bool switch_to_namespace(unsigned number) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/" NAMESPACE_FILE, namespace_directory(number));
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    bool has_joined = fd >= 0 && !setns(fd, CLONE_NEWNET);
    shut(&fd);
    return has_joined;
}

bool visit_namespace(unsigned number) {
    if (own_namespace < 0) own_namespace = open("/proc/self/ns/net", O_RDONLY | O_CLOEXEC);
    home = namespace_directory(number);
    if (number == visited && netlink.fd >= 0) return true;
    if (number ? !switch_to_namespace(number) : setns(own_namespace, CLONE_NEWNET)) return false;
    visited = number;
    open_netlink();
    return true;
}

bool visit_new_namespace(unsigned number) {
    if (unshare(CLONE_NEWNET)) return false;
    visited = number;
    open_netlink();
    return true;
}

int vm_namespace_fd(void) { return own_namespace; }

void end_visits(void) {
    visit_namespace(0);
    shut(&own_namespace);
    shut(&netlink.fd);
}
