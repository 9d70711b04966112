/* `lookup NAME` prints the addresses that the C library finds. `lookup` alone becomes a DNS server on 0.0.0.0:53, as Pi-hole
 * is, and answers every A query with 192.0.2.99. */
#include <netdb.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

static int serve(void) {
    static const char RECORD[] = {0xC0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 192, 0, 2, 99};
    struct sockaddr_in any = {.sin_family = AF_INET, .sin_port = htons(53)}, client;
    int udp = socket(AF_INET, SOCK_DGRAM, 0), tcp = socket(AF_INET, SOCK_STREAM, 0);
    if (bind(udp, (void *)&any, sizeof any) || bind(tcp, (void *)&any, sizeof any) || listen(tcp, 1) || daemon(0, 0)) return 1;
    for (char data[1024];;) {
        ssize_t size = recvfrom(udp, data, 512, 0, (void *)&client, &(socklen_t){sizeof client});
        data[2] |= 0x80, data[3] = 0x80, data[7] = data[size - 3] == 1;
        memcpy(data + size, RECORD, sizeof RECORD);
        sendto(udp, data, size + data[7] * sizeof RECORD, 0, (void *)&client, sizeof client);
    }
}

int main(int count, char **arguments) {
    struct addrinfo *found;
    char text[NI_MAXHOST];
    if (count < 2) return serve();
    int error = getaddrinfo(arguments[1], NULL, &(struct addrinfo){.ai_socktype = SOCK_STREAM}, &found);
    /* A timeout gives EAI_AGAIN. */
    if (error) printf(error == EAI_NONAME ? "unknown" : "failed");
    for (; !error && found; found = found->ai_next)
        if (!getnameinfo(found->ai_addr, found->ai_addrlen, text, sizeof text, NULL, 0, NI_NUMERICHOST)) printf("%s ", text);
    return puts("") < 0;
}
