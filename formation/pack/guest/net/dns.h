/* The interfaces between the source files of the guest's resolver. */
#ifndef DNS_H
#define DNS_H

#include <netinet/in.h>
#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define RESOLVER_ADDRESS "127.0.0.11"

/* RFC 1035 section 4.1.1. */
enum {
    DNS_PORT = 53,
    HEADER_SIZE = 12,
    /* The size that every client accepts over UDP. */
    PLAIN_SIZE_MAX = 512,
    /* In the header's third byte. */
    FLAG_RESPONSE = 0x80,
    FLAG_AUTHORITATIVE = 0x04,
    FLAG_TRUNCATED = 0x02,
    FLAG_RECURSION_DESIRED = 0x01,
    /* In its fourth byte. */
    FLAG_RECURSION_AVAILABLE = 0x80,
    CODE_OK = 0,
    CODE_FAILED = 2,
    CODE_NO_SUCH_NAME = 3,
    CODE_REFUSED = 5,
};

static inline int code_of(const uint8_t *answer) { return answer[3] & 0xF; }
/* Whether an answer describes the server and not the name, so that another server may do better. */
static inline bool is_failure(const uint8_t *answer) {
    return code_of(answer) != CODE_OK && code_of(answer) != CODE_NO_SUCH_NAME;
}

/* ---- answers.c. `end` is the result of `question_end`, and an `answer` to write has room for PLAIN_SIZE_MAX bytes. */

/* The offset after a message's only question; 0 if it is malformed. */
size_t question_end(const uint8_t *data, size_t size);
/* Whether only the node can answer a query. */
bool is_cluster_name(const uint8_t *query, size_t end);
/* Keep an answer of the node, or forget a name that no longer exists. */
void remember_answer(const uint8_t *answer, size_t size);
/* Write the last known answer. Returns its size, or 0 if the name is unknown. */
size_t recall_answer(const uint8_t *query, size_t end, uint8_t *answer);
/* Write an answer without records, and return its size. */
size_t empty_answer(const uint8_t *query, size_t end, int code, uint8_t *answer);

/* ---- local_names.c */

/* Write the answer for a name that this namespace has for a container. Returns its size, or 0 for any other name. */
size_t local_answer(unsigned number, const uint8_t *query, size_t end, uint8_t *answer);

/* ---- redirect.c */

/* Deliver what is sent to an address and port to two sockets that are bound elsewhere, while this process or a child lives.
 * The guest's own server can then still bind that port on 0.0.0.0. */
bool redirect_port(in_addr_t address, int port, int udp, int tcp);

#endif
