/* Reads DNS messages, and keeps the node's last answers for the time that the node is down. No I/O.
 *
 * Only authoritative answers are kept: the node clears that flag on everything that it forwards. They never expire, because a
 * VM's address does not change, and an old answer is better than none (RFC 8767).
 */
#include <ctype.h>
#include <string.h>

#include "dns.h"

enum {
    /* Names and types that one guest uses; the least recently used answer gives way. */
    KEPT_COUNT_MAX = 256,
    NAME_SIZE_MAX = 255,
    LABEL_SIZE_MAX = 63,
    /* A question's type and class, and a record's type, class, TTL and data length. */
    QUESTION_TAIL_SIZE = 4,
    RECORD_HEAD_SIZE = 10,
    TYPE_NS = 2,
    TYPE_SOA = 6,
    TYPE_DS = 43,
    TYPE_DNSKEY = 48,
};

/* The default of node.dns_suffix, with the root label. */
static const uint8_t SUFFIX[] = "\011formation\010internal";

static struct kept {
    /* 0: this slot is free. */
    uint64_t used_at;
    size_t end, size;
    uint8_t data[PLAIN_SIZE_MAX];
} kept[KEPT_COUNT_MAX];
static size_t kept_count;
static uint64_t use_count;

static unsigned number_at(const uint8_t *data) { return data[0] << 8 | data[1]; }

static bool is_same_text(const uint8_t *one, const uint8_t *other, size_t size) {
    while (size && tolower(*one++) == tolower(*other++)) size--;
    return !size;
}

size_t question_end(const uint8_t *data, size_t size) {
    size_t at = HEADER_SIZE;
    if (size < HEADER_SIZE || number_at(data + 4) != 1) return 0;
    while (at < size && data[at] && data[at] <= LABEL_SIZE_MAX) at += 1 + data[at];
    if (at + 1 + QUESTION_TAIL_SIZE > size || data[at] || at + 1 - HEADER_SIZE > NAME_SIZE_MAX) return 0;
    return at + 1 + QUESTION_TAIL_SIZE;
}

static bool has_same_name(const uint8_t *one, const uint8_t *other, size_t end) {
    return is_same_text(one + HEADER_SIZE, other + HEADER_SIZE, end - HEADER_SIZE - QUESTION_TAIL_SIZE);
}

static bool has_same_type(const uint8_t *one, const uint8_t *other, size_t end) {
    return !memcmp(one + end - QUESTION_TAIL_SIZE, other + end - QUESTION_TAIL_SIZE, QUESTION_TAIL_SIZE);
}

bool is_cluster_name(const uint8_t *query, size_t end) {
    size_t root = end - QUESTION_TAIL_SIZE - 1;
    unsigned type = number_at(query + root + 1);
    /* A validating resolver asks for these types of top-level domains. */
    if (query[HEADER_SIZE] && HEADER_SIZE + 1u + query[HEADER_SIZE] == root)
        return type != TYPE_NS && type != TYPE_SOA && type != TYPE_DS && type != TYPE_DNSKEY;
    for (size_t at = HEADER_SIZE; at < root; at += 1 + query[at])
        if (root + 1 - at == sizeof SUFFIX) return is_same_text(query + at, SUFFIX, sizeof SUFFIX);
    return false;
}

/* The offset after the answer records, which start at `at`; 0 if they are malformed. */
static size_t answers_end(const uint8_t *data, size_t size, size_t at) {
    for (unsigned count = number_at(data + 6); count; count--) {
        while (at < size && data[at] && data[at] <= LABEL_SIZE_MAX) at += 1 + data[at];
        if (at >= size) return 0;
        /* A name ends with the root label, or with a pointer of two bytes. */
        at += (data[at] ? 2 : 1) + RECORD_HEAD_SIZE;
        if (at > size) return 0;
        at += number_at(data + at - 2);
    }
    return at <= size ? at : 0;
}

void remember_answer(const uint8_t *answer, size_t size) {
    size_t end = question_end(answer, size);
    if (!end || answer[2] & FLAG_TRUNCATED || is_failure(answer)) return;
    bool exists = answer[2] & FLAG_AUTHORITATIVE && code_of(answer) == CODE_OK;
    struct kept *oldest = NULL;
    for (struct kept *each = kept; each < kept + kept_count; each++) {
        if (each->end == end && has_same_name(each->data, answer, end) && (!exists || has_same_type(each->data, answer, end)))
            each->used_at = each->end = 0;
        if (!oldest || each->used_at < oldest->used_at) oldest = each;
    }
    /* Drop the other sections, so that the answer also suits a client without EDNS. */
    size = answers_end(answer, size, end);
    if (!exists || !size || size > PLAIN_SIZE_MAX) return;
    if (kept_count < KEPT_COUNT_MAX && (!oldest || oldest->used_at)) oldest = kept + kept_count++;
    *oldest = (struct kept){.used_at = ++use_count, .end = end, .size = size};
    memcpy(oldest->data, answer, size);
    memset(oldest->data + 8, 0, 4);
}

size_t empty_answer(const uint8_t *query, size_t end, int code, uint8_t *answer) {
    memcpy(answer, query, end);
    answer[2] = FLAG_RESPONSE | (query[2] & FLAG_RECURSION_DESIRED);
    answer[3] = FLAG_RECURSION_AVAILABLE | code;
    memset(answer + 6, 0, 6);
    return end;
}

size_t recall_answer(const uint8_t *query, size_t end, uint8_t *answer) {
    size_t size = 0;
    for (struct kept *each = kept; each < kept + kept_count; each++) {
        if (each->end != end || !has_same_name(each->data, query, end)) continue;
        /* The name exists. If another type got NXDOMAIN, musl would discard the addresses too. */
        size = empty_answer(query, end, CODE_OK, answer);
        if (!has_same_type(each->data, query, end)) continue;
        memcpy(answer + 6, each->data + 6, 2);
        memcpy(answer + end, each->data + end, each->size - end);
        each->used_at = ++use_count;
        return each->size;
    }
    return size;
}
