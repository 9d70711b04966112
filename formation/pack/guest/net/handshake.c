/* Keeps the kernel from repeating a SYN-ACK on the user-mode network.
 *
 * libslirp (4.7 to 4.9) empties a connection's buffers for each SYN-ACK, even a repeated one: see `tcp_mss` in its tcp_input.c.
 * The client's first bytes are then lost. Linux repeats a SYN-ACK after a second, if the backlog was full or the guest was busy.
 * This link loses no packets, so a socket operations program sets that timeout to its maximum.
 */
#define _GNU_SOURCE
#include "bpf.h"
#include "router.h"

enum { TIMEOUT_INIT = 1 };
/* TCP_RTO_MAX, at the 250 Hz of Debian's kernels. */
enum { TIMEOUT_JIFFIES = 120 * 250 };

bool send_syn_ack_once(uint32_t address, uint32_t mask) {
    const struct statement program[] = {
        /* if (ops->op == TIMEOUT_INIT && !ops->is_fullsock && (ops->local_ip4 & mask) == address) */
        LOAD_32(R2, R1, OPS_OPERATION),
        JUMP_IF_UNEQUAL_32(R2, TIMEOUT_INIT, "done"),
        LOAD_32(R2, R1, OPS_IS_FULL_SOCKET),
        JUMP_IF_UNEQUAL_32(R2, 0, "done"),
        LOAD_32(R2, R1, OPS_LOCAL_IP4),
        AND_CONSTANT_32(R2, mask),
        JUMP_IF_UNEQUAL_32(R2, address, "done"),
        /* if ((ops->remote_ip4 & mask) != address) */
        LOAD_32(R2, R1, OPS_REMOTE_IP4),
        AND_CONSTANT_32(R2, mask),
        JUMP_IF_EQUAL_32(R2, address, "done"),
        /* ops->reply = TIMEOUT_JIFFIES; */
        MOVE_CONSTANT(R2, TIMEOUT_JIFFIES),
        STORE_32(R1, OPS_REPLY, R2),
        LABEL("done"),
        RETURN(1),
    };
    return attach_to_guest(PROG_TYPE_SOCK_OPS, ATTACH_SOCK_OPS, program, sizeof program);
}
