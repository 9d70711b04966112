"""The guest's assembler turns labels into jump offsets, and aborts on a label that it cannot resolve."""

import signal
import struct
import subprocess
from collections.abc import Callable

import pytest

from formation.pack.base.agent_binary import compile_agent, has_compiler
from formation.pack.base.guest_runtime import agent_sources

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not has_compiler(), reason="needs a C compiler")]

# `agent NAME FILLER_COUNT` writes the instructions of a program. The fillers follow its first statement.
DRIVER = rb"""
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include "net/bpf/assembler.h"

#define CASE(name, assembler, ...) \
    if (!strcmp(arguments[1], name)) { \
        const struct statement given[] = {__VA_ARGS__}; \
        size_t count = fill(given, sizeof given / sizeof *given, atoi(arguments[2])); \
        fwrite(output, 8, assembler(program, count, output), stdout); \
    }

enum { COUNT_MAX = 40000 };
static struct statement program[COUNT_MAX];

static size_t fill(const struct statement *given, size_t count, size_t filler_count) {
    program[0] = given[0];
    memcpy(program + 1 + filler_count, given + 1, (count - 1) * sizeof *given);
    return count + filler_count;
}

int main(int argument_count, char **arguments) {
    void *output = calloc(COUNT_MAX, 8);
    setrlimit(RLIMIT_CORE, &(struct rlimit){0, 0});
    CASE("both ways", assemble, LABEL("start"), JUMP_IF_EQUAL(R2, 7, "end"), LOAD_MAP(R1, 5), LABEL("unused"),
         JUMP_IF_UNEQUAL_32(R3, 9, "start"), LABEL("end"), RETURN(1))
    CASE("forward", assemble, JUMP_IF_EQUAL(R2, 7, "end"), LABEL("end"), RETURN(1))
    CASE("unknown", assemble, JUMP_IF_EQUAL(R2, 7, "end"), RETURN(1))
    CASE("duplicate", assemble, LABEL("end"), RETURN(0), LABEL("end"), RETURN(1))
    CASE("trailing", assemble, JUMP_IF_EQUAL(R2, 7, "end"), RETURN(1), LABEL("end"))
    CASE("classic forward", assemble_classic, CLASSIC_JUMP_IF_UNEQUAL(7, "end"), LABEL("end"), CLASSIC_RETURN(1))
    CASE("classic backward", assemble_classic, LABEL("end"), CLASSIC_JUMP_IF_UNEQUAL(7, "end"), CLASSIC_RETURN(1))
    CASE("classic duplicate", assemble_classic, LABEL("end"), LABEL("end"), CLASSIC_RETURN(1))
}
"""

Assemble = Callable[[str, int], subprocess.CompletedProcess[bytes]]


@pytest.fixture(scope="module")
def assemble(tmp_path_factory: pytest.TempPathFactory) -> Assemble:
    directory = tmp_path_factory.mktemp("assembler")
    sources = {name: data for name, data in agent_sources().items() if name.startswith("net/bpf/")}
    compile_agent(sources | {"main.c": DRIVER}, directory)
    return lambda name, filler_count: subprocess.run(
        (directory / "agent", name, str(filler_count)), capture_output=True, check=False
    )


def test_offsets_count_instructions_and_not_labels(assemble: Assemble) -> None:
    assert list(struct.iter_unpack("<BBhi", assemble("both ways", 0).stdout)) == [
        (0x15, 0x02, 3, 7),
        (0x18, 0x11, 0, 5),
        (0x00, 0x00, 0, 0),
        (0x56, 0x03, -4, 9),
        (0xB7, 0x00, 0, 1),
        (0x95, 0x00, 0, 0),
    ]


def test_the_longest_jumps_fit(assemble: Assemble) -> None:
    assert struct.unpack_from("<BBhi", assemble("forward", 32767).stdout) == (0x15, 2, 32767, 7)
    assert struct.unpack_from("<HBBI", assemble("classic forward", 255).stdout) == (0x15, 0, 255, 7)


@pytest.mark.parametrize(
    ("name", "filler_count", "problem"),
    [
        ("unknown", 0, "unknown"),
        ("duplicate", 0, "defined twice"),
        ("trailing", 0, "after the last instruction"),
        ("forward", 32768, "out of range"),
        ("classic forward", 256, "out of range"),
        ("classic backward", 0, "out of range"),
        ("classic duplicate", 0, "defined twice"),
    ],
)
def test_a_bad_label_aborts(assemble: Assemble, name: str, filler_count: int, problem: str) -> None:
    done = assemble(name, filler_count)
    assert (done.returncode, done.stdout) == (-signal.SIGABRT, b"")
    assert done.stderr.decode().endswith(f"the label end is {problem}\n")
