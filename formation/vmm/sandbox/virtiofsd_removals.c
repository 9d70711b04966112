/* A part of virtiofsd_preload.c: keeps the files that a guest removes while an update is on trial.
 *
 * That applies below a directory that contains `trial_path`. devices/folders/removed_files.py creates it, and has its format.
 */

enum {
    CREATED_COUNT_MAX = 4096,
    /* Both programs open /proc/self/fd as they start. */
    PROC_FD_MAX = 64,
    PROC_MAGIC = 0x9fa0,
    PATH_SIZE_MAX = 4096,
    TRIAL_PATH_SIZE_MAX = 128,
    NUMBER_SIZE_MAX = 24,
};

#define KEPT_FILES "/files/"
#define ORIGIN_SUFFIX ".origin"

static char trial_path[TRIAL_PATH_SIZE_MAX];

/* What the guest has created lately, by inode. A file that it both creates and removes during a trial is not kept. */
static struct creation {
    uint64_t identity;
    time_t at_s;
} creations[CREATED_COUNT_MAX];

__attribute__((constructor)) static void read_trial_path(void) {
    const char *path = getenv("FORMATION_TRIAL");
    if (path && strlen(path) < sizeof trial_path) strcpy(trial_path, path);
}

/* The host may give a removed file's inode to another one. */
static uint64_t identity_of(const struct stat *status, const char *name) {
    uint64_t identity = status->st_ino;
    while (*name) identity = 31 * identity + *name++;
    return identity;
}

static long note_creation(long fd, const char *name, uint64_t flags) {
    struct stat status;
    if (fd >= 0 && flags & O_CREAT && !get_status(fd, "", &status, AT_EMPTY_PATH) && !status.st_size)
        creations[status.st_ino % CREATED_COUNT_MAX] = (struct creation){identity_of(&status, name), status.st_ctime};
    return fd;
}

/* Return whether the guest has created a file after this time, and forget that. */
static bool take_creation(const struct stat *status, const char *name, time_t since_s) {
    struct creation *creation = &creations[status->st_ino % CREATED_COUNT_MAX];
    if (creation->identity != identity_of(status, name)) return false;
    creation->identity = 0;
    return creation->at_s > since_s;
}

/* Write a number, and return its end. */
static char *put_number(char *text, uint64_t number) {
    if (number >= 10) text = put_number(text, number / 10);
    *text++ = '0' + number % 10;
    *text = 0;
    return text;
}

/* Write a descriptor's path in the server's root, and return its length; -1 if it has none. */
static long path_of(int fd, char path[PATH_SIZE_MAX]) {
    static int proc_fd;
    char number[NUMBER_SIZE_MAX];
    struct statfs system;
    put_number(number, fd);
    for (int each = 3; !proc_fd && each < PROC_FD_MAX; each++) {
        if (call(SYS_fstatfs, each, (long)&system, 0, 0, 0, 0) || system.f_type != PROC_MAGIC) continue;
        if (call(SYS_readlinkat, each, (long)number, (long)path, 1, 0, 0) > 0) proc_fd = each;
    }
    return call(SYS_readlinkat, proc_fd, (long)number, (long)path, PATH_SIZE_MAX - 1, 0, 0);
}

/* Move a file into the trial's directory, whose path `kept` has room for more. `origin` is the file's path in its folder. */
static int keep(int directory, const char *name, char *kept, const char *origin) {
    static uint64_t count;
    char *number = stpcpy(kept + strlen(kept), KEPT_FILES), *end;
    long fd;
    /* An earlier server of this VM may have used a number. */
    do {
        strcpy(end = put_number(number, __atomic_add_fetch(&count, 1, __ATOMIC_RELAXED)), ORIGIN_SUFFIX);
        fd = call(SYS_openat, AT_FDCWD, (long)kept, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600, 0, 0);
    } while (fd < 0 && errno == EEXIST);
    if (fd < 0) return fail(EBUSY);
    long size = strlen(origin);
    bool is_written = call(SYS_write, fd, (long)origin, size, 0, 0, 0) == size;
    call(SYS_close, fd, 0, 0, 0, 0, 0);
    *end = 0;
    /* A file that cannot be kept, such as one on another disk, stays. */
    return is_written && !renameat(directory, name, AT_FDCWD, kept) ? 0 : fail(EBUSY);
}

static int remove_entry(int directory, const char *name, int flags) {
    char path[PATH_SIZE_MAX + NAME_MAX + 2], trial[PATH_SIZE_MAX + TRIAL_PATH_SIZE_MAX + 2 * NUMBER_SIZE_MAX];
    struct stat trial_status, status;
    long length = *trial_path && strlen(name) <= NAME_MAX ? path_of(directory, path) : -1;
    if (length > 0) strcpy(stpcpy(path + length, length > 1 ? "/" : ""), name);
    for (long at = length; length > 0 && at >= 0; at--) {
        if (path[at] != '/') continue;
        strcpy((char *)mempcpy(trial, path, at + 1), trial_path);
        if (get_status(AT_FDCWD, trial, &trial_status, AT_SYMLINK_NOFOLLOW)) continue;
        if (!strncmp(path, trial, strlen(trial))) return fail(EBUSY);
        if (flags & AT_REMOVEDIR || get_status(directory, name, &status, AT_SYMLINK_NOFOLLOW)) break;
        if (!(S_ISREG(status.st_mode) || S_ISLNK(status.st_mode)) || take_creation(&status, name, trial_status.st_mtime)) break;
        return keep(directory, name, trial, path + at + 1);
    }
    return call(SYS_unlinkat, directory, (long)name, flags, 0, 0, 0);
}
EXPORT(remove_entry, unlinkat);
