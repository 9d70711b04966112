/* `agent network HOME`: configures the loopback interface, eth0 with the default route, and the mesh interface. */
#define _GNU_SOURCE
#include <errno.h>
#include <net/if.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

#include "netlink.h"
#include "router.h"

static bool connect_user_mode(void) {
    uint32_t own = configured_address("/vm/address");
    return configure_eth0() && send_syn_ack_once(own, UINT32_MAX) && share_listeners();
}

int configure_network(void) {
    open_netlink();
    bool has_eth0 = !access(in_home("vm/address"), F_OK) && if_nametoindex("eth0");
    /* The kernel gives the loopback interface its addresses. */
    bool is_configured = raise_interface("lo") && (!has_eth0 || connect_user_mode());
    if (!is_configured) printf("formation: the network is not fully configured: %s\n", strerror(errno));
    return (!access(in_home("vm/mesh"), F_OK) && join_mesh()) || !is_configured;
}
