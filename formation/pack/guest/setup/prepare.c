/* `agent prepare HOME`: what a container runtime sets up in the root before any program runs.
 *
 * Source: OCI runtime specification, runtime-linux.md ("Dev symbolic links") and config-linux.md ("Default Filesystems").
 */
#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <unistd.h>

#include "../agent.h"
#include "../container/container.h"

enum { HOSTS_LINE_SIZE_MAX = 512 };

#define NO_NETWORK_ADDRESS "127.0.1.1"
#define LOCALHOST_4 "127.0.0.1\tlocalhost\n"
#define LOCALHOST_6 "::1\tlocalhost\n"
/* Marks the line with the mesh address, which differs after a clone. */
#define MESH_LINE_END "\t# mesh\n"
/* Marks the lines of `vm/hosts`, which can change between boots. */
#define EXTRA_LINE_END "\t# extra\n"
#define NEW_HOSTS "/etc/.hosts.formation"

static const char *const LINKS[][2] = {
    {"/proc/self/fd", "/dev/fd"},
    {"/proc/self/fd/0", "/dev/stdin"},
    {"/proc/self/fd/1", "/dev/stdout"},
    {"/proc/self/fd/2", "/dev/stderr"},
    {"/proc/mounts", "/etc/mtab"},
};

static const char *first_line(const char *directory, const char *name, const char *fallback) {
    size_t size;
    char *text = read_file(directory, name, &size);
    return text ? strsep(&text, "\n") : fallback;
}

static bool is_entry(const char *line, const char *address, const char *name) {
    char entry[HOSTS_LINE_SIZE_MAX];
    snprintf(entry, sizeof entry, "%s\t%s\n", address, name);
    return !strcmp(line, entry);
}

/* Replace the lines that an earlier boot wrote, and keep all others. `old_name` differs after a rename or a clone. */
static void write_hosts(const char *address, const char *name, const char *old_name) {
    char *line = NULL;
    size_t capacity = 0;
    unlink(NEW_HOSTS);
    FILE *new = fopen(NEW_HOSTS, "we");
    if (!new) return;
    /* A pipe or a device would never end. */
    struct stat status;
    FILE *old = !stat("/etc/hosts", &status) && S_ISREG(status.st_mode) ? fopen("/etc/hosts", "re") : NULL;
    fputs(LOCALHOST_4 LOCALHOST_6, new);
    for (ssize_t size; old && (size = getline(&line, &capacity, old)) > 0;) {
        if (!strcmp(line, LOCALHOST_4) || !strcmp(line, LOCALHOST_6) || is_entry(line, address, name)) continue;
        if (is_entry(line, address, old_name) || is_entry(line, NO_NETWORK_ADDRESS, old_name)) continue;
        if (strstr(line, MESH_LINE_END) || strstr(line, EXTRA_LINE_END)) continue;
        fwrite(line, 1, size, new);
        if (line[size - 1] != '\n') fputc('\n', new);
    }
    if (old) fclose(old);
    free(line);
    size_t extra_size = 0;
    char *extra = read_file(home, "/vm/hosts", &extra_size);
    for (char *end = extra + extra_size; extra < end;) fprintf(new, "%s" EXTRA_LINE_END, next_string(&extra));
    const char *mesh_address = first_line(home, "/vm/hostname_address", first_line(home, "/vm/relay", NULL));
    /* A container can have another address at each start. */
    if (!mesh_address && is_sub_guest()) mesh_address = address;
    fprintf(new, "%s\t%s%s", mesh_address ? mesh_address : address, name, mesh_address ? MESH_LINE_END : "\n");
    /* On a full disk the old file stays. */
    if (fflush(new) || ferror(new) || rename(NEW_HOSTS, "/etc/hosts")) unlink(NEW_HOSTS);
    fclose(new);
}

int prepare_root(void) {
    for (size_t i = 0; i < sizeof LINKS / sizeof *LINKS; i++) symlink(LINKS[i][0], LINKS[i][1]);
    apply_kernel_settings();
    mkdir("/dev/mqueue", 0755);
    if (!is_sub_guest()) mount("mqueue", "/dev/mqueue", "mqueue", MS_NOSUID | MS_NODEV | MS_NOEXEC, NULL);
    const char *name = first_line(home, "/vm/hostname", "guest");
    write_hosts(first_line(home, "/vm/address", NO_NETWORK_ADDRESS), name, first_line("/etc/", "hostname", name));
    prepare_container();
    prepare_modules();
    if (is_app_vm()) prepare_app_vm();
    start_resolver();
    return 0;
}
