/* Assembles BPF programs whose jumps name labels. The constants are those of linux/bpf.h and linux/filter.h, which musl lacks.
 *
 * A program is an array of the statements below. Source: Linux, Documentation/bpf/standardization/instruction-set.rst.
 */
#ifndef BPF_ASSEMBLER_H
#define BPF_ASSEMBLER_H

#include <stddef.h>
#include <stdint.h>

/* `struct bpf_insn` */
struct instruction {
    uint8_t code, target : 4, source : 4;
    int16_t offset;
    int32_t constant;
};

/* `struct sock_filter` */
struct classic_instruction {
    uint16_t code;
    uint8_t if_true, if_false;
    uint32_t constant;
};

/* Either a label or an instruction. */
struct statement {
    const char *label;
    struct instruction instruction;
    /* The labels to which it jumps; NULL for the next instruction. Only classic BPF has `if_false`. */
    const char *if_true, *if_false;
};

/* Names the next instruction. */
#define LABEL(name) {.label = (name)}

/* ---- eBPF */

/* R1 points to the program's context at first. A call takes R1 to R5, overwrites them, and returns its result in R0.
 * STACK points to the end of the stack, so the offsets from it are negative. */
enum { R0, R1, R2, R3, R4, R5, R6, R7, R8, R9, STACK };

#define INSTRUCTION(code, target, source, offset, constant) {.instruction = {code, target, source, offset, constant}}
#define JUMP(code, left, constant, name) {.instruction = {code, left, 0, 0, constant}, .if_true = (name)}

/* The first argument is what a statement changes. The suffix 32 means that it uses the lower halves of registers. */
#define MOVE(target, source) INSTRUCTION(0xBF, target, source, 0, 0)
#define MOVE_CONSTANT(target, constant) INSTRUCTION(0xB7, target, 0, 0, constant)
#define ADD_CONSTANT(target, constant) INSTRUCTION(0x07, target, 0, 0, constant)
#define AND_CONSTANT_32(target, constant) INSTRUCTION(0x54, target, 0, 0, constant)
#define LOAD_32(target, base, offset) INSTRUCTION(0x61, target, base, offset, 0)
#define STORE_32(base, offset, source) INSTRUCTION(0x63, base, source, offset, 0)
/* A 64-bit constant takes two instructions. The source 1 makes the kernel replace the descriptor with its map. */
#define LOAD_MAP(target, fd) INSTRUCTION(0x18, target, 1, 0, fd), INSTRUCTION(0, 0, 0, 0, 0)
#define CALL(helper) INSTRUCTION(0x85, 0, 0, 0, helper)
#define RETURN(constant) MOVE_CONSTANT(R0, constant), INSTRUCTION(0x95, 0, 0, 0, 0)
#define JUMP_IF_EQUAL(left, constant, name) JUMP(0x15, left, constant, name)
#define JUMP_IF_EQUAL_32(left, constant, name) JUMP(0x16, left, constant, name)
#define JUMP_IF_UNEQUAL_32(left, constant, name) JUMP(0x56, left, constant, name)

/* ---- classic BPF, which seccomp uses; it has one register */

#define CLASSIC_LOAD_32(offset) INSTRUCTION(0x20, 0, 0, 0, offset)
#define CLASSIC_RETURN(constant) INSTRUCTION(0x06, 0, 0, 0, constant)
#define CLASSIC_JUMP_IF_UNEQUAL(constant, name) {.instruction = {0x15, 0, 0, 0, constant}, .if_false = (name)}

/* Both write at most `count` instructions, and return their number.
 * An unknown, duplicate or out-of-range label is a bug in the agent, so they print it and abort. */
size_t assemble(const struct statement *program, size_t count, struct instruction *output);
size_t assemble_classic(const struct statement *program, size_t count, struct classic_instruction *output);

#endif
