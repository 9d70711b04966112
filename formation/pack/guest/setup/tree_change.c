/* The changes that a client makes to a volume, and the journal that makes a set of them atomic.
 *
 * The client writes new files into WORK, and then the journal: MOVE and SET messages that put them in place. Repeating the journal
 * from its start is harmless, because a MOVE does nothing if its source is gone or its destination exists. The transaction ends
 * when WORK is renamed. One that a power cut interrupts is finished at the next mount, before a service sees the volume.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <ftw.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>

#include "../agent.h"
#include "tree.h"

#define WORK STATE_DIRECTORY "/work"
#define JOURNAL WORK "/journal"
#define IMPORTING WORK "/importing"
#define TRASH STATE_DIRECTORY "/trash"

enum { NS_PER_S = 1000000000 };

static int file = -1;
static uint64_t file_size;

bool read_message(FILE *input, struct message *message) {
    struct head *head = &message->head;
    if (fread(head, sizeof *head, 1, input) != 1 || head->name_size >= PATH_MAX || head->data_size > BLOCK_SIZE_MAX) return false;
    message->name[head->name_size] = message->data[head->data_size] = 0;
    return fread(message->name, 1, head->name_size, input) == head->name_size &&
           fread(message->data, 1, head->data_size, input) == head->data_size;
}

static bool exists(const char *name) { return !lstat(name, &(struct stat){0}); }

static const struct timespec *times_of(const struct head *head) {
    static struct timespec times[2] = {{.tv_nsec = UTIME_OMIT}};
    int64_t ns = head->modified_ns % NS_PER_S;
    times[1] = (struct timespec){head->modified_ns / NS_PER_S - (ns < 0), ns < 0 ? ns + NS_PER_S : ns};
    if (head->modified_ns == NO_TIME) times[1].tv_nsec = UTIME_OMIT;
    return times;
}

/* The mode follows the owner, because a change of owner clears the setuid bit. */
static bool set_attributes(const char *name, const struct head *head) {
    return !lchown(name, head->uid, head->gid) && (S_ISLNK(head->mode) || !chmod(name, head->mode & 07777)) &&
           !utimensat(AT_FDCWD, name, times_of(head), AT_SYMLINK_NOFOLLOW);
}

/* An ACL comes first, because it changes the mode. */
static bool set_metadata(const struct message *message) {
    if (message->head.data_size && !replace_attributes(message->name, message->data, message->head.data_size)) return false;
    return set_attributes(message->name, &message->head);
}

static bool open_file(const char *name, uint64_t size) {
    if (file >= 0) close(file);
    file = open(name, O_WRONLY | O_NOFOLLOW | O_CLOEXEC | (size ? 0 : O_CREAT | O_TRUNC), 0600);
    file_size = size;
    return file >= 0 && (!size || !ftruncate(file, size));
}

static bool write_block(const struct message *message) {
    for (ssize_t size, done = 0; done < message->head.data_size; done += size)
        if ((size = pwrite(file, message->data + done, message->head.data_size - done, message->head.size + done)) <= 0) return false;
    file_size = message->head.size + message->head.data_size;
    return true;
}

static bool close_file(const struct head *head) {
    if (file_size != head->size && ftruncate(file, head->size)) return false;
    if (head->mode && (fchown(file, head->uid, head->gid) || fchmod(file, head->mode & 07777) || futimens(file, times_of(head))))
        return false;
    int failed = close(file);
    file = -1;
    return !failed;
}

static bool make(const struct message *message) {
    const char *name = message->name;
    if (S_ISDIR(message->head.mode)) return !mkdir(name, message->head.mode & 0777) || errno == EEXIST;
    return !(S_ISLNK(message->head.mode) ? symlink(message->data, name) : mkfifo(name, 0600)) && set_attributes(name, &message->head);
}

static int remove_entry(const char *name, const struct stat *status, int type, struct FTW *walk) {
    (void)status, (void)type, (void)walk;
    return remove(name);
}

bool remove_tree(const char *name) {
    return !exists(name) || !nftw(name, remove_entry, WALK_DEPTH_MAX, FTW_DEPTH | FTW_PHYS | FTW_MOUNT);
}

static bool sync_volume(void) {
    int root = open(".", O_RDONLY | O_CLOEXEC), failed = syncfs(root), number = errno;
    close(root);
    errno = number;
    return !failed;
}

bool apply_change(const struct message *message) {
    const char *name = message->name;
    switch (message->head.kind) {
    case OPEN: return open_file(name, message->head.size);
    case BLOCK: return write_block(message);
    case CLOSE: return close_file(&message->head);
    case MAKE: return make(message);
    case LINK: return !link(message->data, name);
    case SET: return set_metadata(message) || errno == ENOENT;
    case REMOVE: return remove_tree(name);
    case MOVE: return exists(message->data) || !rename(name, message->data) || errno == ENOENT;
    case SYNC: return sync_volume();
    case COMMIT: return finish_transaction();
    }
    errno = EINVAL;
    return false;
}

static bool run_journal(FILE *journal) {
    static struct message message;
    while (read_message(journal, &message))
        if ((message.head.kind == MOVE || message.head.kind == SET) && !apply_change(&message)) return false;
    return !ferror(journal);
}

bool has_journal(void) { return exists(JOURNAL); }

bool finish_transaction(void) {
    char trash[] = TRASH "/XXXXXX";
    if (has_journal()) {
        FILE *journal = fopen(JOURNAL, "re");
        bool is_done = journal && sync_volume() && run_journal(journal) && sync_volume();
        int number = errno;
        if (journal) fclose(journal);
        errno = number;
        if (!is_done || (mkdir(TRASH, 0700) && errno != EEXIST) || !mkdtemp(trash) || rename(WORK, trash) || !sync_volume()) return false;
    }
    remove_tree(TRASH);
    /* Some services initialise only a directory that is empty. */
    rmdir(STATE_DIRECTORY);
    return true;
}

void recover_tree(const char *root) {
    int before = open(".", O_PATH | O_CLOEXEC);
    if (!chdir(root) && exists(STATE_DIRECTORY)) finish_transaction();
    if (fchdir(before)) chdir("/");
    close(before);
}

bool is_tree_unfinished(const char *root) {
    int volume = open(root, O_PATH | O_CLOEXEC);
    bool is_unfinished = !faccessat(volume, IMPORTING, F_OK, 0) || !faccessat(volume, JOURNAL, F_OK, 0);
    close(volume);
    return is_unfinished;
}
