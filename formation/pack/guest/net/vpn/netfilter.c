/* Changes the packet filters of a namespace, for which a guest has no program.
 *
 * Sources: linux/netfilter/{nfnetlink,nf_tables,x_tables}.h, ipset/ip_set.h, ip_tables.h and ip6_tables.h, which musl lacks.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <net/if.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "vpn.h"

/* ---- nftables and ipset */

enum { NETLINK_NETFILTER = 12, REQUEST = 1, CREATE = 0x400, NESTED = 0x8000, BATCH_BEGIN = 16, BATCH_END = 17 };
enum { NFTABLES = 10, NEW_TABLE = NFTABLES << 8, DELETE_TABLE = NEW_TABLE + 2, NEW_CHAIN = NEW_TABLE + 3, NEW_RULE = NEW_TABLE + 6 };
enum { TABLE_NAME = 1, CHAIN_NAME = 3, CHAIN_HOOK = 4, CHAIN_TYPE = 7, HOOK_NUMBER = 1, HOOK_PRIORITY = 2 };
enum { RULE_CHAIN = 2, RULE_EXPRESSIONS = 4, LIST_ELEMENT = 1, EXPRESSION_NAME = 1, EXPRESSION_DATA = 2 };
enum { REGISTER = 1, META_KEY = 2, INPUT_INTERFACE = 4, OUTPUT_INTERFACE = 5 };
enum { COMPARE_OPERATOR = 2, COMPARE_DATA = 3, DATA_VALUE = 1, EQUAL = 0, UNEQUAL = 1 };
enum { DESTROY_SETS = 6 << 8 | 3, SET_PROTOCOL = 1, SET_PROTOCOL_VERSION = 6 };
/* The service's own NAT has priority 100, and comes first. */
enum { POSTROUTING = 4, NAT_PRIORITY = 110 };
/* The batch of `masquerade_to_mesh` has half this size. */
enum { BATCH_SIZE_MAX = 1024 };

static uint8_t batch[BATCH_SIZE_MAX];
static size_t batch_size, message_at;

/* A message and an attribute both begin with their size. */
static void finish(size_t at) { memcpy(batch + at, &(uint16_t){batch_size - at}, sizeof(uint16_t)); }

static size_t append(const void *data, size_t size) {
    size_t at = batch_size;
    memcpy(batch + at, data, size);
    batch_size += (size + 3) & ~3u;
    finish(message_at);
    return at;
}

static void begin_message(uint16_t type, uint16_t flags, uint8_t family) {
    struct {
        uint32_t size;
        uint16_t type, flags;
        uint32_t sequence, port;
        uint8_t family, version;
        uint16_t subsystem;
    } header = {.type = type, .flags = REQUEST | flags, .family = family, .subsystem = htons(NFTABLES)};
    message_at = batch_size;
    append(&header, sizeof header);
}

static void add_bytes(uint16_t type, const void *data, size_t size) {
    append((uint16_t[]){4 + size, type}, 4);
    append(data, size);
}

static void add_text(uint16_t type, const char *text) { add_bytes(type, text, strlen(text) + 1); }

static void add_number(uint16_t type, uint32_t number) { add_bytes(type, &(uint32_t){htonl(number)}, 4); }

static size_t nest(uint16_t type) { return append((uint16_t[]){0, type | NESTED}, 4); }

/* The kernel responds only to an error, and before `send` returns. */
static bool submit(void) {
    int fd = socket(AF_NETLINK, SOCK_RAW | SOCK_CLOEXEC, NETLINK_NETFILTER);
    bool is_accepted = send(fd, batch, batch_size, 0) > 0 && recv(fd, batch, sizeof batch, MSG_DONTWAIT) < 0;
    shut(&fd);
    memset(batch, 0, sizeof batch);
    batch_size = 0;
    return is_accepted;
}

static size_t begin_expression(const char *name) {
    size_t element = nest(LIST_ELEMENT);
    add_text(EXPRESSION_NAME, name);
    return element;
}

static void add_condition(uint32_t key, uint32_t operator, uint32_t interface) {
    size_t load = begin_expression("meta"), data = nest(EXPRESSION_DATA);
    add_number(REGISTER, 1);
    add_number(META_KEY, key);
    finish(data);
    finish(load);

    size_t comparison = begin_expression("cmp");
    data = nest(EXPRESSION_DATA);
    add_number(REGISTER, 1);
    add_number(COMPARE_OPERATOR, operator);
    size_t value = nest(COMPARE_DATA);
    add_bytes(DATA_VALUE, &interface, sizeof interface);
    finish(value);
    finish(data);
    finish(comparison);
}

static void begin_creation(uint16_t type) {
    begin_message(type, CREATE, AF_INET);
    add_text(TABLE_NAME, "formation");
}

