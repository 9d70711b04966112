/* Finds the guest's sockets, in the kernel's tables and among the descriptors of its processes. */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <dirent.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "../on_host/on_host.h"
#include "sockets.h"

enum {
    /* Per process. A server opens its listeners before its connections, so they have low numbers. */
    SOCKET_COUNT_MAX = 256,
    SYS_PIDFD_OPEN = 434,
    SYS_PIDFD_GETFD = 438,
};

/* ---- the tables in /proc/net */

static unsigned long sum_inodes(const char *path, uint32_t wanted) {
    char line[256], digits[33];
    unsigned long inode, sum = 0;
    FILE *file = fopen(path, "re");
    for (unsigned state, left = TABLE_ROW_COUNT_MAX; file && left && fgets(line, sizeof line, file); left--) {
        uint32_t address[4] = {0};
        if (sscanf(line, " %*d: %32[0-9A-F]:%*x %*s %x %*s %*s %*s %*s %*s %lu", digits, &state, &inode) != 3) continue;
        sscanf(digits, "%8x%8x%8x%8x", address, address + 1, address + 2, address + 3);
        if (state == UDP_UNCONNECTED_STATE && address[is_mapped(address) ? 3 : 0] == wanted) sum += inode;
    }
    if (file) fclose(file);
    return sum;
}

unsigned long identify_udp_sockets(uint32_t address) {
    return sum_inodes("/proc/net/udp", address) + sum_inodes("/proc/net/udp6", address);
}

static void find_clients_in(const char *path, int family, client_visitor *found) {
    char line[256], digits[33], text[INET6_ADDRSTRLEN];
    uint8_t served[(UINT16_MAX + 1) / 8] = {0};
    unsigned port, state;
    unsigned long inode;
    FILE *file = fopen(path, "re");
    while (file && fgets(line, sizeof line, file)) {
        uint32_t address[4] = {0};
        if (sscanf(line, " %*d: %*[0-9A-F]:%4x %32[0-9A-F]:%*x %x %*s %*s %*s %*s %*s %lu", &port, digits, &state, &inode) != 4)
            continue;
        if (state == TCP_LISTEN_STATE) served[port / 8] |= 1 << port % 8;
        if (state != TCP_ESTABLISHED_STATE || !(served[port / 8] & 1 << port % 8)) continue;
        sscanf(digits, "%8x%8x%8x%8x", address, address + 1, address + 2, address + 3);
        inet_ntop(is_mapped(address) ? AF_INET : family, is_mapped(address) ? address + 3 : address, text, sizeof text);
        if (strcmp(text, "::1") && strncmp(text, "127.", 4)) found(text, inode);
    }
    if (file) fclose(file);
}

void find_clients(client_visitor *found) {
    find_clients_in("/proc/net/tcp", AF_INET, found);
    find_clients_in("/proc/net/tcp6", AF_INET6, found);
}

/* ---- the descriptors of processes */

int socket_option(int fd, int name) {
    int value = 0;
    getsockopt(fd, SOL_SOCKET, name, &value, &(socklen_t){sizeof value});
    return value;
}

static void visit_process(pid_t pid, void (*visit)(int fd)) {
    char path[32], kind[sizeof "socket:" - 1];
    snprintf(path, sizeof path, "/proc/%d/fd", pid);
    DIR *directory = opendir(path);
    if (!directory) return;
    int process = syscall(SYS_PIDFD_OPEN, pid, 0), socket_count = 0;
    for (struct dirent *entry; socket_count < SOCKET_COUNT_MAX && (entry = readdir(directory));) {
        /* Only sockets are copied, because closing a file can block. */
        if (readlinkat(dirfd(directory), entry->d_name, kind, sizeof kind) != sizeof kind) continue;
        if (memcmp(kind, "socket:", sizeof kind)) continue;
        socket_count++;
        int copy = syscall(SYS_PIDFD_GETFD, process, atoi(entry->d_name), 0);
        visit(copy);
        close(copy);
    }
    close(process);
    closedir(directory);
}

void visit_sockets(void (*visit)(int fd)) {
    DIR *directory = opendir("/proc");
    if (!directory) return;
    for (struct dirent *entry; (entry = readdir(directory));) {
        pid_t pid = atoi(entry->d_name);
        /* Kernel threads, which are most of the list, have no session. */
        if (pid > 0 && (is_on_host() ? is_own_process(pid) : getsid(pid) > 0)) visit_process(pid, visit);
    }
    closedir(directory);
}
