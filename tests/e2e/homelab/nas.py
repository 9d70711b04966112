"""Debian's Samba and nfs-ganesha on the NAS of a mock LAN.

samba = Samba(lan)
(samba.directory / "hello").write_text("hi")
lan.project("app", f"services: ...\\nvolumes: {{media: {{driver_opts: {samba.driver_opts()}}}}}")
"""

from __future__ import annotations

import json
from pathlib import Path

from tests.e2e.conftest import wait_for
from tests.e2e.homelab.images import Image
from tests.e2e.homelab.lan import Lan

USER, PASSWORD = "app", "open,sesame=42"
_SAMBA = """
[global]
server role = standalone server
smb ports = 445
load printers = no
[media]
path = /export
read only = no
"""
# `PrivilegedPort` is the option `secure`, which is the default of Linux's own server.
_GANESHA = """
NFS_CORE_PARAM { Protocols = 3, 4; Enable_NLM = false; Enable_RQUOTA = false; Bind_addr = 0.0.0.0; }
NFSV4 { Graceless = true; Only_Numeric_Owners = true; }
NFS_KRB5 { Active_krb5 = false; }
MDCACHE { Dir_Chunk = 0; }
EXPORT {
  Export_Id = 1; Path = /export; Pseudo = /export; Protocols = 3, 4; SecType = sys; Attr_Expiration_Time = 0;
  Access_Type = RW; Squash = root_squash; PrivilegedPort = true; FSAL { Name = VFS; }
}
"""


class _Server:
    """Serves `directory`, to which everyone may write."""

    image: Image
    script: str
    port: int

    def __init__(self, lan: Lan) -> None:
        self._nas, self._root = lan.nas, self.image.extract(lan.directory / type(self).__name__)
        self.directory: Path = self._root / "export"
        self.directory.mkdir()
        self.directory.chmod(0o777)
        self.start()

    def start(self) -> None:
        self._process = self._nas.start(self.script, root=self._root)
        wait_for(self._is_listening, what=f"the NAS listens on port {self.port}", timeout_s=60)

    def stop(self) -> None:
        self._process.kill()
        wait_for(lambda: not self._is_listening(), what=f"the NAS has closed port {self.port}")

    def _is_listening(self) -> bool:
        return bool(self._nas.run(f"ss -Hltn sport = :{self.port}"))


class Samba(_Server):
    image, port = Image(debian=("samba",), files={"/etc/samba/smb.conf": _SAMBA}), 445
    script = f"""
        mkdir -p /run/samba /var/lib/samba/private
        rm -f /run/samba/*.pid
        yes '{PASSWORD}' | smbpasswd -s -a {USER}
        smbd --foreground --debug-stdout
    """

    def driver_opts(self, *, password: str = PASSWORD, share: str = "media", server: str = "") -> str:
        options = f"username={USER},password={password.replace(',', ',,')},uid=1000,gid=1000,vers=3.0"
        return json.dumps({"type": "cifs", "device": f"//{server or self._nas.address}/{share}", "o": options})


class Ganesha(_Server):
    image = Image(
        debian=("nfs-ganesha-vfs", "rpcbind"), files={"/etc/ganesha.conf": _GANESHA}, links={"/etc/mtab": "/proc/mounts"}
    )
    port = 2049
    script = """
        mkdir -p /run/rpcbind /run/ganesha /var/lib/nfs/ganesha
        echo _rpc:x:100:100::/:/bin/false >>/etc/passwd
        mount --bind /export /export
        rpcbind
        ganesha.nfsd -F -L STDERR -f /etc/ganesha.conf
    """

    def driver_opts(self, options: str = "nfsvers=4", *, export: str = "/export", server: str = "") -> str:
        return json.dumps({"type": "nfs", "device": f":{export}", "o": f"addr={server or self._nas.address},{options}"})
