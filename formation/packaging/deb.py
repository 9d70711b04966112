"""Builds the Debian package: `python -m formation.packaging.deb DIRECTORY`.

Debian lacks some of the Python libraries, or the tested versions. The package bundles them, pinned by requirements.lock, in a
virtual environment in /usr/lib/formation that uses Debian's Python. External tools such as QEMU and nftables come from Debian.

The same commit always yields the same files, with the commit's timestamp.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from textwrap import dedent

from formation import __version__
from formation.core.linux.architecture import NATIVE, host_architecture
from formation.packaging.units import PACKAGE_PREFIX, package_texts

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
HOME = PACKAGE_PREFIX.relative_to("/")
# Extension modules work only with the Python version that built them, which need not be the one that runs this module.
_INTERPRETER = Path("/usr/bin/python3").resolve()
PYTHON = _INTERPRETER.name
DEPENDS = (
    PYTHON,
    "adduser | systemd",
    "e2fsprogs",
    "erofs-utils",
    "haproxy (>= 2.6)",
    "iproute2",
    "libgmp10",
    "nftables",
)
# Without these, a node can still vote and serve images, and reports what is missing.
RECOMMENDS = (
    NATIVE.qemu_package,
    "binutils",
    "debian-archive-keyring",
    "mmdebstrap",
    "musl-tools",
    "qemu-utils",
    "rclone",
    "restic",
    "slirp4netns",
    "sshfs",
    "uidmap",
    "wireguard-go",
)
FILES = {
    "sysusers.conf": "usr/lib/sysusers.d/formation.conf",
    "tmpfiles.conf": "usr/lib/tmpfiles.d/formation.conf",
    "alerts.yaml": "usr/share/formation/alerts.yaml",
    "grafana.json": "usr/share/formation/grafana.json",
}
SCRIPTS = ("postinst", "prerm", "postrm")
_PIP = (sys.executable, "-m", "pip", "--python", str(_INTERPRETER), "--quiet", "--disable-pip-version-check")
# libp2p installs these stray top-level packages, which nothing imports.
_STRAYS = ("docs", "examples", "interop", "scripts", "stubs", "tests")


def build(directory: Path) -> Path:
    """Build the package for this machine's architecture into a directory, and return its path."""
    host_architecture()
    with TemporaryDirectory(prefix="formation-deb-") as name:
        tree = Path(name) / "tree"
        _install_python(tree)
        _install_files(tree)
        _describe(tree)
        _settle_times(tree)
        path = directory / f"formation_{__version__}_{NATIVE}.deb"
        _run("dpkg-deb", "--root-owner-group", "-Zzstd", "-z9", "--build", str(tree), str(path))
    return path


def build_wheels(directory: Path) -> None:
    """Build Formation's wheel, and hash-checked ones for the whole lock file. Installing the first omits those for tests."""
    # Debian 12's pip would otherwise need the package `wheel`, which a new virtual environment lacks.
    wheel = (*_PIP, "wheel", "--use-pep517", "--wheel-dir", str(directory))
    _run(*wheel, "--require-hashes", "--requirement", str(ROOT / "requirements.lock"))
    _run(*wheel, "--no-deps", str(ROOT))


def _install_python(tree: Path) -> None:
    """Create the virtual environment by hand, so that it points to Debian's Python and the final install path."""
    home = tree / HOME
    packages = home / "lib" / PYTHON / "site-packages"
    with TemporaryDirectory(prefix="formation-wheels-") as wheels:
        build_wheels(Path(wheels))
        options = ("--no-compile", "--no-warn-script-location", "--no-index", "--find-links", wheels)
        _run(*_PIP, "install", *options, "--target", str(packages), "formation")
    for stray in ("bin", *_STRAYS):
        shutil.rmtree(packages / stray, ignore_errors=True)
    (home / "bin").mkdir()
    (home / "bin" / "python3").symlink_to(_INTERPRETER)
    (home / "pyvenv.cfg").write_text("home = /usr/bin\ninclude-system-site-packages = false\n")
    program = tree / "usr/bin/formation"
    program.parent.mkdir(parents=True)
    program.write_text(f"#!/{HOME}/bin/python3 -I\nfrom formation.cli.main import main\n\nmain()\n")
    program.chmod(0o755)
    # Ship bytecode, or the first start would write files that dpkg does not track. It is valid regardless of source mtimes.
    how = ("-q", "-j0", "--invalidation-mode", "unchecked-hash", "-s", str(tree), "-p", "/")
    _run(str(_INTERPRETER), "-m", "compileall", *how, str(packages))


def _install_files(tree: Path) -> None:
    for name, place in FILES.items():
        (tree / place).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(HERE / name, tree / place)
    units = tree / "usr/lib/systemd/system"
    units.mkdir(parents=True)
    for name, text in package_texts().items():
        (units / name).write_text(text)
    documents = tree / "usr/share/doc/formation"
    shutil.copytree(ROOT / "docs", documents, symlinks=True)
    shutil.copyfile(ROOT / "LICENSE", documents / "copyright")
    shutil.copyfile(ROOT / "CHANGELOG.md", documents / "CHANGELOG.md")


def _describe(tree: Path) -> None:
    directory = tree / "DEBIAN"
    directory.mkdir()
    for name in SCRIPTS:
        shutil.copyfile(HERE / name, directory / name)
        (directory / name).chmod(0o755)
    size_kib = sum(path.lstat().st_size for path in tree.rglob("*")) // 1024
    control = f"""\
        Package: formation
        Version: {__version__}
        Architecture: {NATIVE}
        Maintainer: The Formation developers <formation@localhost>
        Installed-Size: {size_kib}
        Depends: {", ".join(DEPENDS)}
        Recommends: {", ".join(RECOMMENDS)}
        Section: admin
        Priority: optional
        Description: decentralised platform for virtual machines
         Formation nodes form a cluster that runs small services in VMs. The cluster keeps working while fewer than a third of
         its voters are down, unreachable or malicious.
        """
    (directory / "control").write_text(dedent(control))


def _settle_times(tree: Path) -> None:
    """Set every file's mtime to the commit time, for reproducible packages."""
    commit_time = subprocess.run(("git", "log", "-1", "--format=%ct"), cwd=ROOT, capture_output=True, text=True, check=False)
    time_s = int(os.environ.get("SOURCE_DATE_EPOCH") or commit_time.stdout.strip() or 0)
    for path in (tree, *tree.rglob("*")):
        os.utime(path, (time_s, time_s), follow_symlinks=False)
    os.environ["SOURCE_DATE_EPOCH"] = str(time_s)


def _run(*command: str) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


if __name__ == "__main__":
    sys.stdout.write(f"{build(Path(sys.argv[1]))}\n")
