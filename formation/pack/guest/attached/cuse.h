/* The parts of the CUSE protocol that serial.c uses, from Linux's include/uapi/linux/fuse.h. musl has no kernel headers. */
#ifndef CUSE_H
#define CUSE_H

#include <stdint.h>

enum { CUSE_OPEN = 14, CUSE_READ = 15, CUSE_WRITE = 16, CUSE_RELEASE = 18, CUSE_INTERRUPT = 36, CUSE_IOCTL = 39, CUSE_POLL = 40 };
enum { CUSE_MAJOR = 7, CUSE_MINOR = 31, UNRESTRICTED_IOCTL = 1, IOCTL_RETRY = 4, NOTIFY_POLL = 1, TRANSFER_SIZE_MAX = 4096 };

struct cuse_request {
    uint32_t size, operation;
    uint64_t id, unused[3];
    union {
        uint64_t file, interrupted_id;
        struct { uint64_t file, offset; uint32_t size, unused[3], flags, padding; char data[2 * TRANSFER_SIZE_MAX]; } transfer;
        struct { uint64_t file; uint32_t flags, command; uint64_t argument; uint32_t in_size, out_size; char data[64]; } control;
        struct { uint64_t file, handle; } poll;
    };
};

struct cuse_response {
    uint32_t size;
    int32_t error;
    uint64_t id;
};

struct cuse_device {
    uint32_t protocol_major, protocol_minor, unused, flags, read_size_max, write_size_max, major, minor, spare[10];
    char name[32];
};

struct cuse_control_result {
    uint32_t result, flags, in_count, out_count;
    union {
        struct { uint64_t address, size; } wanted;
        char data[64];
    };
};

#endif
