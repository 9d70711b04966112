/* Serves a port without binding it, so that the guest's own server can still bind that port on 0.0.0.0.
 *
 * Docker uses NAT for this, which would need several kernel modules and connection tracking. A socket lookup program needs
 * neither. Source: Linux, Documentation/bpf/prog_sk_lookup.rst. The constants are those of linux/bpf.h, which musl lacks.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "bpf.h"
#include "dns.h"

enum { MAP_TYPE_SOCKMAP = 15, PROG_TYPE_SK_LOOKUP = 30, ATTACH_SK_LOOKUP = 36, PSEUDO_MAP_FD = 1, SK_PASS = 1 };
enum { MAP_LOOKUP_ELEM = 1, SK_RELEASE = 86, SK_ASSIGN = 124 };
/* Offsets in `struct bpf_sk_lookup`. */
enum { PROTOCOL = 12, LOCAL_IP4 = 40, LOCAL_PORT = 60 };

static bool add_socket(int map, uint32_t protocol, uint64_t fd) {
    uint64_t update[] = {map, (uintptr_t)&protocol, (uintptr_t)&fd, 0};
    return !syscall(SYS_bpf, MAP_UPDATE_ELEM, update, sizeof update);
}

static int load_program(int map, in_addr_t address, int port) {
    const struct instruction program[] = {
        /* if (lookup->local_port == port && lookup->local_ip4 == address) */
        {LOAD_32, 2, 1, LOCAL_PORT, 0},
        {SKIP_IF_UNEQUAL_32, 2, 0, 18, port},
        {LOAD_32, 2, 1, LOCAL_IP4, 0},
        {SKIP_IF_UNEQUAL_32, 2, 0, 16, address},
        /* if ((socket = map[lookup->protocol])) */
        {MOVE, 6, 1, 0, 0},
        {LOAD_32, 2, 1, PROTOCOL, 0},
        {STORE_32, 10, 2, -4, 0},
        {MOVE, 2, 10, 0, 0},
        {ADD_CONSTANT, 2, 0, 0, -4},
        {LOAD_CONSTANT_64, 1, PSEUDO_MAP_FD, 0, map},
        {0, 0, 0, 0, 0},
        {CALL, 0, 0, 0, MAP_LOOKUP_ELEM},
        {SKIP_IF_EQUAL, 0, 0, 7, 0},
        /* sk_assign(lookup, socket, 0), sk_release(socket); */
        {MOVE, 7, 0, 0, 0},
        {MOVE, 1, 6, 0, 0},
        {MOVE, 2, 7, 0, 0},
        {MOVE_CONSTANT, 3, 0, 0, 0},
        {CALL, 0, 0, 0, SK_ASSIGN},
        {MOVE, 1, 7, 0, 0},
        {CALL, 0, 0, 0, SK_RELEASE},
        /* return SK_PASS; */
        {MOVE_CONSTANT, 0, 0, 0, SK_PASS},
        {EXIT, 0, 0, 0, 0},
    };
    return load_bpf(PROG_TYPE_SK_LOOKUP, ATTACH_SK_LOOKUP, program, sizeof program);
}

bool redirect_port(in_addr_t address, int port, int udp, int tcp) {
    uint32_t create[] = {MAP_TYPE_SOCKMAP, sizeof(uint32_t), sizeof(uint64_t), IPPROTO_UDP + 1};
    int map = syscall(SYS_bpf, MAP_CREATE, create, sizeof create);
    if (map < 0 || !add_socket(map, IPPROTO_UDP, udp) || !add_socket(map, IPPROTO_TCP, tcp)) return false;
    uint32_t link[] = {load_program(map, address, port), open("/proc/self/ns/net", O_RDONLY | O_CLOEXEC), ATTACH_SK_LOOKUP, 0};
    /* The descriptors of the map and the link stay open. */
    return syscall(SYS_bpf, LINK_CREATE, link, sizeof link) >= 0;
}
