/* `agent router`: the commands with which the host runs the network of an app VM's containers.
 *
 *   apply                 make the network match the plan on standard input
 *   renew NUMBER          replace a namespace that no container is in, with its closing connections and its settings
 *   list                  print `mesh` if the VM has that interface, and the first words of the plan's `container` lines
 *   clients               print the address of each client that is connected to a container from outside the VM
 *   drain                 end those connections (drain.c)
 *   watch, callers        find the containers that try to reach the outside (callers.c)
 *   ports NUMBER ...      `agent ports` in a namespace
 *   lan NUMBER            print the LAN addresses and the listeners of a namespace
 *   loopback NUMBER ...   relay ports of its loopback address
 *   resolve NUMBER NODE   start a namespace's name server; the status is an error number
 *
 * `apply` touches only the lines that differ from the last plan. It may be killed at any moment, so it first notes them as
 * uncertain. The next run then removes or adds each of those again.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <net/if.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "lan/lan.h"
#include "router.h"
#include "sockets.h"

#define UNCERTAIN ROUTER_DIRECTORY "/uncertain"
#define TEMPORARY ROUTER_DIRECTORY "/new"
#define LAST_LINE "end"

struct lines {
    char **ordered, **sorted;
    size_t count;
};

static void fail(const char *what, int error) {
    printf("%s: %s\n", what, strerror(error));
    exit(1);
}

static int compare(const void *one, const void *other) { return strcmp(*(char *const *)one, *(char *const *)other); }

static bool has_line(const struct lines *lines, const char *line) {
    return bsearch(&line, lines->sorted, lines->count, sizeof line, compare);
}

/* A missing file has no lines. */
static struct lines read_lines(FILE *file) {
    char *text = NULL;
    size_t count_max = 1;
    if (!file && errno != ENOENT) fail("cannot open a plan", errno);
    if (!file || getdelim(&text, &(size_t){0}, 0, file) < 0) text = NULL;
    if (file && !feof(file)) fail("cannot read a plan", errno);
    for (const char *at = text; at && *at; at++) count_max += *at == '\n';
    struct lines lines = {calloc(count_max, sizeof text), calloc(count_max, sizeof text)};
    if (!lines.ordered || !lines.sorted) fail("cannot read a plan", errno);
    for (char *line; (line = strsep(&text, "\n"));)
        if (*line) lines.ordered[lines.count++] = line;
    qsort(memcpy(lines.sorted, lines.ordered, lines.count * sizeof text), lines.count, sizeof text, compare);
    return lines;
}

static FILE *begin_file(const struct lines *lines) {
    FILE *file = fopen(TEMPORARY, "we");
    if (!file) fail(TEMPORARY, errno);
    for (size_t i = 0; i < lines->count; i++) fprintf(file, "%s\n", lines->ordered[i]);
    return file;
}

static void finish_file(FILE *file, const char *path) {
    if (ferror(file) || fclose(file) || rename(TEMPORARY, path)) fail(path, errno);
}

static void note_missing(FILE *file, const struct lines *lines, const struct lines *others, const struct lines *noted) {
    for (char **line = lines->ordered; line < lines->ordered + lines->count; line++)
        if (!has_line(others, *line) && !has_line(noted, *line)) fprintf(file, "%s\n", *line);
}

static void note_changes(const struct lines *wanted) {
    struct lines applied = read_lines(fopen(ROUTER_PLAN, "re")), noted = read_lines(fopen(UNCERTAIN, "re"));
    FILE *file = begin_file(&noted);
    note_missing(file, &applied, wanted, &noted);
    note_missing(file, wanted, &applied, &noted);
    finish_file(file, UNCERTAIN);
}

static void apply_line(const char *line, bool is_wanted) {
    int error = apply_router_step(line, is_wanted);
    if (error) fail(line, error);
}

