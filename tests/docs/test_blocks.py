"""Every shell block in the docs is run by a test, or is listed here with a reason."""

from __future__ import annotations

import re

import pytest

from tests.docs.documents import ROOT, documents, shell_blocks, without_fences

# The word after ```sh, and the test file that runs all blocks with that word.
_TYPED_BY = {
    "alone": "e2e/test_documents.py",
    "single": "e2e/test_documents.py",
    "own": "e2e/test_documents.py",
    "four": "e2e/test_documents.py",
    **dict.fromkeys(("attic", "cellar", "shed", "spare", "friend", "visitor", "vps"), "e2e/guide/test_pages.py"),
    **dict.fromkeys(("first", "second", "third", "server"), "e2e/homes/test_topologies.py"),
    "founders": "docs/test_founding.py",
    "chaos": "e2e/test_chaos.py",
    "debian": "packaging/test_deb.py",
    "clone": "packaging/test_upgrade.py",
    "podman": "packaging/test_container.py",
}
# Keyed by the page and the block's first two words.
_NOT_TYPED = {
    "README.md: ./bootstrap install": "it sets up and starts these tests; e2e/test_demo.py runs the demo",
    "docs/guide/install.md: formation selftest": "minutes; e2e/selftest runs it, and compares its output with the page",
    "docs/guide/update.md: formation kernel": "the guide's machines cannot reach Debian; e2e/test_kernel_update.py runs it",
    "docs/internals/contributing.md: ./bootstrap setup": "it starts these tests",
    "docs/internals/contributing.md: ./bootstrap test": "it starts these tests",
    "docs/internals/contributing.md: ./bootstrap debian13": "it starts tests; e2e/test_debian13.py uses such a root",
    "docs/internals/contributing.md: ./bootstrap kvm": "too slow without KVM; kvm/test_checks.py tests its checks",
    "docs/internals/contributing.md: python -m": "it takes 90 minutes; e2e/homelab/year tests its plan and its checks",
    "docs/internals/contributing.md: FORMATION_REWRITE_SCRIPTS=1 pytest": "it rewrites what tests compare with",
    "docs/internals/contributing.md: FORMATION_REWRITE_DOCS=1 pytest": "it rewrites what tests compare with",
    "docs/internals/qualify.md: ./bootstrap qualify": "it runs all tests; tests/qualify tests the runner",
    "docs/internals/chaos.md: ./bootstrap chaos": "hours; e2e/test_chaos.py is a short run",
    "bench/README.md: ./bootstrap bench": "an hour, and it rewrites the figures; tests/bench runs tiny sizes",
    "docs/reference/install.md: formation context": "it needs a second machine; e2e/test_laptop.py runs them through an sshd",
    "docs/reference/on-host.md: formation up": "it needs root; e2e/homelab/on_host/test_choice.py runs both",
    "docs/reference/on-host.md: sudo formation": "it needs a GPU; e2e/homelab/on_host/test_host_faults.py allows the kernel",
    "docs/reference/devices.md: formation vm": "it needs two GPUs",
    "examples/guestbook/README.md: formation image": "minutes, for two Debian images",
}
_COMMAND = r"(?:\$|\./\w+|formation|sudo|apt|apt-get|systemctl|podman|curl|dig|openssl|python|pytest|nox) .*"


def untyped(text: str) -> list[str]:
    """Return the first two words of each block that no test runs, including indented blocks and other fence types."""
    firsts = [block.lines[0] for block in shell_blocks(text) if block.machine not in _TYPED_BY]
    # Text with deeper indentation is a diagram.
    firsts += re.findall(rf"\n\n {{4,8}}({_COMMAND})", without_fences(text))
    firsts += re.findall(rf"```(?:|text|bash|shell)\n {{0,4}}({_COMMAND})", text)
    return [" ".join(line.split()[:2]) for line in firsts]


def test_every_block_is_run_or_exempt() -> None:
    """An exemption for a block that no longer exists also fails."""
    found = [f"{path.relative_to(ROOT)}: {words}" for path in documents() for words in untyped(path.read_text())]
    assert sorted(found) == sorted(_NOT_TYPED), "say where it is typed, such as ```sh own: docs/internals/contributing.md"


def test_every_environment_is_named_in_its_test_file() -> None:
    assert [word for word, file in _TYPED_BY.items() if f'"{word}"' not in (ROOT / "tests" / file).read_text()] == []


@pytest.mark.parametrize("form", ["```sh\n{}\n```", "```sh moon\n{}\n```", "```bash\n{}\n```", "So:\n\n    {}\n"])
def test_the_check_can_fail(form: str) -> None:
    assert untyped(form.format("formation ps --all")) == ["formation ps"]
