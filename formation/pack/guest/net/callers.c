/* Finds out which containers try to reach anything outside their app VM.
 *
 * `agent router watch` leaves a process behind that notes their addresses in a file, for as long as that file exists.
 * `agent router callers` prints and removes the file. Its status is 1 if nothing has watched all the time.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <fcntl.h>
#include <net/ethernet.h>
#include <net/if.h>
#include <netinet/icmp6.h>
#include <netinet/ip_icmp.h>
#include <netinet/tcp.h>
#include <netpacket/packet.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

#include "router.h"

#define CALLERS ROUTER_DIRECTORY "/callers"

enum {
    /* A watch that nobody has ended must not slow the app's traffic down for long. */
    PACKET_COUNT_MAX = 100 * 1000,
    LIST_SIZE_MAX = 16 * 1024,
    /* The longest IP header, and a TCP header. */
    HEAD_SIZE = 80,
    IPV4_PROTOCOL_AT = 9,
    IPV4_SOURCE_AT = 12,
    IPV6_PROTOCOL_AT = 6,
    IPV6_SOURCE_AT = 8,
    IPV6_HEAD_SIZE = 40,
    TCP_FLAGS_AT = 13,
    CHECK_INTERVAL_S = 1,
};

static bool is_call(uint8_t protocol, const uint8_t *payload) {
    if (protocol == IPPROTO_TCP) return (payload[TCP_FLAGS_AT] & (TH_SYN | TH_ACK)) == TH_SYN;
    if (protocol == IPPROTO_ICMP) return *payload == ICMP_ECHO;
    if (protocol == IPPROTO_ICMPV6) return *payload == ICMP6_ECHO_REQUEST;
    return protocol == IPPROTO_UDP;
}

/* The source of a packet that begins an exchange, or NULL. */
static const char *caller_of(const uint8_t *packet, uint16_t ether_type) {
    static char text[INET6_ADDRSTRLEN];
    if (ether_type == ETHERTYPE_IP && is_call(packet[IPV4_PROTOCOL_AT], packet + (*packet & 0x0F) * 4))
        return inet_ntop(AF_INET, packet + IPV4_SOURCE_AT, text, sizeof text);
    if (ether_type == ETHERTYPE_IPV6 && is_call(packet[IPV6_PROTOCOL_AT], packet + IPV6_HEAD_SIZE))
        return inet_ntop(AF_INET6, packet + IPV6_SOURCE_AT, text, sizeof text);
    return NULL;
}

/* Returns false if the list cannot take it. */
static bool note_caller(int file, const char *address) {
    static char list[LIST_SIZE_MAX] = "\n";
    char line[INET6_ADDRSTRLEN + 2];
    int size = snprintf(line, sizeof line, "\n%s\n", address) - 1;
    if (strstr(list, line)) return true;
    if (strlen(list) + size >= sizeof list) return false;
    strcat(list, line + 1);
    return write(file, line + 1, size) == size;
}

static void watch(int packets, int file) {
    int uplinks[] = {if_nametoindex("eth0"), if_nametoindex("eth1")};
    struct stat status;
    for (int left = PACKET_COUNT_MAX; left;) {
        uint8_t packet[HEAD_SIZE] = {0};
        struct sockaddr_ll place;
        ssize_t size = recvfrom(packets, packet, sizeof packet, 0, (struct sockaddr *)&place, &(socklen_t){sizeof place});
        if (fstat(file, &status) || !status.st_nlink) return;
        if (size < 0) continue;
        left--;
        if (place.sll_pkttype != PACKET_OUTGOING || (place.sll_ifindex != uplinks[0] && place.sll_ifindex != uplinks[1])) continue;
        const char *caller = caller_of(packet, ntohs(place.sll_protocol));
        if (caller && !note_caller(file, caller)) break;
    }
    unlink(CALLERS);
}

int watch_callers(void) {
    int packets = socket(AF_PACKET, SOCK_DGRAM, htons(ETH_P_ALL));
    unlink(CALLERS);
    int file = packets < 0 ? -1 : open(CALLERS, O_WRONLY | O_CREAT | O_EXCL, 0600);
    pid_t child = file < 0 ? -1 : fork();
    if (child < 0) return unlink(CALLERS), 1;
    if (child) return 0;
    setsid();
    for (int fd = 0; fd < 3; fd++) close(fd);
    set_oom_score("-1000");
    setsockopt(packets, SOL_SOCKET, SO_RCVTIMEO, &(struct timeval){.tv_sec = CHECK_INTERVAL_S}, sizeof(struct timeval));
    watch(packets, file);
    _exit(0);
}

int print_callers(void) {
    const char *list = read_file(CALLERS, "", &(size_t){0});
    if (!list || unlink(CALLERS)) return 1;
    return fputs(list, stdout) < 0;
}
