/* Keeps the containers that use a VPN's network, its *members*, from reaching the internet without it.
 *
 * Docker gives the VPN a new namespace for each run, and leaves the members without a network until they restart too. Here the
 * namespace stays. A *guard* process beside the VPN's keeper empties it before each run, and blocks a member:
 *
 *   - while the VPN is stopping or does not run;
 *   - while it is starting, which lasts until the internet is routed into a tunnel, or it has gone idle without that;
 *   - while a known VPN has no tunnel, and until a new one has had the time to get that route;
 *   - whenever there is no such route, if the member has ever had one. That is recorded on the member's disk.
 *
 * The state and the blocks change only under the lock of the namespaces, so a member that starts misses no change.
 */
#define _GNU_SOURCE
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../../container/container.h"
#include "../dns.h"
#include "../router.h"
#include "vpn.h"

enum state { STOPPED = 'x', STARTING = 's', DOWN = 'n', CONNECTING = 'c', DIRECT = 'd', TUNNELLED = 't' };
enum {
    /* A VPN that uses less than a hundredth of a processor for this long has set up its firewall. */
    IDLE_MS = 5000,
    IDLE_CPU_US = IDLE_MS * 10,
    /* For a service that is never idle. One that has added an interface is probably about to route into it. */
    STARTING_MS_MAX = 60 * 1000,
    CONNECTING_MS_MAX = 300 * 1000,
    /* The time for the name server to read what the members sent before they were blocked. */
    QUERY_DRAIN_MS = 3000,
    /* RTMGRP_LINK, RTMGRP_IPV4_ROUTE and RTMGRP_IPV4_RULE of linux/rtnetlink.h. */
    ROUTING_EVENTS = 0x01 | 0x40 | 0x80,
    PATH_SIZE_MAX = 256,
};

#define BLOCKED_NOTE "no internet until its VPN's tunnel is up; "

static const char *id;
/* The `home` of the container's namespace; NULL if that is not guarded. */
static const char *directory;
static unsigned number;
static pid_t guard;
/* Other owners, such as Pi-hole, may never have a tunnel. */
static bool is_known_vpn;
/* The supervisor sends STARTING and STOPPED to the guard, which confirms each. */
static int requests = -1;

static enum state read_state(void) {
    char *text = read_file(directory, "/state", &(size_t){0});
    enum state state = text && *text ? *text : STOPPED;
    free(text);
    return state;
}

static const char *why_blocked(enum state state, bool needs_tunnel) {
    if (state == TUNNELLED || (state == DIRECT && !needs_tunnel)) return NULL;
    return state == DIRECT ? BLOCKED_NOTE "if the tunnel is gone for good, run formation down and up" : BLOCKED_NOTE "see the VPN's log";
}

static bool is_settling(enum state state) { return state == STARTING || state == CONNECTING; }

/* ---- in the namespace, with the lock */

static bool has_option(const char *word) {
    char *options = read_file(home, "/" GUARDED_FILE, &(size_t){0});
    bool is_found = options && strstr(options, word);
    free(options);
    return is_found;
}

/* The member's agent adds this file's text to the problem that it reports. The agent may not run yet, and reads it then. */
static void report_block(const char *member, const char *why) {
    const char *path = state_path(member, "runtime/formation/" BLOCKED_FILE);
    unlink(path);
    if (why) write_text(path, why);
    const char *words = state_path(member, "runtime/formation/words");
    if (!access(words, F_OK)) write_text(words, BLOCKED_FILE "\n");
}

static bool apply_state(const char *member, enum state state) {
    char record[PATH_SIZE_MAX], cgroup[PATH_SIZE_MAX];
    snprintf(record, sizeof record, UPPER_LAYERS "/%s/tunnelled", member);
    snprintf(cgroup, sizeof cgroup, CGROUPS "/%s", member);
    bool needs_tunnel = !access(record, F_OK);
    const char *why = why_blocked(state, needs_tunnel);
    if (state == TUNNELLED && !needs_tunnel) {
        make_directories(formatted(UPPER_LAYERS "/%s", member));
        write_text(record, "");
    }
    bool is_changed = set_blocked(cgroup, why);
    if (!is_settling(state)) report_block(member, why);
    if (is_changed && (needs_tunnel || is_known_vpn) && !is_settling(state)) {
        char *note = formatted("note %s\n", why ? why : "its VPN's tunnel is up");
        write_text(state_path(member, "runtime/formation/words"), note);
        free(note);
    }
    return is_changed || !why;
}

