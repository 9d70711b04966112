/* `agent ready HOME`: decides when the service is ready, and reports it.
 *
 * EXPOSE is only a hint: many images name ports that their default configuration never opens. The service is ready when
 *   - every exposed TCP port listens (with none exposed: it has run for 200 ms), or
 *   - some listen, and the service has gone idle or has had 10 s for the others, or
 *   - none listens, and the service has been idle for 15 s or the host's deadline has passed (the file `overdue`).
 * In the last case a problem is reported until a port opens. An image with its own init is idle once it has booted.
 *
 * An app's service that publishes no port may be a worker that shares its image with a web server. It is never idle for long, so
 * its pauses are added up: without a port, it is ready after 5 s of them, or after 30 s in any case.
 *
 * If an app's service has a health check, that decides. It begins once any port listens, or the service has been idle for 1 s.
 */
#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <time.h>
#include <unistd.h>

#include "on_host/on_host.h"

enum {
    /* EXPOSE_COUNT_MAX in formation/pack/manifest.py. */
    PORT_COUNT_MAX = 64,
    SURVIVAL_MS = 200,
    OTHER_PORTS_IDLE_MS = 2000,
    OTHER_PORTS_TIMEOUT_MS = 10 * 1000,
    NO_PORT_IDLE_MS = 15 * 1000,
    CHECKED_IDLE_MS = 1000,
    WORKER_IDLE_MS = 5000,
    WORKER_TIMEOUT_MS = 30 * 1000,
    /* A service that uses less than a twentieth of a processor is idle. */
    IDLE_CPU_US_PER_MS = 50,
    IDLE_SAMPLE_MS = 500,
    /* Most services listen within the first seconds. After that, polling must not slow the others down. */
    FAST_POLL_FOR_MS = 3000,
    FAST_POLL_US = 20 * 1000,
    SLOW_POLL_US = 200 * 1000,
    /* A port may never open, so the pause grows with the time that has passed. */
    LATE_POLL_S_MIN = 2,
    LATE_POLL_S_MAX = 60,
    LATE_POLL_DIVISOR = 60,
    /* Rereading a table that seems unchanged takes at most a hundredth of a processor. */
    REREAD_COST_FACTOR = 100,
    TCP_LISTEN_STATE = 0x0A,
};

struct table {
    const char *path, *statistics_path;
    unsigned long long socket_count;
    int64_t valid_until_ms;
    uint64_t found;
};

static unsigned ports[PORT_COUNT_MAX], port_count;
static bool has_own_init;
static int64_t idle_total_ms;

static void read_ports(void) {
    size_t size;
    char *lines = read_file(home, "/vm/expose", &size);
    if (!lines) lines = read_file(home, "/image/expose", &size);
    for (char *line; port_count < PORT_COUNT_MAX && (line = strsep(&lines, "\n"));)
        if (sscanf(line, "tcp %u", ports + port_count) == 1) port_count++;
}

/* A bit for each exposed port that listens on more than the loopback address. */
static uint64_t listening_in(const char *table) {
    char line[256], address[33];
    unsigned port, state;
    uint64_t found = 0;
    FILE *file = fopen(table, "re");
    while (file && fgets(line, sizeof line, file)) {
        if (sscanf(line, " %*d: %32[0-9A-F]:%x %*s %x", address, &port, &state) != 3) continue;
        /* The kernel lists the listening sockets first. */
        if (state != TCP_LISTEN_STATE) break;
        if (!strcmp(address, "0100007F") || !strcmp(address, "00000000000000000000000001000000")) continue;
        for (unsigned i = 0; i < port_count; i++) found |= (uint64_t)(ports[i] == port) << i;
    }
    if (file) fclose(file);
    return found;
}

/* Reading a table walks all of the kernel's buckets, which takes an emulated guest 40 ms. Its number of sockets is cheap. */
static uint64_t listening_now(struct table *table) {
    unsigned long long socket_count = read_field(table->statistics_path, "inuse ", 10);
    if (socket_count == table->socket_count && now_ms() < table->valid_until_ms) return table->found;
    clock_t before = clock();
    table->socket_count = socket_count;
    table->found = socket_count ? listening_in(table->path) : 0;
    /* A listener may take the place of a connection between two polls. */
    table->valid_until_ms = now_ms() + (clock() - before) * REREAD_COST_FACTOR / (CLOCKS_PER_SEC / 1000);
    return table->found;
}

