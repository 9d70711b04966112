"""A media server with many host folders, of which one is a bound volume, runs without what a VM cannot have."""

import pytest

from formation.core.model.workload.container import APP_VM_SHARE_COUNT_MAX
from tests.e2e.homelab.images import BUSYBOX
from tests.e2e.homelab.lan import MARKS, home_lan

pytestmark = [pytest.mark.deep("homelab"), *MARKS]


def test_override_and_the_most_host_folders():
    with home_lan() as lan:
        lan.publish("box", BUSYBOX)
        attic = lan.add_node("attic")
        folders = [lan.directory / "media" / f"{number:02}" for number in range(APP_VM_SHARE_COUNT_MAX)]
        for folder in folders:
            folder.mkdir(parents=True)
            (folder / "name").write_text(folder.name)
        mounts = ["first:/media/00", *(f"{folder}:/media/{folder.name}" for folder in folders[1:]), "/proc:/host/proc:ro"]
        mounts[1:3] = f"{folders[1]}:/media/TV Séries", f"{folders[2]}:/old films:ro", f"{folders[2]}:/media/02"
        text = f"""
            services:
              server: {{image: box, command: sleep 9999, pid: host, devices: [/dev/dri], volumes: {mounts}}}
            volumes:
              first: {{driver_opts: {{type: none, o: bind, device: {folders[0]}}}}}
        """
        project = lan.project("films", text)
        assert "asks for host-kernel" in attic.formation("plan", "--check", cwd=project.parent).stdout
        assert "blocked" in attic.formation("plan", "--check", "--in-vm", cwd=project.parent, status=2).stdout
        assert "--write-override" in attic.formation("up", "--yes", "--in-vm", cwd=project, status=2).stderr
        attic.formation("plan", "--write-override", cwd=project)
        attic.formation("up", "--yes", cwd=project)
        script = 'for each in /media/*; do cp "$each/name" "$each/seen"; done; cd "/old films"; cat seen; ! touch seen'
        assert attic.formation("vm", "exec", "films-server", "--", "sh", "-ec", script).stdout == "02"
        assert [(folder / "seen").read_text() for folder in folders] == [folder.name for folder in folders]
        assert "Nothing would change" in attic.formation("plan", cwd=project).stderr