static void write_shared_dns(const char *text) {
    write_text(in_home(SHARED_DNS_FILE), text);
    truncate(in_home(SHARED_DNS_FILE), strlen(text));
    chmod(in_home(SHARED_DNS_FILE), 0644);
}

static void prepare_run(void) {
    char *dns = read_file(state_path(id, "runtime/formation/vm/dns"), "", &(size_t){0});
    if (!access(in_home("used"), F_OK)) reset_network();
    write_text(in_home("used"), "");
    if (dns) write_shared_dns(dns);
    if (has_option("masquerade") && !masquerade_to_mesh())
        report("note its peers cannot reach other services, because the kernel has rejected the NAT rule");
    free(dns);
}

/* ---- the guard */

/* The fixed width lets one write replace the value. */
static void hide_queries_until(long long until_ms) {
    char text[32];
    snprintf(text, sizeof text, "%020lld", until_ms);
    write_text(in_home("hidden_until_ms"), text);
}

/* A tunnel is gone before the guard can block the members, and a VPN's firewall admits the name server's upstream addresses. */
bool must_hide_queries(void) { return is_tunnelled() || now_ms() < (int64_t)read_field(in_home("hidden_until_ms"), "", 10); }

static void enter_state(enum state state) {
    int lock = lock_namespaces();
    if (state == TUNNELLED) hide_queries_until(INT64_MAX);
    char *plan = read_file(ROUTER_PLAN, "", &(size_t){0}), member[64];
    for (char *rest = plan, *line; (line = strsep(&rest, "\n"));) {
        unsigned found;
        if (sscanf(line, "container %u %63s", &found, member) != 2 || found != number || !strcmp(member, id)) continue;
        if (!access(state_path(member, "runtime/formation/words"), F_OK)) apply_state(member, state);
    }
    if (state != TUNNELLED && read_state() == TUNNELLED) hide_queries_until(now_ms() + QUERY_DRAIN_MS);
    /* The VPN itself looks up its server. */
    if (state == STARTING) hide_queries_until(0);
    if (state == STARTING) prepare_run();
    write_text(in_home("state"), (char[]){state, 0});
    free(plan);
    shut(&lock);
}

/* Whether a process waits for a processor, a disk or a kernel module, and so uses no time although it has work. */
static bool is_delayed(void) {
    char path[PATH_SIZE_MAX];
    snprintf(path, sizeof path, CGROUPS "/%s/service/cgroup.threads", id);
    FILE *threads = fopen(path, "re");
    bool is_found = false;
    for (int thread; threads && !is_found && fscanf(threads, "%d", &thread) == 1;) {
        snprintf(path, sizeof path, "/proc/%d/stat", thread);
        char *status = read_file(path, "", &(size_t){0});
        is_found = status && (strstr(status, ") R ") || strstr(status, ") D "));
        free(status);
    }
    if (threads) fclose(threads);
    return is_found;
}

static bool has_settled(int64_t started_at_ms, bool has_new_routes) {
    static int64_t busy_at_ms, used_us;
    char path[PATH_SIZE_MAX];
    snprintf(path, sizeof path, CGROUPS "/%s/service/cpu.stat", id);
    int64_t at_ms = now_ms(), total_us = read_field(path, "usage_usec ", 10);
    if (has_new_routes || busy_at_ms < started_at_ms || llabs(total_us - used_us) > IDLE_CPU_US || is_delayed()) {
        busy_at_ms = at_ms;
        used_us = total_us;
    }
    return at_ms - busy_at_ms >= IDLE_MS || at_ms - started_at_ms >= (has_added_interface() ? CONNECTING_MS_MAX : STARTING_MS_MAX);
}

