/* Turns the labels of a BPF program into jump offsets. */
#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "assembler.h"

/* A program, and the offsets that its kind of jump can hold. */
struct listing {
    const struct statement *statements;
    size_t count;
    long offset_min, offset_max;
};

static _Noreturn void reject(const char *label, const char *problem) {
    dprintf(2, "formation: cannot assemble a BPF program: the label %s is %s\n", label, problem);
    abort();
}

/* The number of instructions before a statement. */
static long position_of(const struct listing *listing, size_t index) {
    long position = 0;
    for (size_t i = 0; i < index; i++)
        if (!listing->statements[i].label) position++;
    return position;
}

/* The index of the first statement that defines a label. */
static size_t find_label(const struct listing *listing, const char *label) {
    for (size_t i = 0; i < listing->count; i++)
        if (listing->statements[i].label && !strcmp(listing->statements[i].label, label)) return i;
    reject(label, "unknown");
}

static void reject_duplicates(const struct listing *listing) {
    for (size_t i = 0; i < listing->count; i++) {
        const char *label = listing->statements[i].label;
        if (label && find_label(listing, label) != i) reject(label, "defined twice");
    }
}

/* The kernel counts an offset from the instruction after the jump. */
static long jump_offset(const struct listing *listing, size_t jump_index, const char *label) {
    if (!label) return 0;
    long destination = position_of(listing, find_label(listing, label));
    if (destination == position_of(listing, listing->count)) reject(label, "after the last instruction");
    long offset = destination - (position_of(listing, jump_index) + 1);
    if (offset < listing->offset_min || offset > listing->offset_max) reject(label, "out of range");
    return offset;
}

size_t assemble(const struct statement *program, size_t count, struct instruction *output) {
    const struct listing listing = {program, count, INT16_MIN, INT16_MAX};
    size_t output_count = 0;
    reject_duplicates(&listing);
    for (size_t i = 0; i < count; i++) {
        if (program[i].label) continue;
        struct instruction instruction = program[i].instruction;
        if (program[i].if_true) instruction.offset = jump_offset(&listing, i, program[i].if_true);
        output[output_count++] = instruction;
    }
    return output_count;
}

size_t assemble_classic(const struct statement *program, size_t count, struct classic_instruction *output) {
    const struct listing listing = {program, count, 0, UINT8_MAX};
    size_t output_count = 0;
    reject_duplicates(&listing);
    for (size_t i = 0; i < count; i++) {
        if (program[i].label) continue;
        output[output_count++] = (struct classic_instruction){
            .code = program[i].instruction.code,
            .if_true = jump_offset(&listing, i, program[i].if_true),
            .if_false = jump_offset(&listing, i, program[i].if_false),
            .constant = program[i].instruction.constant,
        };
    }
    return output_count;
}
