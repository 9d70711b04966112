/* The extended attributes in the messages of `agent volumes tree`, which include ACLs.
 *
 * Their encoding is the byte 1, and then for each its name, a NUL, the size of its value (4 bytes, little-endian) and the value.
 */
#define _GNU_SOURCE
#include <errno.h>
#include <string.h>
#include <sys/xattr.h>

#include "tree.h"

static char names[BLOCK_SIZE_MAX];

static ssize_t list_names(const char *name) {
    ssize_t size = llistxattr(name, names, sizeof names);
    return size < 0 && errno == ENOTSUP ? 0 : size;
}

ssize_t encode_attributes(const char *name, char data[BLOCK_SIZE_MAX]) {
    ssize_t names_size = list_names(name), size = 0;
    if (names_size < 0) return -1;
    data[size++] = 1;
    for (const char *key = names; key < names + names_size; key += strlen(key) + 1) {
        uint32_t value_size;
        ssize_t value_at = size + strlen(key) + 1 + sizeof value_size;
        if (value_at >= BLOCK_SIZE_MAX) return errno = E2BIG, -1;
        ssize_t got = lgetxattr(name, key, data + value_at, BLOCK_SIZE_MAX - value_at);
        if (got < 0) return -1;
        value_size = got;
        strcpy(data + size, key);
        memcpy(data + value_at - sizeof value_size, &value_size, sizeof value_size);
        size = value_at + got;
    }
    return size;
}

bool replace_attributes(const char *name, const char *data, size_t size) {
    ssize_t names_size = list_names(name);
    if (names_size < 0) return false;
    for (const char *key = names; key < names + names_size; key += strlen(key) + 1)
        if (lremovexattr(name, key) && errno != ENODATA) return false;
    for (size_t at = 1; at < size;) {
        uint32_t value_size;
        const char *key = data + at;
        at += strnlen(key, size - at) + 1 + sizeof value_size;
        if (at > size) return errno = EINVAL, false;
        memcpy(&value_size, data + at - sizeof value_size, sizeof value_size);
        if (value_size > size - at) return errno = EINVAL, false;
        if (lsetxattr(name, key, data + at, value_size, 0)) return false;
        at += value_size;
    }
    return true;
}
