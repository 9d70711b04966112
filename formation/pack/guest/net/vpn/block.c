/* Blocks a container's way to the internet by its cgroup, where no VPN's firewall script can undo it.
 *
 * Private addresses and the mesh stay open, so that the service's web interface still responds. IPv6 needs no rule, because it
 * leads only to the mesh.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <fcntl.h>
#include <net/ethernet.h>
#include <net/if.h>

#include "../bpf.h"
#include "../dns.h"
#include "vpn.h"

enum { PROG_DETACH = 9, PROG_TYPE_CGROUP_SKB = 8, ATTACH_EGRESS = 1, SKB_LOAD_BYTES = 26 };
/* Offsets in `struct __sk_buff`, and in an IPv4 packet, where the ports follow. */
enum { SKB_PROTOCOL = 16, SKB_INTERFACE = 40, DESTINATION = 16 };

static int load_program(void) {
    const struct instruction program[] = {
        /* if (packet->protocol != IPv4) return 1; */
        {LOAD_32, 2, 1, SKB_PROTOCOL, 0},
        {SKIP_IF_UNEQUAL_32, 2, 0, 20, htons(ETHERTYPE_IP)},
        /* Copy the destination and the ports to the stack. */
        {LOAD_32, 6, 1, SKB_INTERFACE, 0},
        {MOVE_CONSTANT, 2, 0, 0, DESTINATION},
        {MOVE, 3, 10, 0, 0},
        {ADD_CONSTANT, 3, 0, 0, -8},
        {MOVE_CONSTANT, 4, 0, 0, 8},
        {CALL, 0, 0, 0, SKB_LOAD_BYTES},
        /* if (destination_port == 53) return 0; */
        {LOAD_32, 2, 10, -4, 0},
        {AND_CONSTANT_32, 2, 0, 0, htonl(UINT16_MAX)},
        {SKIP_IF_EQUAL_32, 2, 0, 9, htonl(DNS_PORT)},
        /* if (interface is lo or eth1 || destination is private) return 1; */
        {SKIP_IF_EQUAL_32, 6, 0, 10, if_nametoindex("lo")},
        {SKIP_IF_EQUAL_32, 6, 0, 9, if_nametoindex("eth1")},
        {LOAD_32, 2, 10, -8, 0},
        {AND_CONSTANT_32, 2, 0, 0, inet_addr("255.255.0.0")},
        {SKIP_IF_EQUAL_32, 2, 0, 6, inet_addr("192.168.0.0")},
        {AND_CONSTANT_32, 2, 0, 0, inet_addr("255.240.0.0")},
        {SKIP_IF_EQUAL_32, 2, 0, 4, inet_addr("172.16.0.0")},
        {AND_CONSTANT_32, 2, 0, 0, inet_addr("255.0.0.0")},
        {SKIP_IF_EQUAL_32, 2, 0, 2, inet_addr("10.0.0.0")},
        /* return 0; */
        {MOVE_CONSTANT, 0, 0, 0, 0},
        {EXIT, 0, 0, 0, 0},
        /* return 1; */
        {MOVE_CONSTANT, 0, 0, 0, 1},
        {EXIT, 0, 0, 0, 0},
    };
    return load_bpf(PROG_TYPE_CGROUP_SKB, ATTACH_EGRESS, program, sizeof program);
}

bool set_blocked(const char *cgroup, bool is_blocked) {
    int target = open(cgroup, O_RDONLY | O_CLOEXEC), program = is_blocked ? load_program() : -1;
    uint32_t request[] = {target, program, ATTACH_EGRESS};
    bool is_set = !syscall(SYS_bpf, is_blocked ? PROG_ATTACH : PROG_DETACH, request, sizeof request);
    shut(&target);
    shut(&program);
    return is_set;
}
