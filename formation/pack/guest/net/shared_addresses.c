/* Lets an app's service bind the address of its first interface, or the mesh address that its name has. Docker has only one.
 *
 * A TCP server on either address serves both, from the moment that it listens. A UDP server on the first interface also serves
 * the mesh. The kernel has no hook that can record a UDP socket, so the agent looks for those, and loads nothing until it has one.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mount.h>
#include <sys/stat.h>

#include "bpf.h"
#include "router.h"
#include "sockets.h"

enum { PROG_TYPE_SOCK_ADDR = 18, ATTACH_UDP4_SENDMSG = 14, TCP_LISTEN_CB = 11, SOCK_HASH_UPDATE = 70 };
/* Offsets in `struct bpf_sock_addr`. */
enum { DESTINATION_IP4 = 4, SOURCE_IP4 = 40 };
/* Further ports are served only on the address that they are bound to. */
enum { LISTENER_COUNT_MAX = 1024 };

static uint32_t first, named, mesh_mask;
static int udp_map = -1;

uint32_t shared_address(void) {
    static bool is_read;
    if (is_read) return named;
    is_read = true;
    /* The nodes of all versions write this file for an app's services. Other VMs do not pay for loading the programs. */
    if (access(in_home("vm/expose"), F_OK) || is_app_vm()) return 0;
    char address[INET_ADDRSTRLEN], *line = read_file(home, "/vm/mesh_ipv4", &(size_t){0});
    unsigned length;
    if (line && sscanf(line, "%15s %*[^/]/%u", address, &length) == 2) {
        first = configured_address("/vm/address");
        named = inet_addr(address);
        mesh_mask = htonl(UINT32_MAX << (32 - length));
    }
    free(line);
    return named;
}

/* ---- TCP */

/* The kernel removes a socket from the map when it closes. */
static bool record_listeners(int map) {
    const struct statement program[] = {
        /* if (ops->op == TCP_LISTEN_CB && (ops->local_ip4 == first || ops->local_ip4 == named)) */
        LOAD_32(R2, R1, OPS_OPERATION),
        JUMP_IF_UNEQUAL_32(R2, TCP_LISTEN_CB, "done"),
        LOAD_32(R2, R1, OPS_LOCAL_IP4),
        JUMP_IF_EQUAL_32(R2, first, "record"),
        JUMP_IF_UNEQUAL_32(R2, named, "done"),
        LABEL("record"),
        /* map[ops->local_port] = the socket; */
        LOAD_32(R2, R1, OPS_LOCAL_PORT),
        STORE_32(STACK, -4, R2),
        LOAD_MAP(R2, map),
        MOVE(R3, STACK),
        ADD_CONSTANT(R3, -4),
        MOVE_CONSTANT(R4, 0),
        CALL(SOCK_HASH_UPDATE),
        LABEL("done"),
        RETURN(1),
    };
    return attach_to_guest(PROG_TYPE_SOCK_OPS, ATTACH_SOCK_OPS, program, sizeof program);
}

/* Keep a redirection after this process has ended. */
static bool pin(int link) {
    if (mkdir(in_home("pins"), 0700) || mount("bpf", in_home("pins"), "bpf", 0, NULL)) return false;
    uint64_t request[] = {(uintptr_t)in_home("pins/listeners"), link};
    return !syscall(SYS_bpf, OBJ_PIN, request, sizeof request);
}

