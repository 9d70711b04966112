"""`formation compose exec`, `run` and `cp` in real guests. The tests follow one another, and each step is a shell script."""

import os
import shlex
import subprocess

import pytest

from formation.cli.demo.local_network import local_network
from formation.core.manifest import Draft
from formation.core.model.guest_exec import BUSYBOX
from tests.e2e.conftest import PROGRAM, Commands

pytestmark = [pytest.mark.deep("guests"), pytest.mark.vm, pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]

STEP_TIMEOUT_S = 300
FORMFILE = """\
NAME tool
FROM busybox
MEMORY 192
COPY --chown=1000:1000 home /home/app
WORKDIR /home/app
ENTRYPOINT ["sh", "/home/app/entry"]
"""
COMPOSE = """\
name: shop
services:
  app:
    image: tool
    user: "1000:1000"
    environment: {PASSWORD: canary}
    tmpfs: [/scratch]
    volumes: [data:/home/app/data, ./app.conf:/etc/app.conf:ro]
    command: [sh, -c, "echo started >>data/starts; exec sleep 1d"]
    depends_on: [db]
  db: {image: tool, command: [sleep, 1d]}
volumes: {data: {}}
"""
FORMATION = shlex.join(PROGRAM)
PRELUDE = f'formation() {{ {FORMATION} "$@"; }}; compose() {{ formation compose "$@"; }}\n'
LIST_RUNS = f"{BUSYBOX} ls /run/formation/disk/runs"
STATES = "formation ps --no-headers | awk '!/^shop--vm/ {print $1, $2}'"


@pytest.fixture(scope="module")
def play(tmp_path_factory):
    """Return a function that runs steps in the project's directory, and compares their output."""
    project, image = tmp_path_factory.mktemp("shop"), tmp_path_factory.mktemp("image")
    (image / "home" / "data").mkdir(parents=True)
    (image / "home" / "entry").write_text('export ENTERED=yes; exec "$@"\n')
    (image / "Formfile").write_text(FORMFILE)
    (project / "compose.yaml").write_text(COMPOSE)
    (project / "app.conf").write_text("setting\n")
    (project / "random").write_bytes(os.urandom(3_000_000))
    with local_network(Draft("one", (("n1", ("/ip4/127.0.0.1/tcp/0",)),))) as network:
        Commands(network)("image", "build", str(image))
        options = {"cwd": project, "env": network.env, "stdin": subprocess.DEVNULL, "capture_output": True, "text": True}

        def run(*steps):
            wrong = []
            for script, expected in steps:
                done = subprocess.run(["sh", "-c", PRELUDE + script], timeout=STEP_TIMEOUT_S, **options)
                if done.stdout.split() != expected.split():
                    wrong.append(f"$ {script}\nexpected: {expected}\n{done.stdout}{done.stderr}")
            assert not wrong, "\n".join(wrong)

        yield run


def test_run_before_the_first_up_starts_only_the_dependencies(play):
    play(
        (
            "compose run --rm app sh -c 'id -u; pwd; echo $ENTERED $PASSWORD; cat /etc/app.conf; ls data"
            "; echo 1 >data/row; exit 3'; echo $?",
            "1000 /home/app yes canary setting 3",
        ),
        (STATES, "shop-app stopped shop-db running"),
    )


def test_exec_is_like_the_service(play):
    play(
        ("compose exec app true 2>&1 | grep -c 'not running'; compose up -d >&2", "1"),
        (
            "X=1 compose exec -e X -e Y=2 app sh -c 'id -u; pwd; echo $X$Y$PASSWORD; cat data/*'",
            "1000 /home/app 12canary 1 started",
        ),
        ("compose exec -T app cat <random | cmp - random; echo $?", "0"),
        (
            "compose exec -u root -w /etc app sh -c 'id -u; pwd; exit 7'; echo $?; compose exec app missing; echo $?",
            "0 /etc 7 127",
        ),
        ("compose exec -d app sh -c 'echo own >kept; echo own >/scratch/kept; sleep 99'; echo $?", "0"),
        ("formation exec shop-app true <random 2>&1 | grep -c -- -i", "1"),
    )


def test_run_beside_the_service_shares_only_its_volumes(play):
    play(
        (
            "compose run --rm app sh -c 'ls . /scratch; cat data/row; echo 2 >data/row; echo x >lost'",
            ".: data entry /scratch: 1",
        ),
        ("compose run --rm -u 0 --entrypoint 'sh -c' app 'echo $ENTERED; rm -rf /home/app/entry /etc/hosts; id -u'", "0"),
        ("compose exec app sh -c 'ls . /etc/hosts; cat data/*'", "/etc/hosts .: data entry kept 2 started"),
        (
            "mkdir -m 777 io; echo a >io/in; echo b >io/gone; compose run --rm -v ./io:/io -v ./app.conf:/one:ro app sh -c "
            "'cat /io/in /one >/io/out; rm /io/gone; ! touch /one'; echo $?; ls io; cat io/out",
            "0 gone in out a setting",
        ),
        ("compose run -d --name late app sh -c 'echo 3 >data/row'; sleep 3; compose exec app cat data/row", "late 3"),
        (
            "compose run -d --name bad app sh -c 'sleep 2; exit 4'"
            "; until compose ps -a --status exited --format '{{.Name}} {{.ExitCode}}' | grep bad; do sleep 1; done",
            "bad bad 4",
        ),
        (
            "compose run -d --name reader app cat; compose restart app >&2"
            "; compose ps -a --status running --format '{{.Name}}' app",
            "reader shop-app reader",
        ),
        (
            "compose stop app >&2; compose exec app sh -c 'pidof cat | wc -w'; formation vm delete reader --yes >&2"
            "; compose start app >&2",
            "1",
        ),
        (
            "compose run --rm --remove-orphans -u 0 --cap-drop CHOWN app chown 1 /etc; echo $?; compose ps -aq app | wc -l",
            "1 1",
        ),
        (f"script -qec '{FORMATION} compose run --rm app tty' /dev/null | grep -c pts", "1"),
        (
            f"timeout -s INT 6 {FORMATION} compose run --rm -P app sleep 99; formation exec shop-app {LIST_RUNS}",
            "",
        ),
        (
            "sed -i.old s/canary/new/ compose.yaml; compose run app true 2>&1 | grep -c 'stop it'"
            "; mv compose.yaml.old compose.yaml",
            "1",
        ),
    )


def test_cp_follows_dockers_rules_also_when_the_service_is_stopped(play):
    play(
        ("mkdir -p site/sub; echo a >site/sub/a; chmod 700 site/sub; compose cp -a site/. app:home/app", ""),
        (
            "tar -cz site | compose cp - app:/scratch; compose exec app stat -c '%u %a' sub /scratch/site/sub",
            f"1000 700 {os.getuid()} 700",
        ),
        ("compose cp app:/home/app/sub/. - | tar -t; mkdir out; compose cp app:/home/app/sub/. out; ls out", "./ ./a a"),
        ("compose cp app:/missing . ; echo $?; compose stop app", "1"),
        (
            "compose cp app:/home/app back; stat -c %a back/sub; cat back/kept back/data/starts",
            "700 own started started started",
        ),
        (STATES, "shop-app stopped shop-db running"),
    )
