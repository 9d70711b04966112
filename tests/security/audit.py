"""`nox -s audit`: writes a bill of materials, scans for secrets, and checks requirements.lock for known vulnerabilities.

Exits with 0 if clean, 1 if something was found, and 3 if nothing was found but a check could not be completed.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from tempfile import NamedTemporaryFile, TemporaryDirectory
from typing import Any

from packaging.markers import Marker

from formation import __version__

ROOT = Path(__file__).parents[2]
CLEAN, FOUND, UNKNOWN = 0, 1, 3
# A canary: behind a mirror without advisories, pip-audit reports "No known vulnerabilities found" even for this.
KNOWN_BAD = {"urllib3": "1.26.0"}
# The repository is full of digests, public keys and golden bytes, and "secret" is the name of a feature.
_NOISY_DETECTORS = ("Base64HighEntropyString", "HexHighEntropyString", "KeywordDetector", "IPPublicDetector")
_PIN = re.compile(r"^([\w.-]+)==(\S+)(?: ; ([^\\\n]*[^\\\n ]))?((?: \\\n +--hash=sha256:\w{64})*)", re.MULTILINE)

Ask = Callable[[Mapping[str, str]], dict[str, list[str]]]
"""Takes versions by package name, and returns advisory ids by name for the packages that the database knows."""


def read_lock() -> dict[str, tuple[str, list[str]]]:
    """Name -> (version, SHA-256 of each file that may be installed). Of several pins, the one for this machine counts."""
    pins = _PIN.findall((ROOT / "requirements.lock").read_text())
    pins.sort(key=lambda pin: not pin[2] or Marker(pin[2]).evaluate())
    return {name: (version, re.findall(r"\w{64}", hashes)) for name, version, _, hashes in pins}


def bill_of_materials() -> dict[str, Any]:
    """Return a bill of materials in CycloneDX 1.5 format."""
    components = [
        {
            "type": "library",
            "name": name,
            "version": version,
            "purl": f"pkg:pypi/{name}@{version}",
            "hashes": [{"alg": "SHA-256", "content": each} for each in hashes],
        }
        for name, (version, hashes) in read_lock().items()
    ]
    metadata = {"component": {"type": "application", "name": "formation", "version": __version__}}
    return {"bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1, "metadata": metadata, "components": components}


def judge_dependencies(versions: Mapping[str, str], ask: Ask) -> tuple[int, str]:
    if not any(ask(KNOWN_BAD).values()):
        return UNKNOWN, "NOT AUDITED: the database of vulnerabilities is unreachable, or lacks a well-known one"
    answers = ask(versions)
    found = [f"{name} {versions[name]}: {', '.join(ids)}" for name, ids in answers.items() if ids]
    unknown = [f"{name}: NOT AUDITED" for name in versions if name not in answers]
    if found or unknown:
        return FOUND if found else UNKNOWN, "; ".join(found + unknown)
    return CLEAN, f"no known vulnerabilities in {len(versions)} packages"


def _ask_pip_audit(versions: Mapping[str, str]) -> dict[str, list[str]]:
    with NamedTemporaryFile("w", buffering=1) as file:
        file.writelines(f"{name}=={version}\n" for name, version in versions.items())
        command = ["pip-audit", "--no-deps", "--disable-pip", "--format=json", "--requirement", file.name]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    if not done.stdout:
        print(*done.stderr.splitlines()[-1:], file=sys.stderr)
        return {}
    known = (each for each in json.loads(done.stdout)["dependencies"] if "vulns" in each)
    return {each["name"]: [advisory["id"] for advisory in each["vulns"]] for each in known}


def _secrets_in(folder: Path, names: list[str]) -> list[str]:
    # Without --no-verify, the scanner would send what it finds to the issuing service.
    command = ["detect-secrets", "scan", "--no-verify", *(f"--disable-plugin={name}" for name in _NOISY_DETECTORS), *names]
    results = json.loads(subprocess.check_output(command, cwd=folder))["results"]
    own = [f"{name}: a key or token of Formation" for name in names if name.endswith((".key", ".token"))]
    return own + [f"{name}:{each['line_number']}: {each['type']}" for name, found in results.items() for each in found]


def _judge_secrets() -> tuple[int, str]:
    with TemporaryDirectory() as folder:
        Path(folder, "planted").write_text("-----begin openssh private key-----\n".upper())
        if not _secrets_in(Path(folder), ["planted"]):
            return UNKNOWN, "NOT SCANNED: the scanner does not find a planted key"
    names = subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True).splitlines()
    found = _secrets_in(ROOT, names)
    return (FOUND, "; ".join(found)) if found else (CLEAN, f"none in {len(names)} files")


def main() -> int:
    path = ROOT / "dist" / "sbom.cdx.json"
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps(bill_of_materials(), indent=1) + "\n")
    print(f"bill of materials: {path}")
    versions = {name: version for name, (version, _) in read_lock().items()}
    verdicts = {"secrets": _judge_secrets(), "dependencies": judge_dependencies(versions, _ask_pip_audit)}
    for what, (_, words) in verdicts.items():
        print(f"{what}: {words}")
    return min((status for status, _ in verdicts.values() if status != CLEAN), default=CLEAN)


if __name__ == "__main__":
    sys.exit(main())
