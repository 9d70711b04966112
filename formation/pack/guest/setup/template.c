/* `agent template HOME`: waits while the host saves this guest as a template, and continues in each clone of it.
 *
 * A clone gets its own randomness and time before anything else, then its configuration, then its disks and network cards.
 * Any failure ends the guest, and the host boots the VM instead. The messages are described in
 * formation/vmm/hypervisor/qemu/templates/handoff.py.
 */
#define _GNU_SOURCE
#include <endian.h>
#include <fcntl.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#include "../agent.h"

enum { RETRY_US = 5 * 1000, NS_PER_S = 1000 * 1000 * 1000 };

struct __attribute__((packed)) head {
    uint64_t now_ns;
    uint8_t seed[SEED_SIZE];
    uint32_t archive_size;
};

static int port;

static bool receive(void *data, size_t size) {
    for (size_t done = 0; done < size;) {
        ssize_t got = read(port, (char *)data + done, size - done);
        if (got < 0) return false;
        /* The port is at its end while the host is not connected. */
        if (!got) usleep(RETRY_US);
        done += got;
    }
    return true;
}

/* Start the program that unpacks an archive from `*input`, so that no clone has to. */
static pid_t start_unpacker(int *input) {
    int ends[2];
    if (pipe2(ends, O_CLOEXEC)) return -1;
    pid_t child = vfork();
    if (!child) {
        dup2(ends[0], 0);
        /* It prints the archive's size. */
        dup2(open("/dev/null", O_WRONLY | O_CLOEXEC), 2);
        execl("/base/bin/busybox", "cpio", "-idmu", NULL);
        _exit(1);
    }
    close(ends[0]);
    *input = ends[1];
    return child;
}

static bool pass_on(int output, size_t size) {
    char data[4096];
    for (size_t piece; size; size -= piece) {
        piece = size < sizeof data ? size : sizeof data;
        if (!receive(data, piece) || write(output, data, piece) != (ssize_t)piece) return false;
    }
    return !close(output);
}

int wait_as_template(void) {
    struct head head;
    int archive = -1, status;
    const char *path;
    while (!(path = find_port()) || (port = open(path, O_RDWR | O_CLOEXEC)) < 0) usleep(RETRY_US);
    pid_t unpacker = start_unpacker(&archive);
    if (unpacker < 0 || unlink(in_home("template")) || write(port, "W", 1) != 1 || !receive(&head, sizeof head)) return 1;

    uint64_t now_ns = be64toh(head.now_ns);
    if (!reseed(head.seed) || clock_settime(CLOCK_REALTIME, &(struct timespec){now_ns / NS_PER_S, now_ns % NS_PER_S})) return 1;
    if (!pass_on(archive, be32toh(head.archive_size)) || waitpid(unpacker, &status, 0) != unpacker || status) return 1;
    if (!write_text("/sys/bus/pci/rescan", "1") || access("/dev/vda", F_OK)) return 1;
    return write(port, "S", 1) != 1;
}
