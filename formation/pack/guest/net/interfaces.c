/* The address and the default route of eth0, and the kernel's settings for an interface.
 *
 * These are the calls of `ifconfig` and `route`, without a process for each. Source: netdevice(7).
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <limits.h>
#include <net/if.h>
#include <net/route.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>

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

bool set_interface_option(const char *family, const char *interface, const char *name, const char *value) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "/proc/sys/net/%s/conf/%s/%s", family, interface, name);
    return write_text(path, value);
}
