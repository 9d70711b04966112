/* Gives arriving packets to sockets that are bound to another port or address.
 *
 * Docker uses NAT for this, which would need several kernel modules and connection tracking. A socket lookup program needs
 * neither. Source: Linux, Documentation/bpf/prog_sk_lookup.rst. The constants are those of linux/bpf.h, which musl lacks.
 * A redirection lasts until its descriptors close, so they stay open.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "bpf.h"
#include "dns.h"
#include "router.h"

enum { MAP_TYPE_SOCKMAP = 15, MAP_TYPE_SOCKHASH = 18, PROG_TYPE_SK_LOOKUP = 30, ATTACH_SK_LOOKUP = 36 };
enum { PSEUDO_MAP_FD = 1, SK_PASS = 1, TCP_LISTEN_CB = 11 };
enum { MAP_LOOKUP_ELEM = 1, SOCK_HASH_UPDATE = 70, SK_RELEASE = 86, SK_ASSIGN = 124 };
/* Offsets in `struct bpf_sk_lookup`. */
enum { PROTOCOL = 12, LOCAL_IP4 = 40, LOCAL_PORT = 60 };
enum {
    /* The instructions that the last one of a condition skips to leave a packet alone. */
    ASSIGNMENT_LENGTH = 16,
    /* Further ports of a container accept connections only on the address that they are bound to. */
    LISTENER_COUNT_MAX = 1024,
};

static int create_socket_map(uint32_t type, uint32_t count_max) {
    uint32_t create[] = {type, sizeof(uint32_t), sizeof(uint64_t), count_max};
    return syscall(SYS_bpf, MAP_CREATE, create, sizeof create);
}

static bool add_socket(int map, uint32_t protocol, uint64_t fd) {
    uint64_t update[] = {map, (uintptr_t)&protocol, (uintptr_t)&fd, 0};
    return !syscall(SYS_bpf, MAP_UPDATE_ELEM, update, sizeof update);
}

static bool attach(int program, const char *path, uint32_t attach_type) {
    int target = program < 0 ? -1 : open(path, O_RDONLY | O_CLOEXEC);
    uint32_t link[] = {program, target, attach_type, 0};
    bool is_attached = target >= 0 && syscall(SYS_bpf, LINK_CREATE, link, sizeof link) >= 0;
    shut(&target);
    return is_attached;
}

/* Give the packets that pass a condition to the socket whose key is the field at `key_offset`. */
static bool redirect(const struct instruction *condition, size_t size, int map, int key_offset) {
    const struct instruction assignment[] = {
        /* if ((socket = map[lookup->key])) */
        {MOVE, 6, 1, 0, 0},
        {LOAD_32, 2, 1, key_offset, 0},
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
    struct instruction program[(size + sizeof assignment) / sizeof *assignment];
    memcpy(mempcpy(program, condition, size), assignment, sizeof assignment);
    return attach(load_bpf(PROG_TYPE_SK_LOOKUP, ATTACH_SK_LOOKUP, program, sizeof program), "/proc/self/ns/net", ATTACH_SK_LOOKUP);
}

bool redirect_port(in_addr_t address, int port, int udp, int tcp) {
    const struct instruction condition[] = {
        /* if (lookup->local_port == port && lookup->local_ip4 == address) */
        {LOAD_32, 2, 1, LOCAL_PORT, 0},
        {SKIP_IF_UNEQUAL_32, 2, 0, 2 + ASSIGNMENT_LENGTH, port},
        {LOAD_32, 2, 1, LOCAL_IP4, 0},
        {SKIP_IF_UNEQUAL_32, 2, 0, ASSIGNMENT_LENGTH, address},
    };
    int map = create_socket_map(MAP_TYPE_SOCKMAP, IPPROTO_UDP + 1);
    if (map < 0 || !add_socket(map, IPPROTO_UDP, udp) || !add_socket(map, IPPROTO_TCP, tcp)) return false;
    return redirect(condition, sizeof condition, map, PROTOCOL);
}

/* The kernel removes a socket from the map when it closes. */
static bool record_listeners(const char *cgroup, int map, uint32_t first, uint32_t second) {
    const struct instruction program[] = {
        /* if (ops->op == TCP_LISTEN_CB && (ops->local_ip4 == first || ops->local_ip4 == second)) */
        {LOAD_32, 2, 1, OPS_OPERATION, 0},
        {SKIP_IF_UNEQUAL_32, 2, 0, 11, TCP_LISTEN_CB},
        {LOAD_32, 2, 1, OPS_LOCAL_IP4, 0},
        {SKIP_IF_EQUAL_32, 2, 0, 1, first},
        {SKIP_IF_UNEQUAL_32, 2, 0, 8, second},
        /* map[ops->local_port] = the socket; */
        {LOAD_32, 2, 1, OPS_LOCAL_PORT, 0},
        {STORE_32, 10, 2, -4, 0},
        {LOAD_CONSTANT_64, 2, PSEUDO_MAP_FD, 0, map},
        {0, 0, 0, 0, 0},
        {MOVE, 3, 10, 0, 0},
        {ADD_CONSTANT, 3, 0, 0, -4},
        {MOVE_CONSTANT, 4, 0, 0, 0},
        {CALL, 0, 0, 0, SOCK_HASH_UPDATE},
        /* return 1; */
        {MOVE_CONSTANT, 0, 0, 0, 1},
        {EXIT, 0, 0, 0, 0},
    };
    return attach(load_bpf(PROG_TYPE_SOCK_OPS, ATTACH_SOCK_OPS, program, sizeof program), cgroup, ATTACH_SOCK_OPS);
}

bool share_listeners(const char *cgroup, uint32_t first, uint32_t second) {
    const struct instruction condition[] = {
        /* if (lookup->protocol == IPPROTO_TCP && (lookup->local_ip4 == first || lookup->local_ip4 == second)) */
        {LOAD_32, 2, 1, PROTOCOL, 0},
        {SKIP_IF_UNEQUAL_32, 2, 0, 3 + ASSIGNMENT_LENGTH, IPPROTO_TCP},
        {LOAD_32, 2, 1, LOCAL_IP4, 0},
        {SKIP_IF_EQUAL_32, 2, 0, 1, first},
        {SKIP_IF_UNEQUAL_32, 2, 0, ASSIGNMENT_LENGTH, second},
    };
    int map = create_socket_map(MAP_TYPE_SOCKHASH, LISTENER_COUNT_MAX);
    return map >= 0 && record_listeners(cgroup, map, first, second) && redirect(condition, sizeof condition, map, LOCAL_PORT);
}
