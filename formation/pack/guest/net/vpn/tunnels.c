/* Finds the interfaces and the tunnel that a service has added to its network. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <ifaddrs.h>
#include <net/if.h>
#include <string.h>
#include <unistd.h>

#include "../router.h"
#include "vpn.h"

/* Stands for the internet in a route lookup. Nothing is sent to it (RFC 5737). */
#define PUBLIC_ADDRESS "198.51.100.1"

bool is_forwarding_allowed(void) { return !access(in_home(FORWARDING_FILE), F_OK); }

void allow_forwarding(void) {
    /* The service's sysctls may have turned it off since. */
    if (is_forwarding_allowed()) return;
    write_text("/proc/sys/net/ipv4/ip_forward", "1");
    write_text(in_home(FORWARDING_FILE), "");
}

bool is_added_interface(const char *name) { return strcmp(name, "lo") && strncmp(name, "eth", strlen("eth")); }

bool has_added_interface(void) {
    bool is_found = false;
    struct if_nameindex *all = if_nameindex();
    for (struct if_nameindex *each = all; each && each->if_name; each++) is_found |= is_added_interface(each->if_name);
    if (all) if_freenameindex(all);
    return is_found;
}

static bool is_routable(const struct sockaddr *address) {
    if (address->sa_family == AF_INET6) return !IN6_IS_ADDR_LINKLOCAL(&((const struct sockaddr_in6 *)address)->sin6_addr);
    return address->sa_family == AF_INET;
}

bool has_tunnel_interface(void) {
    struct ifaddrs *all;
    if (getifaddrs(&all)) return false;
    bool is_found = false;
    for (struct ifaddrs *each = all; each; each = each->ifa_next)
        is_found |= is_added_interface(each->ifa_name) && each->ifa_flags & IFF_RUNNING
                    && each->ifa_addr && is_routable(each->ifa_addr);
    freeifaddrs(all);
    return is_found;
}

bool is_tunnelled(void) {
    struct sockaddr_in source, target = {.sin_family = AF_INET, .sin_port = htons(1), .sin_addr = {inet_addr(PUBLIC_ADDRESS)}};
    int fd = socket(AF_INET, SOCK_DGRAM | SOCK_CLOEXEC, 0);
    bool has_route = !connect(fd, (void *)&target, sizeof target) && !getsockname(fd, (void *)&source, &(socklen_t){sizeof source});
    shut(&fd);
    struct ifaddrs *all;
    if (!has_route || source.sin_addr.s_addr == configured_address("/vm/address") || getifaddrs(&all)) return false;
    bool is_found = false;
    for (struct ifaddrs *each = all; each; each = each->ifa_next) {
        const struct sockaddr_in *own = (void *)each->ifa_addr;
        if (own && own->sin_family == AF_INET && own->sin_addr.s_addr == source.sin_addr.s_addr)
            is_found |= is_added_interface(each->ifa_name);
    }
    freeifaddrs(all);
    return is_found;
}
