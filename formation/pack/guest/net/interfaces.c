/* `agent network HOME`: configures the loopback interface, eth0 with the default route, and the mesh interface.
 *
 * These are the calls of `ifconfig` and `route`, without a process for each. Source: netdevice(7).
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <errno.h>
#include <net/if.h>
#include <net/route.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include "netlink.h"
#include "router.h"

uint32_t configured_address(const char *name) {
    uint32_t address = 0;
    char *text = read_file(home, name, &(size_t){0}), *rest = text;
    if (text) inet_pton(AF_INET, strsep(&rest, "\n"), &address);
    free(text);
    return address;
}

static struct sockaddr read_address(const char *name) {
    union {
        struct sockaddr_in ipv4;
        struct sockaddr any;
    } address = {{.sin_family = AF_INET, .sin_addr = {configured_address(name)}}};
    return address.any;
}

bool configure_eth0(void) {
    struct ifreq address = {.ifr_name = "eth0", .ifr_addr = read_address("/vm/address")};
    struct ifreq netmask = {.ifr_name = "eth0", .ifr_netmask = read_address("/vm/netmask")};
    struct rtentry route = {.rt_dst = {AF_INET}, .rt_gateway = read_address("/vm/gateway"), .rt_flags = RTF_UP | RTF_GATEWAY};
    int control = socket(AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0);
    bool is_configured = !ioctl(control, SIOCSIFADDR, &address) && !ioctl(control, SIOCSIFNETMASK, &netmask)
                         && raise_interface("eth0") && !ioctl(control, SIOCADDRT, &route);
    shut(&control);
    return is_configured;
}

static bool connect_user_mode(void) {
    struct sockaddr own = read_address("/vm/address");
    struct sockaddr_in ipv4;
    memcpy(&ipv4, &own, sizeof ipv4);
    return configure_eth0() && send_syn_ack_once(ipv4.sin_addr.s_addr, UINT32_MAX) && share_listeners();
}

int configure_network(void) {
    open_netlink();
    bool has_eth0 = !access(in_home("vm/address"), F_OK) && if_nametoindex("eth0");
    /* The kernel gives the loopback interface its addresses. */
    bool is_configured = raise_interface("lo") && (!has_eth0 || connect_user_mode());
    if (!is_configured) printf("formation: the network is not fully configured: %s\n", strerror(errno));
    return (!access(in_home("vm/mesh"), F_OK) && join_mesh()) || !is_configured;
}
