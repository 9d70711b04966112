/* Loads BPF programs. The constants are those of linux/bpf.h, which musl lacks. */
#ifndef BPF_H
#define BPF_H

#include <stdbool.h>
#include <stdint.h>
#include <sys/syscall.h>
#include <unistd.h>

#include "bpf/assembler.h"

enum { MAP_CREATE = 0, MAP_UPDATE_ELEM = 2, PROG_LOAD = 5, OBJ_PIN = 6, PROG_ATTACH = 8, LINK_CREATE = 28 };
enum { PROG_TYPE_SOCK_OPS = 13, ATTACH_SOCK_OPS = 3 };
enum { MAP_TYPE_SOCKMAP = 15, MAP_TYPE_SOCKHASH = 18 };
/* Offsets in `struct bpf_sk_lookup`. */
enum { PROTOCOL = 12, REMOTE_IP4 = 16, LOCAL_IP4 = 40, LOCAL_PORT = 60 };
/* Offsets in `struct bpf_sock_ops`. */
enum { OPS_OPERATION = 0, OPS_REPLY = 4, OPS_REMOTE_IP4 = 24, OPS_LOCAL_IP4 = 28, OPS_LOCAL_PORT = 68, OPS_IS_FULL_SOCKET = 72 };

static inline int load_bpf(uint32_t type, uint32_t attach_type, const struct statement *program, size_t size) {
    struct instruction instructions[size / sizeof *program];
    size_t count = assemble(program, size / sizeof *program, instructions);
    struct {
        uint32_t type, count;
        uint64_t program, license;
        uint32_t unused[11], attach_type;
    } load = {type, count, (uintptr_t)instructions, (uintptr_t)"", {0}, attach_type};
    return syscall(SYS_bpf, PROG_LOAD, &load, sizeof load);
}

/* ---- redirect.c */

/* The label to which a condition jumps to leave a packet alone. A packet that reaches the condition's end is redirected. */
#define NOT_REDIRECTED "not_redirected"

enum existing { REPLACE, KEEP };

/* Attach a program to the sockets of this guest or container, until that ends. */
bool attach_to_guest(uint32_t type, uint32_t attach_type, const struct statement *program, size_t size);
int create_socket_map(uint32_t type, uint32_t count_max);
bool add_socket(int map, uint32_t key, uint64_t fd, enum existing existing);
/* Give the packets that pass a condition to the socket whose key is the field at `key_offset`. Returns a descriptor, or -1. */
int redirect(const struct statement *condition, size_t size, int map, int key_offset);

#endif
