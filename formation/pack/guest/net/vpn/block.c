/* Blocks a container's way to the internet by its cgroup, where no VPN's firewall script can undo it.
 *
 * The kernel runs a BPF program for each packet that a socket of the cgroup sends. The first rule that matches decides:
 *
 *   1. Pass what is not IPv4. IPv6 leads only to the mesh.
 *   2. Drop what goes to port 53, on any interface. A name server would forward the query, and so reveal the name.
 *   3. Pass what leaves through the loopback interface or the mesh interface, whatever its destination.
 *   4. Pass what goes to a private address (RFC 1918).
 *   5. Drop the rest.
 *
 * Rules 3 and 4 keep the service's web interface responding. guard.c decides when a container is blocked.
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
/* The program's results. */
enum { DROP = 0, PASS = 1 };
/* Offsets in `struct __sk_buff`, which describes the packet. */
enum { SKB_PROTOCOL = 16, SKB_INTERFACE = 40 };
/* The program copies the destination address of the IPv4 header, and the four bytes after it, to the stack. Those are the source
 * and destination ports if the packet is TCP or UDP and has no IP options. The program checks neither. */
enum { HEADER_DESTINATION = 16, COPY_SIZE = 8, STACK_DESTINATION = -8, STACK_PORTS = -4 };
/* Registers. A call preserves INTERFACE, but not PACKET. */
enum { PACKET = R1, VALUE = R2, INTERFACE = R6 };

/* The values of a packet are in network byte order, so the constants are converted to it. */
static int load_program(void) {
    const struct statement program[] = {
        /* Rule 1: not IPv4. */
        LOAD_32(VALUE, PACKET, SKB_PROTOCOL),
        JUMP_IF_UNEQUAL_32(VALUE, htons(ETHERTYPE_IP), "pass"),

        /* Read what the other rules need: skb_load_bytes(packet, offset, buffer, size).
         * For a packet that is too short, the call fills the buffer with zeros, which are no private address. */
        LOAD_32(INTERFACE, PACKET, SKB_INTERFACE),
        MOVE_CONSTANT(R2, HEADER_DESTINATION),
        MOVE(R3, STACK),
        ADD_CONSTANT(R3, STACK_DESTINATION),
        MOVE_CONSTANT(R4, COPY_SIZE),
        CALL(SKB_LOAD_BYTES),

        /* Rule 2: DNS. The mask removes the source port. */
        LOAD_32(VALUE, STACK, STACK_PORTS),
        AND_CONSTANT_32(VALUE, htonl(UINT16_MAX)),
        JUMP_IF_EQUAL_32(VALUE, htonl(DNS_PORT), "drop"),

        /* Rule 3: the loopback interface and the mesh. Without the mesh, the second index is 0, which no interface has. */
        JUMP_IF_EQUAL_32(INTERFACE, if_nametoindex("lo"), "pass"),
        JUMP_IF_EQUAL_32(INTERFACE, if_nametoindex("eth1"), "pass"),

        /* Rule 4: private addresses. Each mask applies to what the previous one has left, so longer prefixes must come first. */
        LOAD_32(VALUE, STACK, STACK_DESTINATION),
        AND_CONSTANT_32(VALUE, inet_addr("255.255.0.0")),
        JUMP_IF_EQUAL_32(VALUE, inet_addr("192.168.0.0"), "pass"),
        AND_CONSTANT_32(VALUE, inet_addr("255.240.0.0")),
        JUMP_IF_EQUAL_32(VALUE, inet_addr("172.16.0.0"), "pass"),
        AND_CONSTANT_32(VALUE, inet_addr("255.0.0.0")),
        JUMP_IF_EQUAL_32(VALUE, inet_addr("10.0.0.0"), "pass"),

        /* Rule 5: the rest. */
        LABEL("drop"),
        RETURN(DROP),

        LABEL("pass"),
        RETURN(PASS),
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
