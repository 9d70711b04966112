/* Carries the bytes between the host and a sub-guest's agent, as a program of the app VM's agent. */
#define _GNU_SOURCE
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include "container.h"

/* The backlog has the tunnels that were replaced while the sub-guest was starting. */
enum { BUFFER_SIZE = 32 * 1024, BACKLOG = 16, REASON_SIZE_MAX = 300 };

static struct sockaddr_un address_of(const char *id) {
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    snprintf(address.sun_path, sizeof address.sun_path, STATES "/%s/socket", id);
    return address;
}

int listen_for_tunnels(const char *id) {
    struct sockaddr_un address = address_of(id);
    int listener = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    unlink(address.sun_path);
    if (bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, BACKLOG)) shut(&listener);
    return listener;
}

/* Returns false at the end of `from`. Both sides always read, so writing may block. */
static bool pass_on(int from, int to) {
    static char data[BUFFER_SIZE];
    ssize_t size = read(from, data, sizeof data);
    for (ssize_t done = 0, piece; done < size && (piece = write(to, data + done, size - done)) > 0;) done += piece;
    return size > 0;
}

/* Returns whether the host is still there. */
static bool relay(int agent) {
    for (;;) {
        struct pollfd polls[] = {{agent, POLLIN, 0}, {0, POLLIN, 0}};
        poll(polls, 2, -1);
        if (polls[0].revents && !pass_on(agent, 1)) return true;
        if (polls[1].revents && !pass_on(0, agent)) return false;
    }
}

/* Before a handshake, the host takes a line of ASCII text as a status message. */
static void report_failure(const char *id) {
    char *reason = read_file(state_path(id, "failure"), "", &(size_t){0});
    if (!reason || !*reason) return;
    for (char *at = reason; *at; at++)
        if (*at < ' ' || *at > '~') *at = *at == '\n' ? ' ' : '?';
    printf("failed %.*s\n", REASON_SIZE_MAX, reason);
}

int run_tunnel(const char *id) {
    struct sockaddr_un address = address_of(id);
    pid_t earlier = lock_holder(id, TUNNEL_LOCK);
    if (earlier) kill(earlier, SIGKILL);
    take_lock(id, TUNNEL_LOCK, true);
    signal(SIGPIPE, SIG_IGN);
    /* The keeper holds the listener to its end. So the next connection reaches a restarted agent, or waits for that end. */
    for (;;) {
        int agent = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
        if (connect(agent, (struct sockaddr *)&address, sizeof address)) break;
        if (!relay(agent)) return 0;
        close(agent);
    }
    report_failure(id);
    return 0;
}
