/* Updates a guest that was paused, restored, cloned or moved: its clock is behind, and copies share their random state. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <string.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

#include "../agent.h"
#include "../attached/attached.h"

enum {
    TIME_SIZE = 8,
    /* Smaller differences are left to formation/vmm/guest/timekeeper.py, as is a clock that is ahead. */
    LAG_MS_MIN = 200,
};

/* RNDADDENTROPY and RNDRESEEDCRNG of linux/random.h. */
#define ADD_ENTROPY _IOW('R', 0x03, int[2])
#define RESEED _IO('R', 0x07)

/* The message may have been delayed, so its time is only a lower bound: the clock is never set back. */
static void advance_clock(uint64_t host_ms) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (host_ms < now.tv_sec * 1000ULL + now.tv_nsec / 1000000 + LAG_MS_MIN) return;
    clock_settime(CLOCK_REALTIME, &(struct timespec){host_ms / 1000, host_ms % 1000 * 1000000});
}

bool reseed(const uint8_t *seed) {
    struct {
        int bit_count, size;
        uint8_t seed[SEED_SIZE];
    } entropy = {SEED_SIZE * 8, SEED_SIZE, {0}};
    memcpy(entropy.seed, seed, SEED_SIZE);
    int fd = open("/dev/urandom", O_RDONLY | O_CLOEXEC);
    if (fd < 0) return false;
    bool is_reseeded = !ioctl(fd, ADD_ENTROPY, &entropy) && !ioctl(fd, RESEED, 0);
    close(fd);
    return is_reseeded;
}

/* Milliseconds since the Unix epoch, big-endian, then the seed. */
void refresh_guest(const uint8_t *data, size_t size) {
    uint64_t host_ms = 0;
    if (size != TIME_SIZE + SEED_SIZE) return;
    for (int i = 0; i < TIME_SIZE; i++) host_ms = host_ms << 8 | data[i];
    advance_clock(host_ms);
    reseed(data + TIME_SIZE);
    probe_nas();
}
