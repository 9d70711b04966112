from __future__ import annotations

import pytest

from formation.core.errors import UsageError
from formation.core.health import HealthCheck
from formation.pack.formfile.lexer import LINE_LENGTH_MAX
from formation.pack.formfile.model import Copy, Install, Run
from formation.pack.formfile.parser import (
    FORMFILE_SIZE_MAX_BYTES,
    MISTAKE_COUNT_MAX,
    check_formfile,
    decode_formfile,
    parse_formfile,
)
from formation.pack.formfile.passwords import crypt_sha512, salt_for
from formation.pack.manifest import EnvVar

HEAD = "NAME web\nFROM busybox\n"
FULL = """\
# everything
NAME web
DESCRIPTION A site,  with  blanks # and no comment
FROM debian:bookworm
RUN apt-get update && echo "done"
COPY 'my site' /srv/www/
COPY ./etc//app.conf /etc/app.conf
INSTALL nginx-light curl=7.88.1-10
ENV PLAIN=one
ENV --scope=user:ada EDITOR='vi -R'
ENV --scope=service:web TOKEN="a \\"b\\""
ENV EMPTY=
USER username:ada passwd=secret groups:sudo,www sudo:yes shell:/bin/ash ssh_authorized_keys:'ssh-ed25519 AAAA ada@home'
CORES 4
MBS 1024
STORAGE 20
GPU A100:2
WORKDIR /srv//www/.
EXPOSE 80 443/tcp 53/udp
ENTRYPOINT nginx -g 'daemon off;'
"""


def test_every_directive_is_parsed() -> None:
    f = parse_formfile(FULL, path="Formfile")
    assert (f.name, f.base, f.description) == ("web", "debian:bookworm", "A site,  with  blanks # and no comment")
    run, first, second, install = f.steps
    assert isinstance(run, Run)
    assert run.command == 'apt-get update && echo "done"'
    assert isinstance(first, Copy)
    assert (first.source, first.target, first.into_directory) == ("my site", "/srv/www", True)
    assert isinstance(second, Copy)
    assert (second.source, second.target, second.into_directory) == ("etc/app.conf", "/etc/app.conf", False)
    assert isinstance(install, Install)
    assert install.packages == ("nginx-light", "curl=7.88.1-10")
    assert f.env == (
        EnvVar("system", "PLAIN", "one"),
        EnvVar("user:ada", "EDITOR", "vi -R"),
        EnvVar("service:web", "TOKEN", 'a "b"'),
        EnvVar("system", "EMPTY", ""),
    )
    (ada,) = f.users
    assert (ada.name, ada.groups, ada.sudo, ada.shell, ada.lock_password) == ("ada", ("sudo", "www"), True, "/bin/ash", False)
    assert ada.ssh_authorized_keys == ("ssh-ed25519 AAAA ada@home",)
    assert (f.vcpus, f.memory_mib, f.disk_gib, f.workdir) == (4, 1024, 20, "/srv/www")
    assert f.gpus == {"A100": 2}
    assert f.expose == ((80, "tcp"), (443, "tcp"), (53, "udp"))
    assert f.entrypoint == ("nginx", "-g", "daemon off;")


def test_only_the_hash_of_a_password_is_kept() -> None:
    f = parse_formfile(FULL, path="Formfile")
    assert f.users[0].password_hash == crypt_sha512("secret", salt_for("web", "ada"))
    assert f.users[0].password_hash.startswith("$6$")
    assert "secret" not in repr(f)


def test_a_hashed_password_is_not_hashed_again() -> None:
    hashed = crypt_sha512("x", "salt")
    assert parse_formfile(f"{HEAD}USER username:a passwd:'{hashed}'\n", path="F").users[0].password_hash == hashed


def test_defaults() -> None:
    f = parse_formfile(HEAD, path="F")
    assert (f.vcpus, f.memory_mib, f.disk_gib, f.workdir, f.entrypoint, f.users) == (1, 512, 1, "/", (), ())


@pytest.mark.parametrize(
    "text", [HEAD.replace("\n", "\r\n"), "\ufeff" + HEAD, "\tNAME\tweb\nFROM  busybox  ", "\n\n  # x\n" + HEAD]
)
def test_crlf_tabs_and_byte_order_marks_are_accepted(text: str) -> None:
    """So are blank lines and a missing final newline."""
    assert parse_formfile(text, path="F").name == "web"


