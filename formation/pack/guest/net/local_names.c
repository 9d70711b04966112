/* Answers for the names of an app VM's containers, from the first lines of the router's plan: `name NAME VALUE ,NUMBER,...,`.
 *
 * The plan is read for each query, so a change needs no signal, and an idle name server keeps nothing in memory.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <ctype.h>
#include <stdio.h>
#include <string.h>

#include "dns.h"
#include "router.h"

enum {
    TYPE_A = 1,
    TYPE_PTR = 12,
    CLASS_IN = 1,
    /* A query costs little, and a name leads to a stand-in only briefly. */
    TTL_S = 1,
    /* The longest name, a label, and every namespace. */
    LINE_SIZE_MAX = 1024,
    LABEL_SIZE_MAX = 63,
};

/* Write the start of the lines for a query's name. Returns false if no line can have that name. */
static bool write_key(const uint8_t *query, char *key) {
    key = stpcpy(key, "name ");
    for (const uint8_t *at = query + HEADER_SIZE; *at;) {
        for (size_t size = *at++; size; size--, at++) {
            if (!isgraph(*at)) return false;
            *key++ = tolower(*at);
        }
        *key++ = *at ? '.' : ' ';
    }
    *key = 0;
    return query[HEADER_SIZE];
}

/* `value` is an IPv4 address, or the single label to which a reverse name points. Returns the answer's new size. */
static size_t add_record(uint8_t *answer, size_t size, unsigned type, const char *value) {
    uint8_t data[LABEL_SIZE_MAX + 2];
    bool is_address = inet_pton(AF_INET, value, data) == 1;
    size_t data_size = is_address ? 4 : sprintf((char *)data, "%c%s", (int)strlen(value), value) + 1;
    /* The name is a pointer to the question's. */
    const uint8_t head[] = {0xC0, HEADER_SIZE, 0, type, 0, CLASS_IN, 0, 0, 0, TTL_S, 0, data_size};
    if (type != (is_address ? TYPE_A : TYPE_PTR) || size + sizeof head + data_size > PLAIN_SIZE_MAX) return size;
    memcpy(mempcpy(answer + size, head, sizeof head), data, data_size);
    answer[7]++;
    return size + sizeof head + data_size;
}

/* Most clients use only the first address of a service's replicas. The query's random id chooses it. */
static void choose_first_address(uint8_t *answer, size_t size) {
    enum { A_RECORD_SIZE = 16 };
    size_t count = answer[7];
    if (count < 2) return;
    uint8_t saved[A_RECORD_SIZE], *first = answer + size - count * A_RECORD_SIZE;
    uint8_t *chosen = first + (answer[0] << 8 | answer[1]) % count * A_RECORD_SIZE;
    memcpy(saved, first, sizeof saved);
    memmove(first, chosen, sizeof saved);
    memcpy(chosen, saved, sizeof saved);
}

size_t local_answer(unsigned number, const uint8_t *query, size_t end, uint8_t *answer) {
    char key[LINE_SIZE_MAX], line[LINE_SIZE_MAX], value[LABEL_SIZE_MAX + 1], viewer[16];
    FILE *plan = write_key(query, key) ? fopen(ROUTER_PLAN, "re") : NULL;
    if (!plan) return 0;
    size_t size = 0, key_size = strlen(key);
    unsigned type = query[end - 4] << 8 | query[end - 3];
    snprintf(viewer, sizeof viewer, ",%u,", number);
    while (fgets(line, sizeof line, plan) && !strncmp(line, "name ", strlen("name "))) {
        if (strncmp(line, key, key_size) || !strstr(line, viewer) || sscanf(line + key_size, "%63s", value) != 1) continue;
        if (!size) size = empty_answer(query, end, CODE_OK, answer);
        size = add_record(answer, size, type, value);
    }
    fclose(plan);
    if (size && type == TYPE_A) choose_first_address(answer, size);
    return size;
}
