import pytest

from formation.core.errors import UnavailableError
from formation.vmm.containers.attached import cdi

SPEC = """
cdiVersion: 0.5.0
kind: nvidia.com/gpu
devices:
  - {{name: 0, containerEdits: {{deviceNodes: [{{path: /dev/nvidia0}}]}}}}
  - {{name: 1, containerEdits: {{deviceNodes: [{{path: /dev/nvidia1}}]}}}}
containerEdits:
  env: [NVIDIA_VISIBLE_DEVICES=void]
  deviceNodes: [{{path: /dev/nvidiactl}}]
  mounts: [{{hostPath: {library}, containerPath: /lib/libcuda.so.550, options: [ro, bind]}}]
  hooks:
    - {{path: /bin/hook, args: [hook, create-symlinks, --link, "libcuda.so.1::/lib/libcuda.so"]}}
    - {{path: /bin/hook, args: [hook, update-ldcache, --folder, /lib]}}
"""


@pytest.fixture
def library(tmp_path, monkeypatch):
    monkeypatch.setattr(cdi, "DIRECTORIES", (tmp_path,))
    (path := tmp_path / "libcuda.so.550").touch()
    (tmp_path / "libcuda.so.1").symlink_to(path.name)
    (tmp_path / "nvidia.yaml").write_text(SPEC.format(library=path))
    for number, text in enumerate((b"{", b"[]", b"\xff\xfe\x00", b"kind: {}", b"")):
        (tmp_path / f"broken-{number}.yaml").write_bytes(text)
    return path


def test_a_gpu_has_its_devices_libraries_and_links(library):
    edits = cdi.find_edits("nvidia.com/gpu=1")
    assert [each.source for each in edits.devices] == ["/dev/nvidiactl", "/dev/nvidia1"]
    assert edits.mounts == dict.fromkeys(("/lib/libcuda.so.550", "/lib/libcuda.so.1", "/lib/libcuda.so"), library)
    assert (edits.env, edits.library_directories) == ({"NVIDIA_VISIBLE_DEVICES": "void"}, ["/lib"])


def test_an_unknown_gpu_and_an_outdated_file_name_the_fix(library):
    with pytest.raises(UnavailableError, match="nvidia-ctk cdi generate"):
        cdi.find_edits("nvidia.com/gpu=all")
    library.unlink()
    with pytest.raises(UnavailableError, match=r"missing file .*nvidia-ctk cdi generate"):
        cdi.find_edits("nvidia.com/gpu=0")
