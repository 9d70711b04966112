from __future__ import annotations

import random
import shutil
import subprocess
from pathlib import Path

import pytest

from formation.core.errors import UsageError
from formation.core.files.ignore import IGNORE_COUNT_MAX, parse_ignored

PATHS = ("a.log", "x/a.log", "x/keep.log", "build/", "build/a", "x/build", "doc/a.md", "doc/x/a.md", "a/b/c/d", "a/d", "u.txt")


def shown(patterns: str) -> set[str]:
    """Return the PATHS that are kept. An excluded directory excludes its contents."""
    ignored = parse_ignored(patterns.encode(), path=".formignore")
    stays = set()
    for path in PATHS:
        parts = path.rstrip("/").split("/")
        above = ["/".join(parts[:depth]) for depth in range(1, len(parts))]
        hidden = any(ignored.hides(folder, is_folder=True) for folder in above)
        if not hidden and not ignored.hides("/".join(parts), is_folder=path.endswith("/")):
            stays.add(path)
    return stays


@pytest.mark.parametrize(
    ("patterns", "hidden"),
    [
        ("", ()),
        ("# x\n\n", ()),
        ("*.log", ("a.log", "x/a.log", "x/keep.log")),
        ("*.log\n!keep.log", ("a.log", "x/a.log")),
        ("/*.log", ("a.log",)),
        ("build/", ("build/", "build/a")),
        ("build", ("build/", "build/a", "x/build")),
        ("doc/*.md", ("doc/a.md",)),
        ("doc/**", ("doc/a.md", "doc/x/a.md")),
        ("a/**/d", ("a/b/c/d", "a/d")),
        ("**/x/*.md", ("doc/x/a.md",)),
        ("x\n!x/keep.log", ("x/a.log", "x/keep.log", "x/build", "doc/x/a.md")),
        ("?.txt\n[ab].log", ("u.txt", "a.log", "x/a.log")),
    ],
)
def test_patterns_have_gits_meaning(patterns: str, hidden: tuple[str, ...], tmp_path: Path) -> None:
    assert set(PATHS) - shown(patterns) == set(hidden)
    git = shutil.which("git")
    assert git, "git is what everybody who works on this has"
    subprocess.run([git, "init", "-q", str(tmp_path)], check=True)
    (tmp_path / ".gitignore").write_text(patterns)
    for path in PATHS:
        place = tmp_path / path
        place.parent.mkdir(parents=True, exist_ok=True)
        if path.endswith("/"):
            place.mkdir(exist_ok=True)
        else:
            place.write_text("")
    listed = subprocess.run(
        [git, "-c", "core.quotepath=off", "check-ignore", *PATHS], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert set(listed.stdout.split()) == set(hidden)


def test_the_git_directory_is_excluded_by_default() -> None:
    assert parse_ignored(b"", path="x").hides("sub/.git", is_folder=True)


def test_a_pathological_pattern_is_matched_quickly() -> None:
    ignored = parse_ignored(("/".join(["**", "a*a*a*b"] * 20)).encode(), path="x")
    assert not ignored.hides("/".join(["a" * 200] * 60), is_folder=False)


def test_too_many_patterns_are_rejected() -> None:
    """Every file is matched against every pattern."""
    with pytest.raises(UsageError, match=r"^x:1:1: expected at most 1000 patterns"):
        parse_ignored(b"a\n" * (IGNORE_COUNT_MAX + 1), path="x")


@pytest.mark.parametrize(
    ("pattern", "hidden", "kept"),
    [
        (r"\#*#", "#draft#", "draft#"),
        ("key[[:digit:]].pem", "key1.pem", "keyx.pem"),
        ("n[^0-9].log", "nx.log", "n1.log"),
        (r"q\[1\].txt", "q[1].txt", "q1.txt"),
        ("[]a-]x", "-x", "bx"),
        ("[z-a]x", "zx", "bx"),
        (r"open\[", "open[", "open"),
        ("blank\\ ", "blank ", "blank"),
        ("*a" * 30 + "b", "a" * 200 + "b", "a" * 200),
    ],
)
def test_escapes_and_character_sets_follow_git(pattern: str, hidden: str, kept: str) -> None:
    """The last case also checks that many stars do not cause backtracking."""
    ignored = parse_ignored(pattern.encode(), path="i")
    assert (ignored.hides(hidden, is_folder=False), ignored.hides(kept, is_folder=False)) == (True, False)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_byte_order_mark_does_not_break_the_first_pattern(encoding: str) -> None:
    """Windows tools write both encodings."""
    assert parse_ignored("secret\r\n".encode(encoding), path="i").hides("secret", is_folder=False)


def test_dockerignore_has_dockers_rules() -> None:
    """Patterns start at the root, and an exception applies inside an excluded directory."""
    ignored = parse_ignored(b"*.md\n**.log\nbuild/\n!build/keep\n", path="i", has_docker_rules=True)
    files = ("a.md", "docs/a.md", "x/y.log", "build/out", "build/keep", "src/build")
    assert [path for path in files if not ignored.hides(path, is_folder=False)] == ["docs/a.md", "build/keep", "src/build"]
    assert [ignored.hides(path, is_folder=True) for path in ("build", "build/sub")] == [False, True]


TREE = (
    *("a", "b/a", "b/b/a", "b/b/b", "b/ab", "ab/a/b", "ab/ba", "ba/b/a/ab", "a.log", "b/a.log", "n/.log", "nx.log", "n1.log"),
    *("#a", "!a", "a b", "a ", "[a]", "]", "-", "a*", "b/new\nline/a"),
)
TRICKY = (
    *("*", "**", "***", "/*", "/**", "*/", "**/", "/**/", "**/*", "*/*", "b/*/", "b/**/", "b/***/a", "**/b/**", "**/**/a"),
    *("a**", "**a", "b/**a", "?", "n[^0-9].log", "n[!0-9].log", "n[[:digit:]x].log", "[[:punct:]]*", "[z-a]", "[]-]"),
    *(r"[\]]", r"\#a", r"\!a", "a\\ ", "a  ", r"a\*", r"\[a]", "*\n!#a\n!!a", "b/**\n!b/a", "b/**\n!b/b/a", "b\n!b/a"),
    *("*.log\n!b", "*\n!*/\n!*.log", "/*\n!/b\n/b/*\n!/b/b", "b/\n!b/b/", "a\n!a/", "**/b/a\n!ba/**"),
)


def assert_same_as_git(root: Path, ignore_files: list[str]) -> None:
    """Each ignore file gets its own copy of TREE, so that one `git check-ignore` run checks them all."""
    git = shutil.which("git")
    assert git
    subprocess.run([git, "init", "-q", str(root)], check=True)
    directories = {str(parent) for path in TREE for parent in Path(path).parents} - {"."}
    paths = sorted({*TREE, *directories})
    for index, text in enumerate(ignore_files):
        for path in directories:
            (root / str(index) / path).mkdir(parents=True, exist_ok=True)
        (root / str(index) / ".gitignore").write_text(text + "\n")
    listed = subprocess.run(
        [git, "-c", "core.excludesFile=/dev/null", "check-ignore", "--stdin", "-z"],
        input="".join(f"{index}/{path}\0" for index in range(len(ignore_files)) for path in paths),
        cwd=root,
        capture_output=True,
        text=True,
        check=True,
    )
    by_git = set(listed.stdout.split("\0"))
    for index, text in enumerate(ignore_files):
        ignored = parse_ignored(text.encode(), path="i")
        hidden: set[str] = set()
        for path in paths:
            if path.rpartition("/")[0] in hidden or ignored.hides(path, is_folder=path in directories):
                hidden.add(path)
        assert hidden == {path for path in paths if f"{index}/{path}" in by_git}, text


def test_tricky_patterns_match_git_check_ignore(tmp_path: Path) -> None:
    """Wildcards, sets, escapes and exceptions exclude exactly the paths that git ignores."""
    assert_same_as_git(tmp_path, list(TRICKY))


def test_random_patterns_match_git_check_ignore(tmp_path: Path) -> None:
    """Making wildcards atomic does not change what they match."""
    rng = random.Random(20)
    names = ("a", "b", "ab", "*", "**", "**", "a*", "*a", "*a*", "*b*a", "?", "?*", "[ab]", "[!a]*")

    def line() -> str:
        return (
            rng.choice(("", "", "!", "/", "!/")) + "/".join(rng.choices(names, k=rng.randint(1, 4))) + rng.choice(("", "", "/"))
        )

    assert_same_as_git(tmp_path, ["\n".join(line() for _ in range(rng.randint(1, 4))) for _ in range(150)])


@pytest.mark.parametrize(
    ("pattern", "path"),
    [("open[", "open["), ("a\\", "a\\"), ("*.[ch][x*", "a.c[xyz"), ("[[a\\", "[[a\\"), ("a\\/b", "a\\/b"), ("[\\*", "[*")],
)
def test_an_unclosed_bracket_and_a_final_backslash_are_literal(pattern: str, path: str) -> None:
    """Git skips such a line, which here would put the file into an image without notice."""
    ignored = parse_ignored(f"{pattern}\n".encode(), path="i")
    assert [ignored.hides(each, is_folder=False) for each in (path, "open", "a", "a/b", "[x")] == [True] + [False] * 4


def test_the_longest_line_of_unclosed_brackets_is_parsed_in_one_pass() -> None:
    assert parse_ignored(b"[" * 60_000, path="i").hides("[" * 60_000, is_folder=False)


@pytest.mark.parametrize("pattern", ["[[:nope:]]", "../a", "/"])
def test_malformed_pattern_is_rejected(pattern: str) -> None:
    """Git skips such a line, which here would put the file into an image without notice."""
    with pytest.raises(UsageError, match=r"^i:2:1: expected a pattern"):
        parse_ignored(f"ok\n{pattern}\n".encode(), path="i")


def test_indentation_and_dot_slash_still_exclude() -> None:
    """Git would match nothing with these lines."""
    ignored = parse_ignored(b"  secret\n./key\n", path="i")
    assert [ignored.hides(path, is_folder=False) for path in ("secret", "key", "sub/key")] == [True, True, False]


def test_dockerignore_exception_with_wildcards_reopens_only_its_parents() -> None:
    """A directory stays in the walk if an exception can match below it."""
    ignored = parse_ignored(b"*\n!src/**/*.py\n", path="i", has_docker_rules=True)
    assert [ignored.hides(path, is_folder=True) for path in ("src", "src/a/b", "docs")] == [False, False, True]
    assert [ignored.hides(path, is_folder=False) for path in ("src/x.py", "src/a/x.py", "src/a/x.c")] == [False, False, True]
