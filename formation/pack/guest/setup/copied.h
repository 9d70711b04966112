/* The interface between copied.c, copied_tree.c and bound.c. core/model/workload/copied.py describes the archives. */
#ifndef COPIED_H
#define COPIED_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <sys/types.h>

/* The name of a single file within its directory. */
#define SINGLE_FILE "file"

enum { PART_COUNT = 2, DIGEST_SIZE = 32 };

struct archive_header {
    char magic[4];
    uint16_t is_file, mode;
    uint8_t digest[DIGEST_SIZE];
};

/* The records of one copied path: those from the image, then the private ones. */
struct content {
    struct archive_header header;
    struct part {
        const char *start, *end;
    } parts[PART_COUNT];
};

/* Add an archive, if it exists, as part `index`. Returns whether it is absent or valid. */
bool open_archive(struct content *content, int index, const char *path);
/* Bring a directory up to date. Returns false, with errno, on a failure. `*refusal` says why it was left as it is, or is NULL. */
bool update_tree(int root, const struct content *content, uid_t uid, gid_t gid, const char **refusal);
/* Whether a directory has any data that `update_tree` did not put there. */
bool is_tree_written(int root);
uint64_t hash_bytes(uint64_t hash, const void *data, size_t size);

enum source_state { SOURCE_AWAITED, SOURCE_FILE, SOURCE_DIRECTORY };
/* Turn `ROOT/./SUBPATH` into the path to mount at `path`, and create it unless it is awaited. */
enum source_state prepare_source(char *source, const char *kind, const char *path, bool is_written);
/* Bind `source` at `path` with further mount flags, and move the mounts below `path` on top of it. Returns NULL, or why not. */
const char *cover(const char *path, const char *source, bool is_file, int flags);

/* shares.c: mount an overlay whose upper layer is on the root disk, and is empty at first. */
bool mount_scratch_overlay(const char *name, const char *lower, const char *path, int flags);

#endif
