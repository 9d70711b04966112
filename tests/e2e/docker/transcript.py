"""Reads and writes scenarios. A file in `scenarios` holds several:

    === NAME                the scenario, and the name of its project's directory
    # a comment
    --- PATH                a file of the project, up to the next marker
    $ COMMAND               a step: one shell in that directory, where `compose` is Docker's or Formation's
    > MORE                  a further line of the command
    OUTPUT                  what it prints to standard output on both
    [STATUS]                its exit status, unless that is 0
    ~~~ ROW                 Formation differs as this row in docs/reference/compose.md says, and gives what follows instead

`programs` has the other commands that steps use, and `images.py` the images.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from difflib import unified_diff
from pathlib import Path

DIRECTORY = Path(__file__).with_name("scenarios")


@dataclass
class Step:
    command: str
    on_docker: str = ""
    row: str = ""
    on_formation: str = ""
    """Only with a row."""

    def __str__(self) -> str:
        command = self.command.replace("\n", "\n> ")
        return f"$ {command}\n{self.on_docker}" + (f"~~~ {self.row}\n{self.on_formation}" if self.row else "")


@dataclass
class Scenario:
    path: Path
    name: str
    head: str
    """The comments and files, as written."""
    steps: list[Step] = field(default_factory=list)

    @property
    def files(self) -> dict[str, str]:
        _, *parts = re.split(r"(?m)^--- (\S+)\n", self.head)
        return dict(zip(parts[::2], parts[1::2], strict=True))

    def __str__(self) -> str:
        return f"=== {self.name}\n{self.head}" + "".join(map(str, self.steps))


@dataclass(frozen=True)
class Result:
    output: str
    status: int
    errors: str = ""

    def __str__(self) -> str:
        lines = [line.rstrip() for line in self.output.rstrip().splitlines()]
        return "".join(f"{line}\n" for line in (*lines, *([f"[{self.status}]"] if self.status else [])))


def parse(text: str, path: Path) -> Iterator[Scenario]:
    _, *parts = re.split(r"(?m)^=== (\S+)\n", text)
    for name, body in zip(parts[::2], parts[1::2], strict=True):
        head, *steps = re.split(r"(?m)^\$ (.*(?:\n> .*)*)\n", body.rstrip("\n") + "\n")
        scenario = Scenario(path, name, head)
        for command, results in zip(steps[::2], steps[1::2], strict=True):
            scenario.steps.append(Step(command.replace("\n> ", "\n"), *re.split(r"(?m)^~~~ (.*)\n", results)))
        yield scenario


def read_scenarios() -> list[Scenario]:
    return [scenario for path in sorted(DIRECTORY.glob("*.txt")) for scenario in parse(path.read_text(), path)]


def rewrite(scenario: Scenario) -> None:
    """Replace a scenario in its file."""
    others = parse(scenario.path.read_text(), scenario.path)
    scenario.path.write_text("\n".join(str(scenario if each.name == scenario.name else each) for each in others))


def mismatches(steps: Sequence[Step], results: Sequence[Result], *, is_docker: bool) -> Iterator[str]:
    """Describe each step whose result is not the recorded one."""
    for step, result in zip(steps, results, strict=True):
        may_differ = bool(step.row) and not is_docker
        expected = step.on_formation if may_differ else step.on_docker
        if may_differ and str(result) == step.on_docker:
            yield f"$ {step.command}\nthe difference {step.row!r} is gone; remove it here, and from the table"
        elif str(result) != expected:
            lines = list(unified_diff(expected.splitlines(), str(result).splitlines(), lineterm=""))[2:]
            yield "\n".join((f"$ {step.command}", *lines, *(f"stderr: {line}" for line in result.errors.splitlines()[-20:])))