static enum state observe(enum state state, int64_t started_at_ms, bool has_new_routes) {
    /* The kernel reports a change before it removes the routes. Listing the interfaces waits for that, so it comes first. */
    bool has_tunnel = has_tunnel_interface();
    if (is_tunnelled()) return TUNNELLED;
    if (is_settling(state) && !has_settled(started_at_ms, has_new_routes)) return state;
    if (is_known_vpn && !has_tunnel) return DOWN;
    return state == DOWN ? CONNECTING : DIRECT;
}

static _Noreturn void run_guard(int supervisor) {
    int events = socket(AF_NETLINK, SOCK_RAW | SOCK_NONBLOCK, 0);
    uint32_t address[] = {AF_NETLINK, 0, ROUTING_EVENTS};
    bind(events, (struct sockaddr *)address, sizeof address);
    set_oom_score("-1000");
    int64_t started_at_ms = 0;
    for (char state = STOPPED;;) {
        struct pollfd polls[] = {{supervisor, POLLIN, 0}, {events, POLLIN, 0}};
        poll(polls, 2, is_settling(state) ? IDLE_MS / 10 : -1);
        while (recv(events, &(char){0}, 1, 0) > 0) continue;
        char next = state;
        if (polls[0].revents) {
            if (read(supervisor, &next, 1) != 1) break;
        } else if (state != STOPPED) {
            next = observe(state, started_at_ms, polls[1].revents);
        }
        if (next != state) {
            enter_state(next);
            started_at_ms = now_ms();
        }
        state = next;
        if (polls[0].revents) send(supervisor, "", 1, MSG_NOSIGNAL);
    }
    if (read_state() != STOPPED) enter_state(STOPPED);
    /* The kernel would keep serving the tunnels of a VPN that was killed. */
    reset_network();
    _exit(0);
}

/* ---- the keeper */

static bool start_guard(void) {
    int ends[2];
    is_known_vpn = has_option("vpn");
    /* What the guard and the namespace's name server report goes to the VPN's log. */
    unlink(in_home("words"));
    link(state_path(id, "runtime/formation/words"), in_home("words"));
    write_text(in_home("state"), (char[]){STARTING, 0});
    guard = socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends) ? -1 : fork();
    if (guard < 0) return false;
    close(ends[!guard]);
    if (!guard) run_guard(ends[0]);
    requests = ends[1];
    return true;
}

static bool join_namespace(bool is_owner) {
    if (access(in_home(SHARED_DNS_FILE), F_OK)) write_shared_dns("nameserver " RESOLVER_ADDRESS "\n");
    if (link(in_home(SHARED_DNS_FILE), state_path(id, "runtime/formation/" SHARED_DNS_FILE))) return false;
    return is_owner ? start_guard() : apply_state(id, read_state());
}

const char *join_guard(const char *container_id) {
    const char *own_home = home, *why = NULL;
    int lock = lock_namespaces();
    struct membership own = find_membership(container_id);
    id = container_id;
    number = own.number;
    if (!access(formatted(ROUTER_DIRECTORY "/%u/" GUARDED_FILE, number), F_OK)) {
        directory = formatted(ROUTER_DIRECTORY "/%u", number);
        if (!visit_namespace(number) || !join_namespace(own.is_owner)) why = failure_of("cannot guard", "its network");
        end_visits();
        home = own_home;
    }
    shut(&lock);
    return why;
}

bool awaits_tunnel(void) { return directory && !guard && read_state() == STARTING; }

void note_block(void) {
    if (!directory || guard) return;
    const char *why = why_blocked(read_state(), !access(formatted(UPPER_LAYERS "/%s/tunnelled", id), F_OK));
    if (why) write_text(state_path(id, "runtime/formation/notes"), formatted("formation: %s\n", why));
}

void leave_guard(void) {
    if (guard <= 0) return;
    shutdown(requests, SHUT_RDWR);
    waitpid(guard, NULL, 0);
}

/* ---- the supervisor */

static void request(char state) {
    if (requests >= 0 && send(requests, &state, 1, MSG_NOSIGNAL) == 1) read(requests, &state, 1);
}

void begin_network_run(void) {
    static bool has_run;
    request(STARTING);
    /* A service in a VM of its own has no members, and no guard. */
    if (has_run && is_forwarding_allowed()) reset_network();
    has_run = true;
}

void end_network_run(void) { request(STOPPED); }