static int settle(struct lines wanted) {
    struct lines uncertain = read_lines(fopen(UNCERTAIN, "re"));
    for (size_t i = uncertain.count; i--;)
        if (!has_line(&wanted, uncertain.ordered[i])) apply_line(uncertain.ordered[i], false);
    for (size_t i = 0; i < wanted.count; i++)
        if (has_line(&uncertain, wanted.ordered[i])) apply_line(wanted.ordered[i], true);
    finish_file(begin_file(&wanted), ROUTER_PLAN);
    if (unlink(UNCERTAIN)) fail(UNCERTAIN, errno);
    return 0;
}

static int apply_plan(void) {
    struct lines wanted = read_lines(stdin);
    if (!has_line(&wanted, LAST_LINE)) fail("the plan is incomplete", EINVAL);
    mkdir(ROUTER_DIRECTORY, 0700);
    if (lock_namespaces() < 0) fail("cannot lock the plan", errno);
    note_changes(&wanted);
    return settle(wanted);
}

static int renew(unsigned number) {
    if (lock_namespaces() < 0) fail("cannot lock the plan", errno);
    if (is_namespace_in_use(number)) return 0;
    struct lines plan = read_lines(fopen(ROUTER_PLAN, "re")), noted = read_lines(fopen(UNCERTAIN, "re"));
    FILE *file = begin_file(&noted);
    for (size_t i = 0; i < plan.count; i++)
        if (namespace_of_step(plan.ordered[i]) == number) fprintf(file, "%s\n", plan.ordered[i]);
    finish_file(file, UNCERTAIN);
    return settle(plan);
}

static int list_containers(void) {
    struct lines plan = read_lines(fopen(ROUTER_PLAN, "re"));
    if (if_nametoindex("eth1")) puts("mesh");
    for (size_t i = 0; i < plan.count; i++) {
        int size = 0;
        sscanf(plan.ordered[i], "container %*u %*s %*s%n", &size);
        if (size) printf("%.*s\n", size, plan.ordered[i]);
    }
    return 0;
}

static struct lines clients_plan;
static client_visitor *visit_outside_client;

/* The VM answers address resolution for exactly its containers' addresses. */
static void visit_if_outside(const char *address, unsigned long inode) {
    char line[128];
    for (int interface = 0; interface < 2; interface++) {
        snprintf(line, sizeof line, "neighbour 0 %s eth%d", address, interface);
        if (has_line(&clients_plan, line)) return;
    }
    visit_outside_client(address, inode);
}

static void find_outside_clients(client_visitor *found) {
    unsigned number;
    visit_outside_client = found;
    clients_plan = read_lines(fopen(ROUTER_PLAN, "re"));
    for (size_t i = 0; i < clients_plan.count; i++)
        if (sscanf(clients_plan.ordered[i], "namespace %u", &number) == 1 && visit_namespace(number)) find_clients(visit_if_outside);
}

static void print_client(const char *address, unsigned long inode) {
    (void)inode;
    puts(address);
}

static int resolve(unsigned number, const char *node) {
    char text[16];
    pid_t group = start_container_resolver(number, node);
    snprintf(text, sizeof text, "%d", group);
    return group > 0 && write_text(in_home("resolver"), text) ? 0 : errno;
}

int manage_router(int count, char **arguments) {
    const char *verb = count ? arguments[0] : "";
    if (!strcmp(verb, "apply")) return apply_plan();
    if (!strcmp(verb, "renew") && count > 1) return renew(atoi(arguments[1]));
    if (!strcmp(verb, "list")) return list_containers();
    if (!strcmp(verb, "clients")) return find_outside_clients(print_client), 0;
    if (!strcmp(verb, "drain")) return drain_clients(find_outside_clients);
    if (!strcmp(verb, "watch")) return watch_callers();
    if (!strcmp(verb, "callers")) return print_callers();
    if (!strcmp(verb, "lan") && count > 1) return visit_namespace(atoi(arguments[1])) ? print_lan() : 0;
    if (!strcmp(verb, "loopback") && count > 1) return relay_loopback(atoi(arguments[1]), arguments + 2);
    if (count < 3 || !visit_namespace(atoi(arguments[1]))) return 2;
    if (!strcmp(verb, "resolve")) return resolve(atoi(arguments[1]), arguments[2]);
    return !strcmp(verb, "ports") && count > 3 ? answer_ports(arguments + 2) : 2;
}
