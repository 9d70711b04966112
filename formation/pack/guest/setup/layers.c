/* Finds disks by their serials. The image layers of an app VM are SCSI disks under QEMU, and otherwise virtio disks.
 *
 * The SCSI controller sends no hot-plug events. Linux handles those late and in any order, so a removal could hit the disk that
 * has since taken the same address. Instead, the bus is scanned when a layer is missing. Until then the kernel still lists the
 * disks that were unplugged, so a disk is used only after the host has confirmed its serial.
 *
 * Sources: SCSI Primary Commands 3, sections 6.4 and 7.6.10; Linux, drivers/scsi/scsi_sysfs.c.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <fcntl.h>
#include <limits.h>
#include <scsi/sg.h>
#include <stdio.h>
#include <string.h>
#include <sys/file.h>
#include <sys/ioctl.h>
#include <unistd.h>

#include "../on_host/on_host.h"

enum {
    /* An emulated guest that starts all of its containers at once has a hundred disks to probe. */
    WAIT_MS_MAX = 30 * 1000,
    /* The kernel probes the disks in the background after a scan. */
    RESCAN_MS = 2000,
    POLL_US = 10 * 1000,
    INQUIRY = 0x12,
    VITAL_DATA = 1,
    SERIAL_PAGE = 0x80,
    HEADER_SIZE = 4,
    /* The header, a serial of up to 20 bytes, and a NUL. */
    TEXT_SIZE = 32,
    BAD_TARGET = 4,
    ILLEGAL_REQUEST = 5,
};

/* The controller's only target, and all of its logical units. */
#define SCAN_FILE "/sys/class/scsi_host/host0/scan"
#define SCAN_RANGE "0 0 -"

enum presence { UNKNOWN, PRESENT, UNPLUGGED };

/* The result has only NULs if the disk lacks the attribute. */
static void read_attribute(const char *disk, const char *name, char text[TEXT_SIZE]) {
    char path[PATH_MAX];
    snprintf(path, sizeof path, "/sys/block/%s/%s", disk, name);
    memset(text, 0, TEXT_SIZE);
    int fd = open(path, O_RDONLY | O_CLOEXEC);
    if (fd >= 0 && read(fd, text, TEXT_SIZE - 1) < 0) text[0] = 0;
    shut(&fd);
}

/* Ask the host whether it still has the SCSI disk that the kernel found at this address. */
static enum presence check_presence(const char *disk) {
    char path[PATH_MAX], known[TEXT_SIZE], sector_count[TEXT_SIZE], page[TEXT_SIZE] = "";
    unsigned char command[6] = {INQUIRY, VITAL_DATA, SERIAL_PAGE, 0, TEXT_SIZE - 1}, sense[TEXT_SIZE] = {0};
    sg_io_hdr_t request = {
        .interface_id = 'S',
        .dxfer_direction = SG_DXFER_FROM_DEV,
        .cmdp = command,
        .cmd_len = sizeof command,
        .dxferp = page,
        .dxfer_len = TEXT_SIZE - 1,
        .sbp = sense,
        .mx_sb_len = sizeof sense,
    };
    snprintf(path, sizeof path, "/dev/%s", disk);
    int fd = open(path, O_RDONLY | O_NONBLOCK | O_CLOEXEC);
    bool has_response = fd >= 0 && !ioctl(fd, SG_IO, &request);
    shut(&fd);
    if (!has_response) return UNKNOWN;
    if (request.host_status == BAD_TARGET || (sense[2] & 0xf) == ILLEGAL_REQUEST) return UNPLUGGED;
    if (request.host_status || request.status) return UNKNOWN;

    read_attribute(disk, "device/vpd_pg80", known);
    read_attribute(disk, "size", sector_count);
    /* A disk that was unplugged while the kernel probed it has no size. */
    return strcmp(known + HEADER_SIZE, page + HEADER_SIZE) || sector_count[0] == '0' ? UNPLUGGED : PRESENT;
}

static bool is_scsi_disk(const char *disk, const char *serial) {
    char page[TEXT_SIZE];
    if (strncmp(disk, "sd", 2)) return false;
    read_attribute(disk, "device/vpd_pg80", page);
    return !strcmp(page + HEADER_SIZE, serial) && check_presence(disk) == PRESENT;
}

static bool is_virtio_disk(const char *disk, const char *serial) {
    char text[TEXT_SIZE];
    if (strncmp(disk, "vd", 2)) return false;
    read_attribute(disk, "serial", text);
    text[strcspn(text, "\n")] = 0;
    return !strcmp(text, serial);
}

static bool find_matching(bool matches(const char *, const char *), const char *serial, char *device, size_t size) {
    DIR *disks = opendir("/sys/block");
    if (!disks) return false;
    int fd = -1;
    for (struct dirent *disk; fd < 0 && (disk = readdir(disks));) {
        if (!matches(disk->d_name, serial)) continue;
        /* A new disk is listed shortly before it can be opened. */
        if (snprintf(device, size, "/dev/%s", disk->d_name) < (int)size) fd = open(device, O_RDONLY | O_CLOEXEC);
    }
    closedir(disks);
    return fd >= 0 && !close(fd);
}

/* Make the kernel's SCSI disks match the host's. */
static void scan_bus(void) {
    DIR *disks = opendir("/sys/block");
    if (!disks) return;
    /* Another process must not reuse a disk's name between its check and its deletion. Each mount of /sys has its own locks. */
    int lock = open("/dev", O_RDONLY | O_CLOEXEC);
    if (!flock(lock, LOCK_EX)) {
        for (struct dirent *disk; (disk = readdir(disks));) {
            if (strncmp(disk->d_name, "sd", 2) || check_presence(disk->d_name) != UNPLUGGED) continue;
            char path[PATH_MAX];
            snprintf(path, sizeof path, "/sys/block/%s/device/delete", disk->d_name);
            write_text(path, "1");
        }
        write_text(SCAN_FILE, SCAN_RANGE);
    }
    shut(&lock);
    closedir(disks);
}

bool find_virtio_disk(const char *serial, char *device, size_t size) {
    return is_on_host() ? find_host_disk(serial, device, size) : find_matching(is_virtio_disk, serial, device, size);
}

bool find_plugged_layer(const char *serial, char *device, size_t size) {
    if (is_on_host()) return find_host_disk(serial, device, size);
    int64_t deadline_ms = now_ms() + WAIT_MS_MAX, scan_at_ms = 0;
    for (;;) {
        bool has_controller = !access(SCAN_FILE, F_OK);
        if (find_matching(has_controller ? is_scsi_disk : is_virtio_disk, serial, device, size)) return true;
        if (now_ms() > deadline_ms) return false;
        if (has_controller && now_ms() >= scan_at_ms) {
            scan_bus();
            scan_at_ms = now_ms() + RESCAN_MS;
        }
        usleep(POLL_US);
    }
}