/* table ip formation { chain mesh { type nat hook postrouting priority 110; iif != 0 oif eth1 masquerade; }; } */
bool masquerade_to_mesh(void) {
    begin_message(BATCH_BEGIN, 0, AF_UNSPEC);
    begin_creation(NEW_TABLE);

    begin_creation(NEW_CHAIN);
    add_text(CHAIN_NAME, "mesh");
    add_text(CHAIN_TYPE, "nat");
    size_t hook = nest(CHAIN_HOOK);
    add_number(HOOK_NUMBER, POSTROUTING);
    add_number(HOOK_PRIORITY, NAT_PRIORITY);
    finish(hook);

    begin_creation(NEW_RULE);
    add_text(RULE_CHAIN, "mesh");
    size_t expressions = nest(RULE_EXPRESSIONS);
    add_condition(INPUT_INTERFACE, UNEQUAL, 0);
    add_condition(OUTPUT_INTERFACE, EQUAL, if_nametoindex("eth1"));
    finish(begin_expression("masq"));
    finish(expressions);

    begin_message(BATCH_END, 0, AF_UNSPEC);
    return submit();
}

/* ---- iptables-legacy, whose tables can only be replaced */

enum { GET_INFO = 64, SET_REPLACE = 64, HOOK_COUNT = 5, NAME_SIZE = 32, COUNTER_SIZE = 16, ACCEPT = -2 };
/* The sizes of `struct ipt_entry` and `struct ip6t_entry`, and the positions of their `target_offset`. */
enum { IPV4_ENTRY_SIZE = 112, IPV6_ENTRY_SIZE = 168, IPV4_OFFSETS_AT = 88, IPV6_OFFSETS_AT = 140 };
enum { POLICY_SIZE = 40, END_SIZE = 64 };

struct target {
    uint16_t size;
    char name[30];
    int32_t verdict;
};

struct table {
    char name[NAME_SIZE];
    uint32_t hooks, entry_count, size, first_entries[HOOK_COUNT], policies[HOOK_COUNT], old_entry_count;
    void *old_counters;
    uint8_t entries[(HOOK_COUNT + 1) * (IPV6_ENTRY_SIZE + END_SIZE)];
};

static void add_entry(struct table *table, int family, struct target target) {
    uint16_t size = family == AF_INET ? IPV4_ENTRY_SIZE : IPV6_ENTRY_SIZE, offsets[] = {size, size + target.size};
    uint8_t *entry = table->entries + table->size;
    memcpy(entry + (family == AF_INET ? IPV4_OFFSETS_AT : IPV6_OFFSETS_AT), offsets, sizeof offsets);
    memcpy(entry + size, &target, sizeof target);
    table->size += size + target.size;
    table->entry_count++;
}

static void empty_table(int fd, int family, const char *name) {
    struct {
        char name[NAME_SIZE];
        uint32_t hooks, first_entries[HOOK_COUNT], policies[HOOK_COUNT], entry_count, size;
    } old = {0};
    int level = family == AF_INET ? IPPROTO_IP : IPPROTO_IPV6;
    strcpy(old.name, name);
    if (getsockopt(fd, level, GET_INFO, &old, &(socklen_t){sizeof old})) return;
    struct table table = {.hooks = old.hooks, .old_entry_count = old.entry_count, .old_counters = calloc(old.entry_count, COUNTER_SIZE)};
    strcpy(table.name, name);
    for (int hook = 0; hook < HOOK_COUNT; hook++) {
        if (!(old.hooks & 1 << hook)) continue;
        table.first_entries[hook] = table.policies[hook] = table.size;
        add_entry(&table, family, (struct target){POLICY_SIZE, "", ACCEPT});
    }
    add_entry(&table, family, (struct target){END_SIZE, "ERROR", 0});
    setsockopt(fd, level, SET_REPLACE, &table, offsetof(struct table, entries) + table.size);
    free(table.old_counters);
}

static void empty_tables(int family, const char *list) {
    FILE *names = fopen(list, "re");
    if (!names) return;
    int fd = socket(family, SOCK_DGRAM | SOCK_CLOEXEC, 0);
    for (char name[NAME_SIZE]; fscanf(names, "%31s", name) == 1;) empty_table(fd, family, name);
    shut(&fd);
    fclose(names);
}

void flush_netfilter(void) {
    empty_tables(AF_INET, "/proc/net/ip_tables_names");
    empty_tables(AF_INET6, "/proc/net/ip6_tables_names");
    /* A request would load the module. */
    if (!access("/sys/module/nf_tables", F_OK)) {
        begin_message(BATCH_BEGIN, 0, AF_UNSPEC);
        begin_message(DELETE_TABLE, 0, AF_UNSPEC);
        begin_message(BATCH_END, 0, AF_UNSPEC);
        submit();
    }
    if (!access("/sys/module/ip_set", F_OK)) {
        begin_message(DESTROY_SETS, 0, AF_INET);
        add_bytes(SET_PROTOCOL, &(uint8_t){SET_PROTOCOL_VERSION}, 1);
        submit();
    }
}
