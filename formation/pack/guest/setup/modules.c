/* Loads the kernel's optional modules, which only some images have; see base/modules.py.
 *
 * The agent is the kernel's modprobe helper. A module is therefore loaded when a program in any namespace first needs it, as on
 * a Docker host. The requested name comes from that program, so it is only compared, and never used as a path.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <sys/utsname.h>
#include <sys/wait.h>
#include <unistd.h>

#include "../agent.h"
#include "../net/vpn/vpn.h"
#include "../on_host/on_host.h"

/* As in container/oci.py. */
#define MODULES RUNTIME "/modules"
enum { MISC_MAJOR = 10, TUN_MINOR = 200, FUSE_MINOR = 229 };
#define SUFFIX ".ko.xz"
/* An image that was built before version 0.4.0 has uncompressed modules here, with lists in load order. */
#define OLDER_NFS RUNTIME "/lib/modules/nfs/"

/* The running kernel's directory in `parent`, with a final slash. */
static const char *directory_in(const char *parent) {
    struct utsname system;
    uname(&system);
    return formatted("%s/%s/", parent, system.release);
}

/* Load the module in a file, and close that. */
static bool insert(int fd) {
    bool is_loaded = fd >= 0 && (!syscall(SYS_finit_module, fd, "", 0) || errno == EEXIST);
    shut(&fd);
    return is_loaded;
}

static int decompress(const char *path) {
    int status, fd = memfd_create("module", 0);
    pid_t pid = fd < 0 ? -1 : fork();
    if (!pid) {
        dup2(fd, 1);
        execl(BUSYBOX, "xzcat", path, NULL);
        _exit(127);
    }
    if (pid < 0 || waitpid(pid, &status, 0) != pid || status) shut(&fd);
    return fd;
}

static bool is_live(const char *name) {
    char state = 0;
    int fd = open(formatted("/sys/module/%.*s/initstate", (int)strcspn(name, "."), name), O_RDONLY | O_CLOEXEC);
    bool has_state = fd >= 0 && read(fd, &state, 1) == 1;
    shut(&fd);
    return has_state && state == 'l';
}

/* The rest of the first line of an index that begins with `start`, or NULL. The caller owns the result. */
static char *look_up(const char *index, const char *start) {
    char *found = NULL, *text = read_file(directory_in(MODULES), index, &(size_t){0});
    for (char *rest = text, *line; !found && (line = strsep(&rest, "\n"));)
        if (!strncmp(line, start, strlen(start))) found = strdup(line + strlen(start));
    free(text);
    return found;
}

static bool load_file(const char *file) { return is_live(file) || insert(decompress(formatted("%s%s", directory_in(MODULES), file))); }

static bool load_module(const char *name) {
    char *needs = look_up("modules.dep", formatted("%s" SUFFIX ":", name));
    if (!needs) return errno = ENOENT, false;
    for (char *last; (last = strrchr(needs, ' ')); *last = 0)
        if (!load_file(last + 1)) return false;
    return load_file(formatted("%s" SUFFIX, name));
}

bool load_modules(const char *names) {
    /* The host loads its own modules on demand. */
    if (is_on_host()) return true;
    for (char *rest = strdup(names), *name; (name = strsep(&rest, " "));)
        if (!is_live(name) && !load_module(name)) return false;
    return true;
}

int serve_module_request(char **arguments) {
    /* The kernel passes `-q -- NAME`, and iptables `NAME -q`. */
    char **operand = arguments + 1;
    while (operand[1] && **operand == '-') operand++;
    char *name = strdup(*operand);
    for (char *dash; (dash = strchr(name, '-'));) *dash = '_';
    const char *aliased = look_up("modules.alias", formatted("alias %s ", name));
    if (load_module(aliased ? aliased : name)) return 0;
    /* An image can have modules of its own, such as a GPU's driver. */
    if (!is_app_vm()) execv("/sbin/modprobe", (char *[]){"modprobe", "-q", "--", *operand, NULL});
    return 1;
}

static bool keeps_modules(void) { return service_option("FORMATION_MODULES", 0); }

bool load_nfs_modules(bool is_server) {
    char *older = read_file(OLDER_NFS, is_server ? "server" : "client", &(size_t){0});
    for (char *name; (name = strsep(&older, "\n")) && *name;) insert(open(formatted(OLDER_NFS "%s.ko", name), O_RDONLY | O_CLOEXEC));
    if (!load_modules(is_server ? "nfsd" : "nfsv4")) return false;
    /* The files are in memory. */
    remove_tree(OLDER_NFS);
    if (!keeps_modules()) remove_tree(MODULES);
    return true;
}

/* Opening the device loads its module. */
static void create_device(const char *path, int minor) {
    mknod(path, S_IFCHR, makedev(MISC_MAJOR, minor));
    chmod(path, 0666);
}

void prepare_modules(void) {
    if (access(MODULES, F_OK) || !keeps_modules()) return;
    link(AGENT, MODPROBE);
    write_text("/proc/sys/kernel/modprobe", MODPROBE);
    mkdir("/dev/net", 0755);
    create_device("/dev/net/tun", TUN_MINOR);
    create_device("/dev/fuse", FUSE_MINOR);
    if (is_app_vm()) return;
    if (!access(in_home("image/container"), F_OK)) allow_forwarding();
    /* For the image's modprobe, unless the image has its own modules for this kernel. */
    const char *usual = directory_in("/lib/modules");
    rmdir(usual);
    if (access(usual, F_OK)) {
        make_directories(usual);
        bind_read_only(directory_in(MODULES), usual);
    }
    /* As `_PRELOADED` in container/oci.py. */
    load_modules("tun wireguard nf_conntrack ip_tables ip6_tables");
}
