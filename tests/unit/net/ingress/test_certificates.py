"""Loading the operator's certificate directory."""

from __future__ import annotations

from pathlib import Path

from formation.net.ingress.certificates import Certificates
from tests.unit.net.ingress.world import HOST, make_pem


def test_a_certificate_in_another_encoding_is_reported_with_its_encoding(tmp_path: Path) -> None:
    (tmp_path / "site.pem").write_bytes(make_pem(HOST).encode("utf-16"))
    certificates = Certificates(tmp_path)
    certificates.refresh()
    assert certificates.problems == {f"cannot use {tmp_path / 'site.pem'}": "it is encoded in UTF-16"}


def test_only_the_chain_and_key_are_kept(tmp_path: Path) -> None:
    """An empty line would end the payload of a runtime command, and the text after it would run as the next command."""
    pem = make_pem(HOST)
    (tmp_path / "site.pem").write_text(pem.replace("-----BEGIN", "\n\nsome text\n-----BEGIN").replace("\n", "\r\n"))
    (tmp_path / "dangling.pem").symlink_to("missing")
    certificates = Certificates(tmp_path)
    certificates.refresh()
    assert (certificates.pems, list(certificates.problems)) == ({HOST: pem}, [str(tmp_path / "dangling.pem")])


def test_certbots_certificates_are_reloaded_when_they_change(tmp_path: Path) -> None:
    """An invalid file is reported, and the previous certificate stays in use. The directory may appear later."""
    live = tmp_path / "live" / HOST
    certificates = Certificates(live.parent)
    certificates.refresh()
    assert certificates.problems == {str(live.parent): "No such file or directory"}
    live.mkdir(parents=True)
    for number in range(2):
        pem = make_pem(HOST)
        (tmp_path / f"{number}.pem").write_text(pem)
        for name in ("fullchain.pem", "privkey.pem"):
            (live / name).unlink(missing_ok=True)
            (live / name).symlink_to(tmp_path / f"{number}.pem")
        certificates.refresh()
        assert (certificates.pems, certificates.problems) == ({HOST: pem}, {})
    (live / "fullchain.pem").write_text("nothing")
    certificates.refresh()
    assert (certificates.pems, len(certificates.problems)) == ({HOST: pem}, 1)
