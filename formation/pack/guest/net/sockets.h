/* Finds the guest's sockets. */
#ifndef SOCKETS_H
#define SOCKETS_H

#include <arpa/inet.h>
#include <stdbool.h>
#include <stdint.h>

enum {
    /* For each table in /proc/net. A media server opens many UDP ports. */
    TABLE_ROW_COUNT_MAX = 1000,
    TCP_ESTABLISHED_STATE = 0x01,
    TCP_LISTEN_STATE = 0x0A,
    UDP_UNCONNECTED_STATE = 0x07,
};

/* Whether an IPv6 address stands for the IPv4 address in its last word. */
static inline bool is_mapped(const uint32_t address[4]) { return !address[0] && !address[1] && address[2] == htonl(0xFFFF); }

/* Takes a connection's remote address, and its socket's inode: 0 until it has been accepted. */
typedef void client_visitor(const char *address, unsigned long inode);
/* Pass on each open TCP connection to a listener, except on the loopback interface. */
void find_clients(client_visitor *found);
/* A number that changes with the unconnected UDP sockets on this address; 0 if there are none. */
unsigned long identify_udp_sockets(uint32_t address);
/* Pass on a copy of each socket of each process. */
void visit_sockets(void (*visit)(int fd));
int socket_option(int fd, int name);

#endif
