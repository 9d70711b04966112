/* `agent use`: prints one sample of the guest's resource usage for each line of standard input.
 *
 * A sample is these lines, followed by `end`. Counters start at boot, so two samples give a rate.
 *   load ONE FIVE FIFTEEN        load averages over 1, 5 and 15 minutes
 *   cpu BUSY ALL COUNT           ticks of all processors, and the number of processors
 *   memory ALL AVAILABLE         KiB
 *   disk ALL AVAILABLE           KiB, of the root file system
 *   process PID USER STATE TICKS MEMORY NAME     MEMORY in KiB; NAME may contain anything but a newline
 *
 * For a container, the busy ticks and the memory are those of its cgroup.
 * If the line is `listeners`, the output of `print_listeners` replaces the processes.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/stat.h>
#include <sys/statvfs.h>
#include <unistd.h>

#include "agent.h"
#include "container/container.h"
#include "on_host/on_host.h"

/* Limits on the load that sampling puts on the guest. */
enum { PAUSE_US = 100 * 1000, PROCESS_COUNT_MAX = 1000 };

static void print_machine(void) {
    char line[256];
    double load[3] = {0};
    unsigned long long ticks[8] = {0}, busy = 0, all = 0, total = 0, available = 0;
    struct statvfs disk = {0};
    FILE *file = fopen("/proc/loadavg", "re");
    if (file && fscanf(file, "%lf %lf %lf", load, load + 1, load + 2) == 3)
        printf("load %.2f %.2f %.2f\n", load[0], load[1], load[2]);
    if (file) fclose(file);
    file = fopen("/proc/stat", "re");
    if (file && fscanf(file, "cpu %llu %llu %llu %llu %llu %llu %llu %llu", ticks, ticks + 1, ticks + 2, ticks + 3, ticks + 4,
                       ticks + 5, ticks + 6, ticks + 7) == 8) {
        /* The fourth field is idle time, the fifth is I/O wait. */
        for (int i = 0; i < 8; i++) all += ticks[i], busy += i == 3 || i == 4 ? 0 : ticks[i];
        if (is_sub_guest()) busy = read_field(in_home("cgroup/cpu.stat"), "usage_usec ", 10) * sysconf(_SC_CLK_TCK) / 1000000;
        printf("cpu %llu %llu %ld\n", busy, all, sysconf(_SC_NPROCESSORS_ONLN));
    }
    if (file) fclose(file);
    file = fopen("/proc/meminfo", "re");
    while (file && fgets(line, sizeof line, file)) {
        sscanf(line, "MemTotal: %llu", &total);
        if (sscanf(line, "MemAvailable: %llu", &available) == 1) break;
    }
    if (file) fclose(file);
    if (is_sub_guest()) {
        unsigned long long limit = read_field(in_home(SERVICE_CGROUP "/memory.max"), "", 10) / 1024;
        if (limit) total = MIN(total, limit);
        unsigned long long used = cgroup_memory_bytes(in_home("cgroup")) / 1024;
        available = total - MIN(total, used);
    }
    printf("memory %llu %llu\n", total, available);
    if (!statvfs("/", &disk))
        printf("disk %llu %llu\n", (unsigned long long)disk.f_blocks * disk.f_frsize / 1024,
               (unsigned long long)disk.f_bavail * disk.f_frsize / 1024);
}

static void print_process(const char *pid) {
    char path[300], text[1024], state;
    unsigned long user_ticks, system_ticks;
    long pages;
    struct stat owner;
    snprintf(path, sizeof path, "/proc/%s/stat", pid);
    FILE *file = fopen(path, "re");
    size_t size = file ? fread(text, 1, sizeof text - 1, file) : 0;
    if (!file || fstat(fileno(file), &owner)) owner.st_uid = 0;
    if (file) fclose(file);
    text[size] = 0;
    /* A process name may contain spaces and parentheses, so it extends from the first '(' to the last ')'. */
    char *name = strchr(text, '('), *rest = strrchr(text, ')');
    if (!name || !rest) return;
    if (sscanf(rest + 1, " %c %*d %*d %*d %*d %*d %*u %*u %*u %*u %*u %lu %lu %*d %*d %*d %*d %*d %*d %*u %*u %ld", &state,
               &user_ticks, &system_ticks, &pages) != 4)
        return;
    *rest = 0;
    for (char *c = name; *c; c++)
        if (*c == '\n') *c = ' ';
    printf("process %s %u %c %lu %ld %s\n", pid, owner.st_uid, state, user_ticks + system_ticks,
           pages * (sysconf(_SC_PAGESIZE) / 1024), name + 1);
}

int print_use(void) {
    char line[64];
    while (fgets(line, sizeof line, stdin)) {
        print_machine();
        bool wants_listeners = !strcmp(line, "listeners\n");
        if (wants_listeners) print_listeners();
        int left = wants_listeners ? 0 : PROCESS_COUNT_MAX;
        DIR *folder = opendir("/proc");
        for (struct dirent *entry; folder && left && (entry = readdir(folder));) {
            if (atoi(entry->d_name) <= 0 || !is_own_container_process(atoi(entry->d_name))) continue;
            print_process(entry->d_name);
            left--;
        }
        if (folder) closedir(folder);
        puts("end");
        fflush(stdout);
        usleep(PAUSE_US);
    }
    return 0;
}
