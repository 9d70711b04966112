/* The messages of `agent volumes tree`. formation/core/trees/wire.py describes them. */
#ifndef TREE_H
#define TREE_H

#include <limits.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <sys/types.h>

enum { STAT = 1, LIST, READ, HASH, OPEN, BLOCK, CLOSE, MAKE, LINK, SET, REMOVE, MOVE, SYNC, COMMIT, ENTRY, END, FAILURE };
enum { BLOCK_SIZE_MAX = 64 * 1024, SHA256_SIZE = 32 };

/* The mode of a STAT or LIST that asks for extended attributes. */
enum { WITH_ATTRIBUTES = 1 };

#define NO_TIME INT64_MIN
#define STATE_DIRECTORY ".formation-sent"

struct head {
    uint16_t kind, name_size;
    uint32_t data_size, mode, uid, gid, unused;
    uint64_t size;
    int64_t modified_ns;
    uint64_t inode;
};

struct message {
    struct head head;
    /* Both end with a NUL. */
    char name[PATH_MAX], data[BLOCK_SIZE_MAX + 1];
};

/* ---- tree_change.c; paths are relative to the working directory, which is the volume's root */

/* Returns false at the end of the input, or if it is malformed. */
bool read_message(FILE *input, struct message *message);
/* Carry out a message that changes the volume. Returns false, with `errno` set, if that fails. */
bool apply_change(const struct message *message);
bool has_journal(void);
/* Carry out the journal if there is one, and remove what the transaction has left. */
bool finish_transaction(void);

/* ---- tree_attributes.c */

/* Encode the extended attributes of a path, without following a link. Returns their size, or -1. */
ssize_t encode_attributes(const char *name, char data[BLOCK_SIZE_MAX]);
/* Make the encoded ones the path's only extended attributes. */
bool replace_attributes(const char *name, const char *data, size_t size);

/* ---- sha256.c */

struct sha256 {
    uint32_t state[8];
    uint64_t size;
    uint8_t block[64];
};

void sha256_begin(struct sha256 *hash);
void sha256_add(struct sha256 *hash, const void *data, size_t size);
void sha256_end(struct sha256 *hash, uint8_t *digest);

#endif
