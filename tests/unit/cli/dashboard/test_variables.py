"""The form's changes to a variable file."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from formation.cli.dashboard.paste_mistakes import paste_mistakes
from formation.cli.dashboard.variables import edit_variables
from formation.compose.load.env_file import _parse
from formation.compose.load.model import Report

STORED = "# The database\nHOST=old # was db\n\nURL='x\ny'\nLINK=${HOST}/a\n"
SYNTAX = st.lists(st.sampled_from(["A", "B", "=", "${A}", "$B", "'", '"', "\\", "#", " ", "\n", "\nA=", "\nB="])).map("".join)


def values_of(text):
    report = Report()
    nodes = _parse(text, Path(".env"), {}, {}, report)
    return None if report.errors else {name: node.value for name, node in nodes.items()}


@pytest.mark.parametrize(
    ("typed", "kept", "expected"),
    [
        ("", None, STORED),
        ("HOST=new", None, STORED.replace("old # was db", "new")),
        ("HOST=${HOST}er", None, STORED.replace("db\n", "db\nHOST=${HOST}er\n")),
        ("HOST=$NEW\nNEW=1", None, STORED.replace("HOST=old # was db", "NEW=1\nHOST=$NEW")),
        ("", {"HOST": None, "LINK": None}, STORED.replace("URL='x\ny'\n", "")),
        ("", {"HOST": "new", "GONE": "1"}, '# The database\nHOST="new"\n\n'),
    ],
)
def test_each_change_is_made_in_place(typed, kept, expected):
    assert edit_variables(STORED, typed, kept).text == expected


def test_a_line_of_the_file_leads_back_to_the_field():
    assert edit_variables(STORED, "NEW=1\nHOST=new\nBROKEN='", None).typed_lines == {2: 2, 7: 1, 8: 3}


@given(st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"])))
def test_a_new_value_is_taken_literally(value):
    assert values_of(edit_variables("A=1\nB=2\n", "", {"A": value, "B": None}).text) == {"A": value, "B": "2"}


@given(SYNTAX, SYNTAX)
def test_no_text_breaks_the_editor_or_loses_a_variable(stored, typed):
    edited, before, new = edit_variables(stored, typed, None), values_of(stored), values_of(typed)
    assert all(line <= typed.count("\n") + 1 for line in (*edited.typed_lines.values(), *dict(paste_mistakes(typed))))
    if before is not None and new is not None:
        assert values_of(edited.text).keys() == {*before, *new}
