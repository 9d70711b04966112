"""Four founders run the commands of "Create a cluster" in docs/reference/clusters.md."""

from __future__ import annotations

from pathlib import Path

import pytest

from formation.cli.main import run_command_line
from tests.docs.documents import blocks_for, commands

FOUNDERS = "abcd"


def test_four_founders_create_a_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """Every command succeeds, and all founders get the same cluster id."""
    monkeypatch.chdir(tmp_path)

    def type_at(founder: str, *words: str) -> str:
        for name, folder in (("HOME", ""), ("XDG_CONFIG_HOME", "config"), ("FORMATION_DATA", "data")):
            monkeypatch.setenv(name, str(tmp_path / founder / folder))
        capfd.readouterr()
        status = run_command_line(words)
        printed = capfd.readouterr()
        assert status == 0, printed.err
        return printed.out

    (block,) = blocks_for("founders")
    typed = commands("\n".join(("```sh", *block.lines, "```")), "docs/reference/clusters.md")
    node_id, create, sign, init, node = (command.words for command in typed)
    ids = {founder: type_at(founder, *node_id).strip() for founder in FOUNDERS}
    # The page spells out only the first voter, and abbreviates the others.
    shown = create[create.index("--voter") + 1 :: 2]
    assert [word[:2] for word in shown] == [f"{founder}=" for founder in FOUNDERS]
    real = {word: f"{word[0]}={ids[word[0]]}@/ip4/192.0.2.{number}/tcp/4700" for number, word in enumerate(shown, 1)}
    type_at("a", *(real.get(word, word) for word in create))
    for founder in FOUNDERS:
        type_at(founder, *sign)
    assert len({type_at(founder, *init).split(" id ")[1].split()[0] for founder in FOUNDERS}) == 1
    assert node == ("node",)
