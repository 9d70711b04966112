/* A container's interfaces on the LAN: macvlans on the VM's eth1, whose frames the node passes on.
 *
 * Programs expect the LAN on eth0, so the user-mode interface becomes eth9. An interface stays as long as its namespace, even
 * without an address, because the multicast memberships of running programs would end with it.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <fcntl.h>
#include <net/if.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include "../netlink.h"
#include "../router.h"
#include "lan.h"

#define SCRIPT RUNTIME "/formation/lan-address"
#define USER_MODE "eth9"

/* By position. eth1 leads to the mesh. */
static const char *const NAMES[] = {"eth0", "eth2", "eth3", "eth4"};
enum { LINK_COUNT_MAX = sizeof NAMES / sizeof *NAMES };

static const char *const OPTIONS[][3] = {
    /* The LAN must neither learn the container's other addresses, nor pass for a container or a VM. */
    {"ipv4", "arp_ignore", "1"},
    {"ipv4", "arp_announce", "2"},
    {"ipv4", "rp_filter", "1"},
    /* Matter needs the routes that Thread border routers advertise. */
    {"ipv6", "accept_ra", "2"},
    {"ipv6", "accept_ra_rt_info_max_plen", "64"},
};

static void run_script(const char *verb, const char *name) {
    if (start_helper(name, (const char *[]){SCRIPT, verb, name, NULL}, "")) await_helper(name);
}

/* The VM has an eth0 too, and some kernels look for the new name there. */
static bool create_link(unsigned number, const char *name) {
    struct ifreq renamed = {.ifr_name = "lan"};
    int target = open("/proc/self/ns/net", O_RDONLY | O_CLOEXEC);
    if (target < 0 || !visit_namespace(0)) return false;
    begin_request(NEW_LINK, &(struct link){0}, sizeof(struct link));
    add_attribute(LINK_NAME, renamed.ifr_name, strlen(renamed.ifr_name) + 1);
    add_attribute(LINK_PARENT, &(uint32_t){interface_index("eth1")}, 4);
    add_attribute(LINK_NAMESPACE, &target, 4);
    nest_attribute(LINK_INFO, "", 0);
    add_attribute(INFO_KIND, "macvlan", sizeof "macvlan");
    submit_request();
    shut(&target);
    strcpy(renamed.ifr_newname, name);
    if (!visit_namespace(number) || (errno = netlink.failure)) return false;
    if (!interface_index(USER_MODE)) run_script("rename", "eth0");
    return !ioctl(netlink.fd, SIOCSIFNAME, &renamed);
}

static bool has_link(const char *name) { return interface_index(USER_MODE) && interface_index(name); }

bool set_lan_link(unsigned number, const char *words) {
    const char *name = NAMES[(unsigned)atoi(words) % LINK_COUNT_MAX];
    stop_helper(name);
    if (netlink.is_deleting) {
        if (has_link(name)) run_script("stop", name);
        return true;
    }
    if (!has_link(name) && !create_link(number, name)) return false;
    for (size_t i = 0; i < sizeof OPTIONS / sizeof *OPTIONS; i++) set_interface_option(OPTIONS[i][0], name, OPTIONS[i][1], OPTIONS[i][2]);
    return start_helper(name, (const char *[]){SCRIPT, "start", name, NULL}, words);
}

void remove_lan_links(void) {
    for (const char *const *name = NAMES; name < NAMES + LINK_COUNT_MAX; name++) {
        if (!has_link(*name)) continue;
        stop_helper(*name);
        begin_request(NEW_LINK, &(struct link){.index = interface_index(*name)}, sizeof(struct link));
        submit_request();
    }
}

int print_lan(void) {
    int control = socket(AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0);
    for (int position = 0; position < LINK_COUNT_MAX; position++) {
        struct ifreq request = {0};
        struct sockaddr_in own;
        strcpy(request.ifr_name, NAMES[position]);
        /* The script writes this file after the routes. */
        char *mark = formatted("%s.configured", NAMES[position]);
        if (access(in_home(mark), F_OK) || ioctl(control, SIOCGIFADDR, &request)) continue;
        memcpy(&own, &request.ifr_addr, sizeof own);
        printf("address %d %s\n", position, inet_ntoa(own.sin_addr));
    }
    print_listeners();
    return 0;
}
