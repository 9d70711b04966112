"""A project that is pasted into a browser uses nothing of its machine outside its own directory."""

import pytest

from formation.compose.app import load_app
from formation.compose.definition import Confinement
from formation.compose.load.model import ComposeError

CANARY = "canarycanary"
WEB = "services:\n  web:\n    image: nginx\n"
# In each, OUT is a directory beside the project's.
ESCAPES = {
    "include": f"include: [OUT/compose.yaml]\n{WEB}",
    "the variables of an include": f"include: [{{path: ./inner.yaml, env_file: OUT/secret}}]\n{WEB}",
    "the directory of an include": f"include: [{{path: ./inner.yaml, project_directory: OUT}}]\n{WEB}",
    "extends": f"{WEB}    extends: {{file: OUT/compose.yaml, service: other}}\n",
    "env_file": f"{WEB}    env_file: OUT/secret\n",
    "an optional env_file": f"{WEB}    env_file: [{{path: OUT/secret, required: false}}]\n",
    "label_file": f"{WEB}    label_file: OUT/secret\n",
    "a secret": f"{WEB}    secrets: [key]\nsecrets:\n  key: {{file: OUT/secret}}\n",
    "a config": f"{WEB}    configs: [key]\nconfigs:\n  key: {{file: OUT/secret}}\n",
    "a mounted file": f"{WEB}    volumes: ['OUT/secret:/secret:ro']\n",
    "a mounted directory": f"{WEB}    volumes: ['OUT:/out']\n",
    "a read-only directory": f"{WEB}    volumes: ['OUT:/out:ro']\n",
    "a host folder that does not exist": f"{WEB}    volumes: ['OUT/new:/out']\n    x-formation: {{mounts: {{/out: host}}}}\n",
    "a copy": f"{WEB}    volumes: ['OUT:/out']\n    x-formation: {{mounts: {{/out: copy}}}}\n",
    "data": f"{WEB}    volumes: ['OUT:/out']\n    x-formation: {{mounts: {{/out: data}}}}\n",
    "a host folder": f"{WEB}    volumes: ['OUT:/out']\n    x-formation: {{mounts: {{/out: host}}}}\n",
    "a bound volume": f"{WEB}    volumes: ['v:/out']\nvolumes:\n  v: {{driver_opts: {{type: none, o: bind, device: OUT}}}}\n",
    "a share": f"{WEB}    volumes: ['v:/out']\nvolumes:\n  v: {{x-formation: {{share: media}}}}\n",
    "a GPU": f"{WEB}    x-formation: {{gpus: RTX5090}}\n",
    "a build": f"{WEB}    build: {{context: ., dockerfile_inline: 'FROM scratch'}}\n",
    "a build from Git": f"{WEB}    build: https://git.invalid/app.git\n",
}


@pytest.fixture
def project(tmp_path):
    outside, project = tmp_path / "outside", tmp_path / "shop"
    for directory in (outside, project):
        directory.mkdir()
    for name in ("secret", ".env"):
        (outside / name).write_text(f"KEY={CANARY}\n")
    (outside / "compose.yaml").write_text(f"services:\n  other:\n    image: {CANARY}\n")
    (project / "inner.yaml").write_text("services:\n  inner:\n    image: nginx\n")
    (project / "link").symlink_to(outside)
    return project


def load(project, text, *, is_confined=True):
    (project / "compose.yaml").write_text(text)
    return load_app(directory=project, environ={}, is_confined=is_confined)


@pytest.mark.parametrize("way", ["absolute", "../outside", "./link", "${PLACE}"])
@pytest.mark.parametrize("text", ESCAPES.values(), ids=ESCAPES)
def test_no_key_leads_outside(project, text, way):
    outside = str(project.with_name("outside"))
    (project / ".env").write_text(f"PLACE={outside}\n")
    text = text.replace("OUT", outside if way == "absolute" else f"{way}").replace("${PLACE}", "$PLACE")
    if "driver_opts" in text and way == "../outside":
        text = text.replace("../outside", f"{project}/../outside")
    assert load(project, text, is_confined=False).services
    with pytest.raises(ComposeError) as refused:
        load(project, text)
    assert "no access to the host" in refused.value.hint
    assert CANARY not in refused.value.message


def test_the_variables_cannot_choose_another_compose_file(project):
    (project / ".env").write_text(f"COMPOSE_FILE={project.with_name('outside')}/compose.yaml\n")
    with pytest.raises(ComposeError, match="outside the project"):
        load(project, WEB)


def test_what_home_servers_usually_write_is_accepted(project):
    (project / ".env").write_text("KEY=value\n")
    mounts = "['./data:/data', 'cache:/cache', '/etc/localtime:/etc/localtime:ro', '/var/run/docker.sock:/var/run/docker.sock']"
    resources = "volumes: {cache: {}}\nconfigs: {site: {content: hello}}\nsecrets: {key: {environment: KEY}}\n"
    text = f"{WEB}    env_file: .env\n    volumes: {mounts}\n    configs: [site]\n    secrets: [key]\n{resources}"
    assert load(project, text).services == load(project, text, is_confined=False).services


@pytest.mark.parametrize("name", [name for name, text in ESCAPES.items() if "volumes" not in text])
def test_only_a_mount_reveals_whether_something_exists_outside(project, name):
    text = ESCAPES[name]

    def error_for(name):
        with pytest.raises(ComposeError) as refused:
            load(project, text.replace("OUT", str(project.with_name(name))))
        return refused.value.message.replace(f"/{name}", "")

    assert error_for("outside") == error_for("missing")


def test_a_path_that_does_not_exist_becomes_a_volume_as_without_confinement(project):
    bound = "volumes:\n  v: {driver_opts: {type: none, o: bind, device: /path/to/bound}}\n"
    text = f"{WEB}    volumes: ['/path/to/config:/config', '/path/to/music:/music:ro', 'v:/bound']\n{bound}"
    confined, free = load(project, text), load(project, text, is_confined=False)
    assert (confined.services, confined.volumes, len(confined.volumes)) == (free.services, free.volumes, 3)


def test_what_appears_at_such_a_path_later_is_never_granted(project):
    outside = project.with_name("outside")
    confinement = Confinement(root=project, placeholders=frozenset({str(outside)}), is_recording=True)
    (project / "compose.yaml").write_text(text := f"{WEB}    volumes: ['{outside}:/out']\n")
    assert load_app(directory=project, environ={}, confinement=confinement).services[0].folders == ()
    for action in ("host", "copy"):
        (project / "compose.yaml").write_text(f"{text}    x-formation: {{mounts: {{/out: {action}}}}}\n")
        with pytest.raises(ComposeError):
            load_app(directory=project, environ={}, confinement=confinement)


def test_all_errors_are_reported_at_once(project):
    outside = project.with_name("outside")
    lines = ["build: .", "volumes:", f"  - {outside}:/out", f"  - {outside}/secret:/key", "secrets: [key]", "prots: [80]"]
    text = WEB + "".join(f"    {line}\n" for line in lines) + f"secrets:\n  key: {{file: {outside}/secret}}\n"
    with pytest.raises(ComposeError) as refused:
        load(project, text)
    assert [each.location.line for each in refused.value.findings] == [4, 6, 7, 9, 11]
