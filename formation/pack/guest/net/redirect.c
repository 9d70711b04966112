/* Gives arriving packets to sockets that are bound to another port or address.
 *
 * Docker uses NAT for this, which would need several kernel modules and connection tracking. A socket lookup program needs
 * neither. Source: Linux, Documentation/bpf/prog_sk_lookup.rst. The constants are those of linux/bpf.h, which musl lacks.
 * A redirection lasts until its descriptors close, so they stay open.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "bpf.h"
#include "dns.h"
#include "router.h"

enum { PROG_TYPE_SK_LOOKUP = 30, ATTACH_SK_LOOKUP = 36, SK_PASS = 1, ALLOW_MULTI = 2 };
enum { MAP_LOOKUP_ELEM = 1, SK_RELEASE = 86, SK_ASSIGN = 124 };

/* Any unused directory. /sys/fs/cgroup may be the service's. */
#define CGROUPS "/sys/fs/bpf"
#define MOUNTED_CGROUPS RUNTIME "/formation/cgroup"

static int open_root_cgroup(void) {
    /* A further mount would reset the options with which an app VM has mounted the cgroups. */
    if (!access(MOUNTED_CGROUPS "/cgroup.procs", F_OK)) return open(MOUNTED_CGROUPS, O_RDONLY | O_CLOEXEC);
    /* The program stays attached to the root cgroup without the mount. */
    if (mount("cgroup2", CGROUPS, "cgroup2", 0, NULL)) return -1;
    int root = open(CGROUPS, O_RDONLY | O_CLOEXEC);
    umount2(CGROUPS, MNT_DETACH);
    return root;
}

bool attach_to_guest(uint32_t type, uint32_t attach_type, const struct statement *program, size_t size) {
    int root = open_root_cgroup(), loaded = load_bpf(type, attach_type, program, size);
    uint32_t attach[] = {root, loaded, attach_type, ALLOW_MULTI};
    bool is_attached = loaded >= 0 && !syscall(SYS_bpf, PROG_ATTACH, attach, sizeof attach);
    shut(&root);
    shut(&loaded);
    return is_attached;
}

int create_socket_map(uint32_t type, uint32_t count_max) {
    uint32_t create[] = {type, sizeof(uint32_t), sizeof(uint64_t), count_max};
    return syscall(SYS_bpf, MAP_CREATE, create, sizeof create);
}

bool add_socket(int map, uint32_t key, uint64_t fd, enum existing existing) {
    uint64_t update[] = {map, (uintptr_t)&key, (uintptr_t)&fd, existing};
    return !syscall(SYS_bpf, MAP_UPDATE_ELEM, update, sizeof update);
}

static int attach_to_namespace(int program) {
    int target = program < 0 ? -1 : open("/proc/self/ns/net", O_RDONLY | O_CLOEXEC);
    uint32_t create[] = {program, target, ATTACH_SK_LOOKUP, 0};
    int link = target < 0 ? -1 : syscall(SYS_bpf, LINK_CREATE, create, sizeof create);
    shut(&target);
    return link;
}

int redirect(const struct statement *condition, size_t size, int map, int key_offset) {
    const struct statement assignment[] = {
        /* if ((socket = map[lookup->key])) */
        MOVE(R6, R1),
        LOAD_32(R2, R1, key_offset),
        STORE_32(STACK, -4, R2),
        MOVE(R2, STACK),
        ADD_CONSTANT(R2, -4),
        LOAD_MAP(R1, map),
        CALL(MAP_LOOKUP_ELEM),
        JUMP_IF_EQUAL(R0, 0, NOT_REDIRECTED),
        /* sk_assign(lookup, socket, 0), sk_release(socket); */
        MOVE(R7, R0),
        MOVE(R1, R6),
        MOVE(R2, R7),
        MOVE_CONSTANT(R3, 0),
        CALL(SK_ASSIGN),
        MOVE(R1, R7),
        CALL(SK_RELEASE),
        LABEL(NOT_REDIRECTED),
        RETURN(SK_PASS),
    };
    struct statement program[(size + sizeof assignment) / sizeof *assignment];
    memcpy(mempcpy(program, condition, size), assignment, sizeof assignment);
    return attach_to_namespace(load_bpf(PROG_TYPE_SK_LOOKUP, ATTACH_SK_LOOKUP, program, sizeof program));
}

bool redirect_port(in_addr_t address, int port, int udp, int tcp) {
    const struct statement condition[] = {
        /* if (lookup->local_port == port && lookup->local_ip4 == address) */
        LOAD_32(R2, R1, LOCAL_PORT),
        JUMP_IF_UNEQUAL_32(R2, port, NOT_REDIRECTED),
        LOAD_32(R2, R1, LOCAL_IP4),
        JUMP_IF_UNEQUAL_32(R2, address, NOT_REDIRECTED),
    };
    int map = create_socket_map(MAP_TYPE_SOCKMAP, IPPROTO_UDP + 1);
    if (map < 0 || !add_socket(map, IPPROTO_UDP, udp, REPLACE) || !add_socket(map, IPPROTO_TCP, tcp, REPLACE)) return false;
    return redirect(condition, sizeof condition, map, PROTOCOL) >= 0;
}