def test_a_json_entrypoint_is_taken_literally() -> None:
    f = parse_formfile(HEAD + 'ENTRYPOINT ["sh", "-c", "echo $HOME \\"x\\" \\n"]\n', path="F")
    assert f.entrypoint == ("sh", "-c", 'echo $HOME "x" \n')


@pytest.mark.parametrize(
    ("text", "check"),
    [
        ("http:80/healthz", HealthCheck(port=80, path="/healthz")),
        (
            "--interval=10s --timeout=2s --start-period=5m --retries=5 tcp:5432",
            HealthCheck(port=5432, interval_s=10, timeout_s=2, start_period_s=300, retries=5),
        ),
        ("CMD curl -f http://localhost/ || exit 1", HealthCheck(command=("sh", "-c", "curl -f http://localhost/ || exit 1"))),
        ('--retries=1 CMD ["pg_isready", "-q"]', HealthCheck(command=("pg_isready", "-q"), retries=1)),
        ("pg_isready -q", HealthCheck(command=("sh", "-c", "pg_isready -q"))),
        ("NONE", None),
    ],
)
def test_healthcheck_forms_are_parsed(text: str, check: HealthCheck | None) -> None:
    """A check is a port, an HTTP path or a command. Dockerfile syntax is accepted."""
    assert parse_formfile(f"{HEAD}HEALTHCHECK {text}\n", path="F").health == check


def test_a_backslash_continues_a_line() -> None:
    """Indentation and comments between the lines are ignored."""
    f = parse_formfile(
        HEAD.replace("busybox", "debian:trixie")
        + "RUN make \\  \n    # quickly\n\t-j4 \\\nall\nINSTALL curl \\\n git\nWORKDIR /a\n",
        path="F",
    )
    run, install = f.steps
    assert isinstance(run, Run)
    assert (run.command, run.place.line) == ("make -j4 all", 3)
    assert isinstance(install, Install)
    assert install.packages == ("curl", "git")
    assert f.workdir == "/a"


def test_run_gets_earlier_system_variables_and_network_only_on_request() -> None:
    f = parse_formfile(HEAD + "ENV A=1\nENV --scope=service:web B=2\nRUN --network a $A\nENV C=3\nRUN b --network\n", path="F")
    first, second = f.steps
    assert isinstance(first, Run)
    assert isinstance(second, Run)
    assert (first.command, first.network, first.env) == ("a $A", True, (("A", "1"),))
    assert (second.command, second.network, second.env) == ("b --network", False, (("A", "1"), ("C", "3")))


def test_copied_files_belong_to_root_unless_chown_is_given() -> None:
    """A user without a group implies the group of the same name."""
    text = HEAD + "COPY a /a\nCOPY --chown=ada --chmod=640 a /b\nCOPY --chown=33:www a /c\n"
    copies = [step for step in parse_formfile(text, path="F").steps if isinstance(step, Copy)]
    assert [(c.owner, c.group, c.mode) for c in copies] == [("root", "root", None), ("ada", "ada", 0o640), ("33", "www", None)]


def test_quoted_shell_characters_are_literal() -> None:
    f = parse_formfile(HEAD + "ENTRYPOINT a '$x;' \"a;b\" \\$y c\\;\n", path="F")
    assert f.entrypoint == ("a", "$x;", "a;b", "$y", "c;")


def test_all_errors_are_reported_at_once_up_to_a_limit() -> None:
    formfile, mistakes = check_formfile("VCPU 0\nENV --scope=user:a B=1\nFORM busybox\nWORKDIR /\n", path="F")
    assert formfile is None
    assert [m.message[:33] for m in mistakes] == [
        "F:1:1: expected a NAME directive,",
        "F:1:6: expected a whole number of",
        "F:2:20: expected a USER named 'a'",
        "F:3:1: expected a directive, foun",
    ]
    assert len(check_formfile("x\n" * 100, path="F")[1]) == MISTAKE_COUNT_MAX


