/* Opens the channel to the host: a virtio-serial port, or else a vsock connection. */
#define _GNU_SOURCE
#include <dirent.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <unistd.h>

#include "../agent.h"

enum {
    /* As in formation/vmm/hypervisor/cloud_hypervisor/config.py. */
    VSOCK_CID = 3,
    VSOCK_PORT = 5000,
    /* As in linux/vm_sockets.h, which musl does not include. */
    VSOCK_CID_HOST = 2,
};

#define PORT_NAME "org.formation.agent.0\n"

const char *find_port(void) {
    static char path[300];
    bool is_found = false;
    DIR *folder = opendir("/sys/class/virtio-ports");
    for (struct dirent *entry; folder && !is_found && (entry = readdir(folder));) {
        char name[64] = "";
        snprintf(path, sizeof path, "/sys/class/virtio-ports/%s/name", entry->d_name);
        int fd = open(path, O_RDONLY | O_CLOEXEC);
        is_found = fd >= 0 && read(fd, name, sizeof name - 1) > 0 && !strcmp(name, PORT_NAME);
        snprintf(path, sizeof path, "/dev/%s", entry->d_name);
        shut(&fd);
    }
    if (folder) closedir(folder);
    return is_found ? path : NULL;
}

int open_port(void) {
    const char *path = find_port();
    return path ? open(path, O_RDWR | O_NONBLOCK | O_CLOEXEC) : -1;
}

/* `sockaddr_vm` of linux/vm_sockets.h. */
struct vsock_address {
    unsigned short svm_family, reserved;
    unsigned svm_port, svm_cid;
    unsigned char flags, zero[3];
};

/* Binding to the guest's CID fails if the VM has no vsock device. */
int open_vsock(void) {
    struct vsock_address place = {.svm_family = AF_VSOCK, .svm_cid = VSOCK_CID, .svm_port = VSOCK_PORT};
    int listener = socket(AF_VSOCK, SOCK_STREAM | SOCK_NONBLOCK | SOCK_CLOEXEC, 0);
    if (bind(listener, (struct sockaddr *)&place, sizeof place) || listen(listener, 1)) shut(&listener);
    return listener;
}

int accept_vsock(int listener) {
    struct vsock_address from = {0};
    socklen_t size = sizeof from;
    int host = accept4(listener, (struct sockaddr *)&from, &size, SOCK_NONBLOCK | SOCK_CLOEXEC);
    if (host >= 0 && from.svm_family == AF_VSOCK && from.svm_cid != VSOCK_CID_HOST) shut(&host);
    return host;
}
