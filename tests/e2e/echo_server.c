/* Answers TCP port 80 and UDP port 5300 with the client's address. The UDP socket is bound to the wildcard and unconnected.
 * A datagram "to ADDRESS PORT" makes it send "hello" there from the same socket. With an argument, it listens only on IPv4.
 * The variable ADDRESS replaces the wildcard. `ask HOST` prints what such a server answers to a connected UDP socket. */
#include <netdb.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

static int family;

static struct addrinfo *parse(const char *host, const char *port) {
    struct addrinfo hints = {.ai_family = family, .ai_flags = AI_PASSIVE | AI_V4MAPPED}, *found;
    getaddrinfo(host, port, &hints, &found);
    return found;
}

static int bound(int kind, const char *port) {
    struct addrinfo *own = parse(getenv("ADDRESS"), port);
    int fd = socket(family, kind, 0);
    bind(fd, own->ai_addr, own->ai_addrlen);
    listen(fd, 64);
    return fd;
}

static int ask(const char *host) {
    char data[128];
    struct addrinfo *to = parse(host, "5300");
    int fd = socket(family, SOCK_DGRAM, 0);
    if (connect(fd, to->ai_addr, to->ai_addrlen) || send(fd, "?", 1, 0) < 0) return 1;
    ssize_t size = poll(&(struct pollfd){fd, POLLIN}, 1, 5000) ? recv(fd, data, sizeof data, 0) : -1;
    return size < 0 || write(1, data, size) < 0;
}

int main(int count, char **arguments) {
    family = count > 1 ? AF_INET : AF_INET6;
    if (count > 2) return ask(arguments[2]);
    int udp = bound(SOCK_DGRAM, "5300"), tcp = bound(SOCK_STREAM, "80");
    for (struct pollfd both[] = {{udp, POLLIN}, {tcp, POLLIN}}; poll(both, 2, -1);) {
        struct sockaddr_storage storage;
        struct sockaddr *peer = (struct sockaddr *)&storage;
        socklen_t size = sizeof storage;
        char data[8192] = "", name[64], host[64], port[8];
        int client = both[0].revents ? -1 : accept(tcp, peer, &size);
        ssize_t length = client < 0 ? recvfrom(udp, data, sizeof data - 1, 0, peer, &size) : 0;
        getnameinfo(peer, size, name, sizeof name, NULL, 0, NI_NUMERICHOST);
        if (sscanf(data, "to %63s %7s", host, port) == 2) {
            struct addrinfo *to = parse(host, port);
            sendto(udp, "hello", 5, 0, to->ai_addr, to->ai_addrlen);
        } else if (client < 0) {
            sendto(udp, data, sprintf(data, "%s %zd", name, length), 0, peer, size);
        } else {
            send(client, name, strlen(name), MSG_NOSIGNAL);
            close(client);
        }
    }
}
