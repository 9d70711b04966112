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
    const struct statement program[] = {
        /* if (packet->protocol != IPv4) return 1; */
        LOAD_32(R2, R1, SKB_PROTOCOL),
        JUMP_IF_UNEQUAL_32(R2, htons(ETHERTYPE_IP), "pass"),
        /* Copy the destination and the ports to the stack. */
        LOAD_32(R6, R1, SKB_INTERFACE),
        MOVE_CONSTANT(R2, DESTINATION),
        MOVE(R3, STACK),
        ADD_CONSTANT(R3, -8),
        MOVE_CONSTANT(R4, 8),
        CALL(SKB_LOAD_BYTES),
        /* if (destination_port == 53) return 0; */
        LOAD_32(R2, STACK, -4),
        AND_CONSTANT_32(R2, htonl(UINT16_MAX)),
        JUMP_IF_EQUAL_32(R2, htonl(DNS_PORT), "drop"),
        /* if (interface is lo or eth1 || destination is private) return 1; */
        JUMP_IF_EQUAL_32(R6, if_nametoindex("lo"), "pass"),
        JUMP_IF_EQUAL_32(R6, if_nametoindex("eth1"), "pass"),
        LOAD_32(R2, STACK, -8),
        AND_CONSTANT_32(R2, inet_addr("255.255.0.0")),
        JUMP_IF_EQUAL_32(R2, inet_addr("192.168.0.0"), "pass"),
        AND_CONSTANT_32(R2, inet_addr("255.240.0.0")),
        JUMP_IF_EQUAL_32(R2, inet_addr("172.16.0.0"), "pass"),
        AND_CONSTANT_32(R2, inet_addr("255.0.0.0")),
        JUMP_IF_EQUAL_32(R2, inet_addr("10.0.0.0"), "pass"),
        LABEL("drop"),
        RETURN(0),
        LABEL("pass"),
        RETURN(1),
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
