"""Installs a wheel alone, with the pinned packages that it requires, and runs its `formation` outside any checkout.

python -m tests.qualify.installed WHEEL selftest
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

LOCK = Path(__file__).parents[2] / "requirements.lock"
# A user's node gets the distribution's Python.
PYTHON = "/usr/bin/python3"


def main(wheel: str, *arguments: str) -> int:
    with TemporaryDirectory(prefix="formation-wheel-") as name:
        # Guests run as other users.
        os.chmod(name, 0o755)
        subprocess.run((PYTHON, "-m", "venv", name), check=True)
        # pip takes no hashes together with a file that has none.
        pins = Path(name, "constraints.txt")
        pins.write_text("\n".join(re.findall(r"(?m)^([a-z].*?) *\\$", LOCK.read_text())))
        pip = (f"{name}/bin/python", "-m", "pip", "install", "--quiet", "--disable-pip-version-check")
        subprocess.run((*pip, "--constraint", pins, wheel), check=True)
        env = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}
        env["PATH"] = f"{name}/bin:{env['PATH']}"
        return subprocess.run((f"{name}/bin/formation", *arguments), cwd="/", env=env, check=False).returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
