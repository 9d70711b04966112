"""Conversions in a worker process."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from formation.core.errors import HostError, UsageError
from formation.pack.oci.blob import BlobFile
from formation.pack.oci.convert import oci_base
from formation.pack.oci.converted import OciBase
from formation.pack.oci.layer_worker import make_layers_in_worker
from formation.pack.oci.layers import VERSION, Conversion, SourceLayer
from formation.pack.reference import parse_base
from tests.unit.pack.container_images import Layout, make_tar, member
from tests.unit.pack.oci.test_convert import LOWER, UPPER, make

pytestmark = pytest.mark.slow


async def in_worker(directory: Path, said: list[str]) -> OciBase:
    return await oci_base(parse_base("oci:./image"), context_dir=directory, cache_dir=directory / "own", report=said.append)


def convert(work: Path, path: Path, *, version: int = VERSION, keep_going: Callable[[], None] = lambda: None) -> None:
    layers = (SourceLayer(digest=f"sha256:{'0' * 64}", diff_id=""),)
    job = Conversion(cache=str(work), work=str(work), what="it", layers=layers, layer_size_max_bytes=1, version=version)
    make_layers_in_worker(job, print, lambda _: BlobFile(path=path, size_bytes=1), keep_going=keep_going)


async def test_a_worker_writes_the_same_layers_and_reports_progress(tmp_path: Path) -> None:
    Layout(tmp_path / "image").add_image(LOWER, UPPER)
    said: list[str] = []
    bases = await in_worker(tmp_path, said), await make(tmp_path, "oci:./image")
    assert len({tuple(layer.read_bytes() for layer in base.layers) for base in bases}) == 1
    assert "compressing, part 2 of 2" in said


async def test_errors_keep_their_kind(tmp_path: Path) -> None:
    Layout(tmp_path / "image").add_image(make_tar(member("../caf\udce9")))
    with pytest.raises(UsageError, match=r"\.\./caf"):
        await in_worker(tmp_path, [])
    with pytest.raises(OSError, match=os.strerror(errno.ENOENT)):
        convert(tmp_path, tmp_path / "missing")
    with pytest.raises(HostError, match="was upgraded"):
        convert(tmp_path, tmp_path, version=0)


@pytest.mark.timeout(60)
def test_a_stuck_worker_can_be_cancelled_and_ends_first_if_memory_runs_out(tmp_path: Path) -> None:
    """The call returns only when the worker has exited, and opening this pipe would never end."""
    os.mkfifo(tmp_path / "pipe")

    def stop_when_it_runs() -> None:
        if (tmp_path / "made").exists():
            children = Path("/proc/thread-self/children").read_text().split()
            assert Path(f"/proc/{children[-1]}/oom_score_adj").read_text() == "1000\n"
            raise InterruptedError

    with pytest.raises(InterruptedError):
        convert(tmp_path, tmp_path / "pipe", keep_going=stop_when_it_runs)