bool share_listeners(void) {
    if (!shared_address()) return true;
    const struct statement condition[] = {
        /* if (lookup->protocol == IPPROTO_TCP && (lookup->local_ip4 == first || lookup->local_ip4 == named)) */
        LOAD_32(R2, R1, PROTOCOL),
        JUMP_IF_UNEQUAL_32(R2, IPPROTO_TCP, NOT_REDIRECTED),
        LOAD_32(R2, R1, LOCAL_IP4),
        JUMP_IF_EQUAL_32(R2, first, "redirect"),
        JUMP_IF_UNEQUAL_32(R2, named, NOT_REDIRECTED),
        LABEL("redirect"),
    };
    /* Go listens with Multipath TCP if it can, and the map cannot take such a socket. */
    write_text("/proc/sys/net/mptcp/enabled", "0");
    int map = create_socket_map(MAP_TYPE_SOCKHASH, LISTENER_COUNT_MAX);
    int link = map >= 0 && record_listeners(map) ? redirect(condition, sizeof condition, map, LOCAL_PORT) : -1;
    return link >= 0 && (is_sub_guest() || pin(link));
}

/* ---- UDP */

static bool redirect_datagrams(void) {
    const struct statement condition[] = {
        /* if (lookup->protocol == IPPROTO_UDP && lookup->local_ip4 == named && lookup->remote_ip4 is in the mesh) */
        LOAD_32(R2, R1, PROTOCOL),
        JUMP_IF_UNEQUAL_32(R2, IPPROTO_UDP, NOT_REDIRECTED),
        LOAD_32(R2, R1, LOCAL_IP4),
        JUMP_IF_UNEQUAL_32(R2, named, NOT_REDIRECTED),
        LOAD_32(R2, R1, REMOTE_IP4),
        AND_CONSTANT_32(R2, mesh_mask),
        JUMP_IF_UNEQUAL_32(R2, named & mesh_mask, NOT_REDIRECTED),
    };
    return redirect(condition, sizeof condition, udp_map, LOCAL_PORT) >= 0;
}

static bool rewrite_replies(void) {
    const struct statement program[] = {
        /* if (message->source == first && message->destination is in the mesh) */
        LOAD_32(R2, R1, SOURCE_IP4),
        JUMP_IF_UNEQUAL_32(R2, first, "done"),
        LOAD_32(R2, R1, DESTINATION_IP4),
        AND_CONSTANT_32(R2, mesh_mask),
        JUMP_IF_UNEQUAL_32(R2, named & mesh_mask, "done"),
        /* message->source = named; */
        MOVE_CONSTANT(R2, named),
        STORE_32(R1, SOURCE_IP4, R2),
        LABEL("done"),
        RETURN(1),
    };
    return attach_to_guest(PROG_TYPE_SOCK_ADDR, ATTACH_UDP4_SENDMSG, program, sizeof program);
}

static void record_udp_socket(int fd) {
    union {
        struct sockaddr any;
        struct sockaddr_in ipv4;
        struct sockaddr_in6 ipv6;
    } own;
    if (socket_option(fd, SO_PROTOCOL) != IPPROTO_UDP || !getpeername(fd, &own.any, &(socklen_t){sizeof own})) return;
    if (getsockname(fd, &own.any, &(socklen_t){sizeof own})) return;
    bool is_mapped_ipv4 = own.any.sa_family == AF_INET6 && IN6_IS_ADDR_V4MAPPED(&own.ipv6.sin6_addr);
    if (!is_mapped_ipv4 && own.any.sa_family != AF_INET) return;
    uint32_t address = is_mapped_ipv4 ? own.ipv6.sin6_addr.s6_addr32[3] : own.ipv4.sin_addr.s_addr;
    /* Name and time servers have a socket for each address. */
    if (address == first || address == named) add_socket(udp_map, ntohs(own.ipv4.sin_port), fd, address == named ? REPLACE : KEEP);
}

void share_udp_sockets(void) {
    static unsigned long known;
    unsigned long found = shared_address() ? identify_udp_sockets(first) : 0;
    if (!found || found == known) return;
    known = found;
    if (udp_map < 0) {
        udp_map = create_socket_map(MAP_TYPE_SOCKHASH, LISTENER_COUNT_MAX);
        if (udp_map < 0 || !rewrite_replies() || !redirect_datagrams())
            report("note %s", failure_of("cannot serve UDP under", "the service's name"));
    }
    visit_sockets(record_udp_socket);
}
