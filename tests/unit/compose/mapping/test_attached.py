"""NAS volumes and serial devices in a Compose file."""

import pytest

from tests.unit.compose.mapping.apps import errors, load, one, text_of


def with_volume(options, keys='volumes: ["v:/v"]'):
    return one(keys, f"volumes: {{v: {{driver_opts: {{{options}}}}}}}")


@pytest.mark.parametrize(
    ("written", "source", "permission", "options"),
    [
        ("type: nfs, device: ':/a/b/', o: 'addr=NAS.lan,noatime,nfsvers=4.2'", "nas.lan:/a/b", "nas.lan:2049", "nfsvers=4.2"),
        ("type: nfs, device: 'x:/', o: 'addr=10.0.0.2,soft,ro,rw'", "10.0.0.2:/", "10.0.0.2", "soft rw"),
        ("type: nfs4, device: 'nas:/a', o: port=20490", "nas:/a", "nas:20490", "port=20490"),
        ("type: cifs, device: //nas/My%20Films, o: 'pass=sesame,,b,ro'", "//nas/My Films", "nas:445", "pass=sesame,b ro"),
        (r"type: smb3, device: '\\x\a\b', o: 'ip=nas,password=,guest'", "//nas/a/b", "nas:445", "password= guest"),
    ],
)
def test_a_volume_is_public_and_its_options_are_not(tmp_path, written, source, permission, options):
    app = load(tmp_path, with_volume(written))
    [service], [request] = app.services, app.access
    [mount] = service.container.nas_mounts
    assert (mount.volume.source, mount.is_read_only) == (source, options.endswith(" ro"))
    assert (request.permission, request.is_required, app.volumes) == (f"storage:{permission}", True, ())
    assert service.private.nas_options == {"v": tuple(options.split())}
    assert "sesame" not in repr(app)


@pytest.mark.parametrize(
    ("written", "message"),
    [
        ("type: nfs, device: ':/a'", "name no server"),
        ("type: cifs, device: //nas", "name no directory"),
        ("type: cifs, device: '//ann:sesame@nas/a'", "a login belongs in `o`"),
        ("type: nfs, device: ':/a', o: 'addr=fd00::1'", "IPv4"),
        ("type: cifs, device: //nas/a, o: credentials=/sesame", "credentials file"),
        ("type: cifs, device: //nas/a, o: port=99999", "out of range"),
        (f"type: cifs, device: //nas/a, o: password={'sesame' * 50}", "255 bytes"),
    ],
)
def test_a_mistake_is_named_without_the_password(tmp_path, written, message):
    text = text_of(errors(tmp_path, with_volume(written)))
    assert message in text
    assert "sesame" not in text


@pytest.mark.parametrize(
    ("keys", "source", "path"),
    [
        ("devices: [/dev/ttyUSB0]", "/dev/ttyUSB0", "/dev/ttyUSB0"),
        ("devices: ['/dev/stick:/dev/ttyACM0:rw']", "/dev/stick", "/dev/ttyACM0"),
        ("volumes: ['/dev/serial/by-id/usb-a:/dev/radio']", "/dev/serial/by-id/usb-a", "/dev/radio"),
    ],
)
def test_a_serial_port_needs_its_permission_and_the_app_vm(tmp_path, keys, source, path):
    app = load(tmp_path, one(keys, "x-formation: {sleep_after: 5m}"))
    assert [(each.source, each.path) for each in app.services[0].container.serial_devices] == [(source, path)]
    assert [(each.permission, each.is_required) for each in app.access] == [(source, True)]
    assert app.app_vm.fields["sleep_after_s"] == 0
    assert "must run in the app VM" in text_of(errors(tmp_path, one(f"{keys}, x-formation: {{vm: own}}")))


@pytest.mark.parametrize("device", ["/dev/tty1", "/dev/console", "/dev/sda"])
def test_other_devices_stay_refused(tmp_path, device):
    assert device in text_of(errors(tmp_path, one(f"devices: [{device}]")))
