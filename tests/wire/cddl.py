"""Validates CBOR against the schemas. Tests that do so are skipped on machines for which pycddl has no wheel.

pycddl has no build for Python 3.14 or later, so it runs in a process of its own. `bootstrap` creates that environment.
"""

import atexit
import json
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

_VALIDATOR = """
import functools, json, sys, pycddl
schema = functools.cache(pycddl.Schema)
for line in sys.stdin:
    text, data = json.loads(line)
    compiled = schema(text)
    try:
        compiled.validate_cbor(bytes.fromhex(data))
    except pycddl.ValidationError:
        print("false", flush=True)
    else:
        print("true", flush=True)
"""


def is_valid_for(text: str, rule: str, data: bytes) -> bool:
    if (validator := _validator()) is None:
        pytest.skip("pycddl needs x86-64 and a Python up to 3.13")
    # CDDL validates against the first rule.
    print(json.dumps([f"start = {rule}\n{text}", data.hex()]), file=validator.stdin, flush=True)
    if not (answer := validator.stdout.readline()):
        _validator.cache_clear()
        pytest.fail(f"pycddl cannot read the schema for {rule}; its error is on stderr")
    return json.loads(answer)


@cache
def _validator():
    for python in (Path(sys.executable), Path(sys.prefix, "cddl/bin/python")):
        if python.exists() and subprocess.run((python, "-c", "import pycddl"), capture_output=True).returncode == 0:
            process = subprocess.Popen((python, "-c", _VALIDATOR), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            atexit.register(process.communicate)
            return process
    return None