static unsigned listening_count(void) {
    static struct table ipv4 = {"/proc/net/tcp", "/proc/net/sockstat"}, ipv6 = {"/proc/net/tcp6", "/proc/net/sockstat6"};
    return port_count ? __builtin_popcountll(listening_now(&ipv4) | listening_now(&ipv6)) : 0;
}

static bool has_booted(void) { return !has_own_init || !access(in_home("booted"), F_OK); }

/* How long the service has been idle. */
static int64_t idle_ms(void) {
    static int64_t sampled_at_ms, busy_at_ms, used_us;
    int64_t at_ms = now_ms();
    if (at_ms - sampled_at_ms >= IDLE_SAMPLE_MS) {
        int64_t total_us = service_cpu_us();
        if (!sampled_at_ms || !has_booted() || total_us - used_us > (at_ms - sampled_at_ms) * IDLE_CPU_US_PER_MS) busy_at_ms = at_ms;
        else idle_total_ms += at_ms - sampled_at_ms;
        sampled_at_ms = at_ms, used_us = total_us;
    }
    return sampled_at_ms - busy_at_ms;
}

static void report_no_port(void) {
    report("problem the service does not listen on %s %u", port_count > 1 ? "any exposed port, such as" : "its exposed port", *ports);
}

/* Returns whether a problem was reported. */
static bool wait_for_ports(void) {
    int64_t started_at_ms = now_ms(), opened_at_ms = 0;
    bool is_reported = false, may_be_worker = !access(in_home("vm/may_be_worker"), F_OK) && !has_own_init;
    bool has_health_check = !access(in_home("vm/has_health_check"), F_OK);
    for (unsigned count, known_count = 0; (count = listening_count()) < port_count; known_count = count) {
        int64_t at_ms = now_ms(), quiet_ms = idle_ms();
        if (has_health_check && has_booted() && (count || quiet_ms >= CHECKED_IDLE_MS)) break;
        if (count > known_count) opened_at_ms = at_ms;
        if (count && has_booted() && at_ms - opened_at_ms >= (quiet_ms ? OTHER_PORTS_IDLE_MS : OTHER_PORTS_TIMEOUT_MS)) break;
        if (!count && may_be_worker && (idle_total_ms >= WORKER_IDLE_MS || at_ms - started_at_ms >= WORKER_TIMEOUT_MS)) {
            report_no_port();
            return true;
        }
        if (!count && !is_reported && at_ms - started_at_ms >= NO_PORT_IDLE_MS) report_no_port(), is_reported = true;
        if (is_reported && (quiet_ms >= NO_PORT_IDLE_MS || !access(in_home("overdue"), F_OK))) break;
        usleep(at_ms - started_at_ms < FAST_POLL_FOR_MS ? FAST_POLL_US : SLOW_POLL_US);
    }
    return is_reported;
}

static void report_ready(void) {
    const char *kernel_s = getenv("kernel_s"), *template_s = getenv("template_s");
    double ready_s = now_ms() / 1000.0 - (template_s ? atof(template_s) : 0);
    write_text(in_home("ready"), "");
    if (is_on_host()) report("note ready");
    else if (is_sub_guest()) report("note ready after %.2f s", ready_s);
    else report("note ready after %.2f s, of which the kernel took %s s", ready_s, kernel_s ? kernel_s : "0");
    report("ready");
}

int await_ready(void) {
    has_own_init = !access(in_home("image/own_init"), F_OK) && !is_sub_guest();
    read_ports();
    if (!port_count && !has_own_init && !is_app_vm()) usleep(SURVIVAL_MS * 1000);
    while (!port_count && !has_booted()) usleep(SLOW_POLL_US);
    bool has_problem = wait_for_ports();
    if (has_problem && listening_count()) report("problem "), has_problem = false;
    report_ready();
    if (!has_problem) return 0;
    for (int64_t since_ms = now_ms(); !listening_count();)
        sleep(MIN(LATE_POLL_S_MIN + (now_ms() - since_ms) / 1000 / LATE_POLL_DIVISOR, LATE_POLL_S_MAX));
    report("problem ");
    return 0;
}
