"""The real podman and buildah build Dockerfiles, and the node's converter reads the result."""

from __future__ import annotations

import signal
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from formation.client.images.dockerfile import built_layout
from formation.client.images.session import ProgressLine
from formation.compose.definition import Build
from formation.core.errors import FormationError
from formation.pack.oci.convert import oci_base
from formation.pack.reference import parse_base
from tests.e2e.conftest import wait_for
from tests.processes import command_lines
from tests.unit.cli.fake_node import FakeNode
from tests.unit.client.images.private_builder import NEEDS_BUILDERS, add_shell_image, builder_environment
from tests.unit.pack.container_images import NEEDS_REGISTRY, Layout, running_registry

pytestmark = [pytest.mark.slow, NEEDS_BUILDERS, NEEDS_REGISTRY]

DOCKERFILE = """\
FROM test-shell:1 AS compile
ARG GREETING
COPY . /src
RUN --mount=type=secret,id=token mkdir /out && echo "$GREETING $(cat /run/secrets/token)" /src/* >/out/page

FROM test-shell:1 AS app
COPY --from=compile /out/page /page
VOLUME /data
EXPOSE 8080
STOPSIGNAL SIGQUIT
HEALTHCHECK --interval=7s CMD cat /page
CMD ["sleep", "9"]

FROM app
RUN exit 1
"""


@pytest.fixture(scope="module")
def hub(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    directory = tmp_path_factory.mktemp("hub")
    add_shell_image(layout := Layout(directory / "layout"), tag="1")
    with running_registry(directory / "registry") as registry:
        registry.push(f"oci:{layout.root}:1", "library/test-shell:1")
        yield registry.host


@pytest.fixture
def context(tmp_path: Path, hub: str, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name, value in builder_environment(tmp_path / "builder", hub).items():
        monkeypatch.setenv(name, value)
    (tmp_path / "context").mkdir()
    return tmp_path / "context"


@pytest.mark.parametrize("builder", ["buildah", "podman"])
async def test_a_stage_is_built_with_its_settings(context: Path, tmp_path: Path, builder: str) -> None:
    for name, text in {"Containerfile": DOCKERFILE, ".dockerignore": "*\n!kept", "kept": "", "ignored": ""}.items():
        (context / name).write_text(text)
    build = Build(
        context=context,
        dockerfile="Containerfile",
        target="app",
        args={"GREETING": "hello-argument"},
        secrets={"token": b"hello-secret"},
    )
    lines: list[str] = []

    def take(line: ProgressLine) -> None:
        lines.append(str(line))
        assert not any(b"hello-" in text for text in command_lines().values() if b"--build-arg" in text)

    with built_layout(build, builder=builder, on_line=take) as layout:
        base = await oci_base(parse_base("oci:./image"), context_dir=layout.parent, cache_dir=tmp_path, report=lambda _: None)
        pages = []
        for path in layout.glob("*.tar"):
            with tarfile.open(path) as layer:
                pages += [layer.extractfile(each).read() for each in layer if each.name == "page"]
    assert pages == [b"hello-argument hello-secret /src/kept\n"]
    run = base.run
    assert (run.options.volumes, run.options.stop_signal, run.expose) == (("/data",), 3, ((8080, "tcp"),))
    assert (run.health.command, run.health.interval_s) == (("sh", "-c", "cat /page"), 7)
    assert any("COPY --from=compile" in line for line in lines)
    assert not list((tmp_path / "builder").glob("formation-*"))


def test_a_failed_step_is_quoted(context: Path) -> None:
    # On a loaded machine, buildah can lose what a step prints just before it fails.
    build = Build(context=context, dockerfile_inline="FROM test-shell:1\nRUN echo no $((6 * 7)) && sleep 1 && exit 3\n")
    with pytest.raises(FormationError, match=r"(?s)^buildah .* failed to build the image.*\nno 42\n"), built_layout(build):
        pass


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_the_running_step(context: Path, tmp_path: Path, node: FakeNode, number: int) -> None:
    step = f"sleep\0{time.time_ns() % 10**4 + 300}.5\0".encode()
    (context / "Dockerfile").write_text(f"FROM test-shell:1\nRUN {step.decode().replace(chr(0), ' ')} && echo done\n")
    command = [sys.executable, "-m", "formation", "build", str(context)]
    with subprocess.Popen(command, preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL)) as process:
        try:
            wait_for(lambda: step in command_lines().values(), what="the step")
        finally:
            process.send_signal(number)
    assert process.returncode == (130 if number == signal.SIGINT else -number)
    wait_for(lambda: step not in command_lines().values(), what="the end of the step")
    assert not list((tmp_path / "builder").glob("formation-*"))