BROKEN = [
    ("NAM web\nFROM busybox\n", "1:1: expected a directive, found 'NAM'", "did you mean NAME?"),
    ("name web\nFROM busybox\n", "1:1: expected a directive, found 'name'", "capitals: NAME"),
    (HEAD + "  ENTRYPONT x\n", "3:3: expected a directive, found 'ENTRYPONT'", "did you mean ENTRYPOINT?"),
    (HEAD + "XYZ x\n", "3:1: expected a directive, found 'XYZ'", "known: NAME"),
    (
        HEAD + "HEALTHCHECK --intervall=3s tcp:80\n",
        "3:13: expected an option of HEALTHCHECK, found '--intervall'",
        "--interval?",
    ),
    (HEAD + "HEALTHCHECK --retries=x tcp:80\n", "3:23: expected a number of retries, found 'x'", "for example"),
    (HEAD + "HEALTHCHECK --interval=3 tcp:80\n", "3:24: --interval: '3' is not a duration with a unit", "write 90s"),
    (HEAD + "HEALTHCHECK --retries=0 tcp:80\n", "3:25: HEALTHCHECK: retry count 0 is out of range", "give 1 to"),
    (HEAD + "HEALTHCHECK tcp:0\n", "3:13: HEALTHCHECK: expected either a command or a port", "write tcp:5432"),
    (HEAD + "HEALTHCHECK CMD\n", "3:13: HEALTHCHECK: expected either a command or a port", "write tcp:5432"),
    (HEAD + "HEALTHCHECK CMD [1]\n", "3:17: expected a JSON array of strings", "for example"),
    ("FROM busybox\n", "1:1: expected a NAME directive, found none", "for example: NAME hello"),
    ("", "1:1: expected a NAME directive, found none", "for example"),
    (HEAD + "NAME other\n", "3:1: expected NAME at most once; line 1 has it already", "remove one"),
    (HEAD + "CPU 1\nCORES 2\n", "4:1: expected CORES at most once; line 3 has it already (as CPU)", "remove one"),
    (HEAD + "WORKDIR /a\nWORKDIR /b\n", "4:1: expected WORKDIR at most once; line 3 has it already", "remove one"),
    ("NAME Web_1\nFROM busybox\n", "1:6: expected a name, found 'Web_1'", "a-z, 0-9"),
    ("NAME web # mine\nFROM busybox\n", "1:10: expected nothing more after 'web'", "put the comment on its own line"),
    ("NAME\nFROM busybox\n", "1:5: expected a name after NAME", "for example: NAME hello"),
    ("NAME web\nFROM busy box\n", "2:11: expected nothing more after 'busy'", "for example: FROM busybox"),
    ("NAME web\nFROM $(id)\n", "2:6: expected a base, found '$(id)'", "write busybox, debian:bookworm"),
    (HEAD + "VCPU two\n", "3:6: expected a whole number of vCPUs from 1 to 128, found 'two'", "VCPU 2"),
    (HEAD + "VCPU 129\n", "3:6: expected a whole number of vCPUs from 1 to 128, found '129'", "VCPU 2"),
    (HEAD + "DISK 1.5G\n", "3:6: expected a whole number of GiB from 1 to 65535, found '1.5G'", "write DISK 2"),
    (HEAD + "MEMORY 64\n", "3:8: expected a whole number of MiB from 128 to 256000, found '64'", "MEMORY 512"),
    (HEAD + "DISK 0\n", "3:6: expected a whole number of GiB from 1 to 65535, found '0'", "DISK 5"),
    (HEAD + "DISK ²\n", "3:6: expected a whole number of GiB", "DISK 5"),
    (HEAD + "GPU A100:9\n", "3:5: expected MODEL or MODEL:COUNT with a count from 1 to 8, found 'A100:9'", "GPU A100:2"),
    (HEAD + "COPY www\n", "3:9: expected a source and a target, found one word", "COPY www /www"),
    (HEAD + "COPY a b c\n", "3:10: expected a source and a target, found 3 words", "quote a path"),
    (HEAD + "COPY ../secret /x\n", "3:6: expected a path inside the build context, found '../secret'", "relative path"),
    (HEAD + "COPY /etc/passwd /x\n", "3:6: expected a path inside the build context, found '/etc/passwd'", "relative path"),
    (HEAD + "COPY a www\n", "3:8: expected an absolute path for COPY's target, found 'www'", "write /www"),
    (HEAD + "COPY a /www/../../x\n", "3:8: expected a path without ..", "write the full path"),
    (HEAD + "COPY a /proc/x\n", "3:8: expected a target outside /proc", "at every boot"),
    (HEAD + "COPY 'a /b\n", "3:6: expected the quote that opens here to be closed", "closing quote"),
    (HEAD + "RUN make \\\n", "4:1: expected a continuation of the line above, found an empty line", "remove the backslash"),
    (HEAD + "INSTALL nginx\n", "3:1: expected no INSTALL: busybox has no packages", "FROM debian:bookworm"),
    (HEAD + "INSTALL nginx $(x)\n", "3:15: expected a package name, found '$(x)'", "INSTALL nginx-light"),
    (HEAD + "ENV NOVALUE\n", "3:5: expected KEY=value", "for example"),
    (HEAD + "ENV 1A=x\n", "3:5: expected a variable's name, found '1A'", "starts with a letter or _"),
    (HEAD + "ENV A=b c\n", "3:9: expected the value to end here", "ENV A='…'"),
    (HEAD + "ENV A=1\nENV A=2\n", "4:5: expected A once in scope system; line 3 has it already", "remove one"),
    (HEAD + "ENV --scop=system A=1\n", "3:5: expected an option of ENV, found '--scop'", "did you mean --scope?"),
    (HEAD + "ENV --scope=all A=1\n", "3:13: expected system, user:NAME or service:NAME, found 'all'", "known: system"),
    (HEAD + "ENV --scope=user:bob A=1\n", "3:22: expected a USER named 'bob' for this scope", "add: USER username:bob"),
    (HEAD + "USER ada\n", "3:6: expected field:value", "USER username:ada"),
    (HEAD + "USER usrname:ada\n", "3:6: expected a field of USER, found 'usrname'", "did you mean username?"),
    (HEAD + "USER passwd:x\n", "3:6: expected a username in USER", "for example"),
    (HEAD + "USER username:Ada\n", "3:6: expected a username, found 'Ada'", "a-z"),
    (HEAD + "USER username:a sudo:maybe\n", "3:17: expected true or false, found 'maybe'", "true, yes"),
    (HEAD + "USER username:a shell:sh\n", "3:17: expected an absolute path for shell, found 'sh'", "write /sh"),
    (HEAD + "USER username:a\nUSER username:a\n", "4:6: expected a once; line 3 has it already", "one line"),
    (HEAD + "USER username:a ssh_authorized_keys:AAAA\n", "3:17: expected public keys", "quote it"),
    (HEAD + "WORKDIR srv\n", "3:9: expected an absolute path for WORKDIR, found 'srv'", "write /srv"),
    (HEAD + "EXPOSE 80 70000\n", "3:11: expected a port from 1 to 65535", "EXPOSE 80/tcp"),
    (HEAD + "EXPOSE 80/upd\n", "3:8: expected a port from 1 to 65535", "did you mean udp?"),
    (HEAD + "EXPOSE 80\nEXPOSE 80/tcp\n", "4:8: expected each port once; line 3 has 80/tcp already", "remove one"),
    (HEAD + 'ENTRYPOINT ["a", x]\n', "3:18: expected a JSON array of strings", "ENTRYPOINT ["),
    (
        HEAD + 'ENTRYPOINT ["a", 1]\n',
        "3:12: expected a JSON array of strings, found an element of another type",
        "ENTRYPOINT [",
    ),
    (HEAD + "ENTRYPOINT []\n", "3:12: expected a program", "ENTRYPOINT ["),
    (HEAD + "ENTRYPOINT A=b prog\n", "3:12: expected a program, found a variable", "set variables with ENV"),
    (HEAD + "ENTRYPOINT a\\\n", "3:13: expected a space before this backslash", "continue on the next line"),
    (HEAD + "CMD []\n", "3:5: expected a program or arguments", "CMD ["),
    (HEAD + "STOPSIGNAL SIGNOPE\n", "3:12: expected a signal, found 'SIGNOPE'", "SIGQUIT"),
    (HEAD + "RUN make \\", "3:10: expected another line after this backslash", "remove"),
    (HEAD + "RUN make\\\n install\n", "3:9: expected a space before this backslash", "continue"),
    (
        HEAD + "RUN a \\\n" + f"{'x' * 8000} \\\n" * 5 + "b\n",
        "8:1: expected the joined lines to end within 32768",
        "COPY a script",
    ),
    (HEAD + 'RUN ["make"]\n', "3:5: expected a shell command, found a JSON array", "for example"),
    (HEAD + "RUN --network\n", "3:14: expected a shell command after RUN", "for example"),
    (HEAD + "RUN --network=on x\n", "3:14: expected no value after --network", "write --network alone"),
    (HEAD + "RUN --net x\n", "3:5: expected an option of RUN, found '--net'", "did you mean --network?"),
    (HEAD + "RUN x\n" * 128, "130:1: expected at most 127 of RUN, INSTALL and COPY", "join commands"),
    (HEAD + "COPY --chown=Ada a /b\n", "3:14: expected USER or USER:GROUP, found 'Ada'", "--chown=ada:www"),
    (HEAD + "COPY --chown=70000 a /b\n", "3:14: expected USER or USER:GROUP, found '70000'", "--chown=ada:www"),
    (HEAD + "COPY --chown a /b\n", "3:13: expected --chown=USER:GROUP", "for example"),
    (HEAD + "COPY --chmod=4755 a /b\n", "3:14: expected permissions as 3 octal digits, found '4755'", "--chmod=640"),
    (HEAD + "COPY --chmod=600 --chmod=600 a /b\n", "3:18: expected --chmod once", "remove one"),
    (HEAD + "ENV A=1 B=2\n", "3:9: expected the value to end here", "a line for each variable: ENV B=…"),
    (HEAD + "ENV --scope=service:db A=1\n", "3:24: expected service:web, the only service", "the image's NAME"),
    (HEAD + "ENTRYPOINT a && b\n", "3:14: expected a program and its arguments, found the shell syntax '&'", '"sh", "-c"'),
    (HEAD + 'ENTRYPOINT a "$PORT"\n', "3:15: expected a program and its arguments, found the shell syntax '$'", '"sh", "-c"'),
    (HEAD + "INSTALL curl \\\n  # more\n  $(x) \\\n  git\n", "5:3: expected a package name, found '$(x)'", "for example"),
    (HEAD + "RUN a\x00b\n", "3:6: expected text, found a control character", "remove it"),
    (HEAD + "RUN a\rb\n", "3:6: expected text, found a control character", "remove it"),
    (
        HEAD + "RUN " + "x" * LINE_LENGTH_MAX,
        f"3:{LINE_LENGTH_MAX + 1}: expected the line to end within",
        "check that this file is a Formfile",
    ),
]


