"""The guest's C files do not depend on each other in a cycle, so each can be understood from the files below it."""

import graphlib
import itertools
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest

from formation.core.linux.architecture import NATIVE
from formation.pack.base.agent_binary import Compiler, find_compiler, has_compiler
from formation.pack.base.guest_runtime import agent_sources

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not has_compiler(), reason="needs a C compiler")]

Graph = dict[str, dict[str, list[str]]]
"""For each file, the files that it depends on, each with the functions and variables that it uses from there."""


def read_symbols(compiler: Compiler, name: str, directory: Path) -> tuple[list[str], list[str]]:
    """Compile a file, and return the global symbols that it defines and those that it needs."""
    # Optimisation takes longer, and could remove a call.
    subprocess.run((*compiler.command, "-std=gnu11", "-O0", "-c", name, "-o", "file.o"), cwd=directory, check=True)
    listing = subprocess.check_output(("nm", "--extern-only", "--portability", "file.o"), cwd=directory, text=True)
    symbols = [line.split()[:2] for line in listing.splitlines()]
    return [symbol for symbol, kind in symbols if kind != "U"], [symbol for symbol, kind in symbols if kind == "U"]


def read_graph(sources: Mapping[str, bytes], directory: Path) -> Graph:
    for name, data in sources.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(data)
    compiler = find_compiler(NATIVE, directory)
    symbols = {name: read_symbols(compiler, name, directory) for name in sources if name.endswith(".c")}
    owners = {symbol: name for name, (defined, _) in symbols.items() for symbol in defined}
    graph: Graph = {name: {} for name in symbols}
    for name, (_, needed) in symbols.items():
        for symbol in needed:
            if symbol in owners:
                graph[name].setdefault(owners[symbol], []).append(symbol)
    return graph


def find_cycle(graph: Graph) -> list[str]:
    """Describe each dependency of one cycle. The list is empty if there is none."""
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        return [f"{user} uses {', '.join(graph[user][used])} of {used}" for used, user in itertools.pairwise(error.args[1])]
    return []


def test_the_agent_has_no_cycle(tmp_path: Path) -> None:
    graph = read_graph(agent_sources(), tmp_path)
    assert "supervise" in graph["main.c"]["supervisor.c"]
    assert find_cycle(graph) == [], "move a function to the file where it belongs, or split a file that has two jobs"


def test_a_cycle_through_calls_and_a_variable_is_found(tmp_path: Path) -> None:
    sources = {
        "a.c": b"int second(void); int count; int first(void) { return second(); }",
        "b.c": b"int third(void); int second(void) { return third(); }",
        "inner/c.c": b"extern int count; int third(void) { return count; }",
        "main.c": b"int first(void); int main(void) { return first(); }",
    }
    assert sorted(find_cycle(read_graph(sources, tmp_path))) == [
        "a.c uses second of b.c",
        "b.c uses third of inner/c.c",
        "inner/c.c uses count of a.c",
    ]
