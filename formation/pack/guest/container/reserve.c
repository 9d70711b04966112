/* Lets a container start although another one has filled the root disk that they share.
 *
 * ext4 gives nobody the blocks that `reserved_clusters` counts. The app VM adds some at its boot, and *lends* them when a container
 * starts on a full disk. There is one loan at a time, so a runaway writer gains little. It is repaid at a start that finds room.
 *
 * The node caps a growing disk with the same number (formation/vmm/guest/disk_cap.py). Its next cap ends a loan.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <sys/file.h>
#include <sys/param.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>
#include <sys/vfs.h>
#include <unistd.h>

#include "container.h"

/* In blocks of 4 KiB. */
enum {
    ROOM_BLOCKS = 32 * 256,
    /* With less, hardly any service starts. */
    FULL_BLOCKS = ROOM_BLOCKS / 2,
    /* The kernel needs these to finish the writes that it has accepted. */
    KERNEL_BLOCKS = 4096,
};

#define ROOT_DISK RUNTIME "/disk"
/* The number of reserved blocks before and after the loan. */
#define LOAN STATES "/.loan"

static const char *reserve_path(void) {
    struct stat disk = {0};
    char device[PATH_MAX] = "/";
    stat(ROOT_DISK, &disk);
    readlink(formatted("/sys/dev/block/%u:%u", major(disk.st_dev), minor(disk.st_dev)), device, sizeof device - 1);
    return formatted("/sys/fs/ext4%s/reserved_clusters", strrchr(device, '/'));
}

static long long read_reserve(void) { return read_field(reserve_path(), "", 10); }

static bool set_reserve(long long block_count) { return write_text(reserve_path(), formatted("%lld", block_count)); }

void reserve_room(void) { set_reserve(read_reserve() + ROOM_BLOCKS); }

static void lend_or_repay(const struct statfs *disk) {
    long long reserved = read_reserve(), before = 0, after = 0;
    const char *loan = read_file(LOAN, "", &(size_t){0});
    if (loan && sscanf(loan, "%lld %lld", &before, &after) == 2 && after == reserved) {
        if ((long long)disk->f_bfree >= before + ROOM_BLOCKS && set_reserve(before)) unlink(LOAN);
        return;
    }
    unlink(LOAN);
    after = MAX(KERNEL_BLOCKS, (long long)disk->f_bfree - ROOM_BLOCKS);
    if (disk->f_bavail < FULL_BLOCKS && after < reserved && set_reserve(after)) write_text(LOAN, formatted("%lld %lld", reserved, after));
}

void make_room(void) {
    struct statfs disk;
    int lock = open(STATES, O_RDONLY | O_CLOEXEC);
    if (lock >= 0 && !flock(lock, LOCK_EX) && !statfs(ROOT_DISK, &disk)) lend_or_repay(&disk);
    shut(&lock);
}