@pytest.mark.parametrize(("text", "message", "hint"), BROKEN)
def test_each_error_has_a_position_and_a_hint(text: str, message: str, hint: str) -> None:
    with pytest.raises(UsageError) as caught:
        parse_formfile(text, path="dir/Formfile")
    assert caught.value.message.startswith(f"dir/Formfile:{message}")
    assert hint in caught.value.hint


def test_oversized_and_non_utf_8_files_are_rejected() -> None:
    with pytest.raises(UsageError, match=r"^F:2:7: expected UTF-8 text$"):
        decode_formfile("NAME web\nFROM é".encode() + b"\xff", path="F")
    with pytest.raises(UsageError, match=r"^F:1:1: expected at most 262144 bytes"):
        decode_formfile(b"#" * (FORMFILE_SIZE_MAX_BYTES + 1), path="F")


@pytest.mark.parametrize(
    ("password", "salt", "hashed"),
    [
        (
            "Hello world!",
            "saltstring",
            "$6$saltstring$svn8UoSVapNtMuq1ukKS4tPQd8iKwSMHWjl/O817G3uBnIFNjnQJuesI68u4OTLiBFdcbYEdFCoEOfaS35inz1",
        )
    ],
)
def test_sha512_crypt_matches_the_published_vector(password: str, salt: str, hashed: str) -> None:
    """The vector is from the specification (Drepper 2007, SHA-crypt.txt)."""
    assert crypt_sha512(password, salt) == hashed
