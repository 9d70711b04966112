"""For any input, a decoder returns or raises DecodeError, and a replica never raises.

These runs are short and derandomised. `nox -s fuzz` runs longer, coverage-guided ones.
"""

from __future__ import annotations

import os
import ssl
import subprocess
from pathlib import Path
from random import Random

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from formation.core.errors import DecodeError, UsageError
from formation.p2p.wire.multiaddrs import decode_multiaddr
from tests.fuzz import agent, decoders, incomplete_disks
from tests.fuzz.decoders import CORPUS, DECODERS, SEEDS, WITH_SEEDS, judge_plain, refuses, seeds_of
from tests.fuzz.documents import json_of
from tests.fuzz.folds import live
from tests.fuzz.mutations import any_value, edit_value, every_edit, mutate
from tests.fuzz.replicas import honest_frames, play, serve
from tests.fuzz.servers import CHALLENGE, DOCUMENT, HOST, Answer, ask_authority, ask_registry, certificate_of
from tests.runner.tiers import sweep
from tests.wire.state_values import NODE_OP

SMALL = settings(max_examples=60, deadline=None, derandomize=True, suppress_health_check=list(HealthCheck))
# Covers the fields of a tar's first header, and a TLS hello up to the server name.
ODD_PLACE_COUNT_MAX = 256
RANDOMS = st.randoms(use_true_random=True, note_method_calls=False)


@pytest.mark.parametrize("name", DECODERS)
@pytest.mark.parametrize("example_count", sweep([15, 60]))
def test_decoder_raises_only_decode_error(name: str, example_count: int) -> None:

    @settings(SMALL, max_examples=example_count)
    @given(RANDOMS, st.binary(max_size=64))
    def check(rng: Random, data: bytes) -> None:
        refuses(name, data)
        data = rng.choice(seeds_of(name))
        for _ in range(rng.choice((1, 1, 2, 3))):
            data = mutate(rng, data, CORPUS)
            refuses(name, data)

    check()


@pytest.mark.parametrize("name", DECODERS)
@pytest.mark.slow
def test_edge_value_in_any_position_raises_only_decode_error(name: str) -> None:
    for seed in seeds_of(name):
        for data in every_edit(seed):
            refuses(name, data)


@pytest.mark.filterwarnings("ignore:Parsed a serial number")
@pytest.mark.filterwarnings("error::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("name", sweep(WITH_SEEDS, full=[name for name in WITH_SEEDS if name != "saved key"]))
@pytest.mark.slow
def test_edge_byte_in_a_text_raises_only_decode_error(name: str) -> None:
    """The bytes are invalid UTF-8, NUL and a minus sign."""
    for text in map(json_of, seeds_of(name)):
        for at in range(min(len(text), ODD_PLACE_COUNT_MAX)):
            for odd in (b"\xff", b"\0", b"-"):
                refuses(name, text[:at] + odd + text[at + 1 :])


TAKEN = [
    name for name in DECODERS if not name.startswith(("epoch_of", "bulk", "accepted", "attach", "verify_state", "verify_op"))
]


@pytest.mark.parametrize("name", TAKEN)
def test_decoder_accepts_its_seeds(name: str) -> None:
    """Otherwise a decoder that rejects everything would pass."""
    assert not any(refuses(name, seed) for seed in seeds_of(name))


def test_formfile_that_starts_with_a_backslash_is_rejected() -> None:
    assert refuses("formfile", b"\\\nNAME a\n")


def test_an_incomplete_disk_is_served_only_to_its_own_hypervisor() -> None:
    with pytest.raises(DecodeError, match="nothing was read"):
        incomplete_disks.take_requests(incomplete_disks.REQUESTS, pid=os.getpid() + 1)


def test_cpio_with_a_negative_name_length_is_rejected() -> None:
    """The negative length would lead the reader back to the same header forever."""
    (archive,) = seeds_of("cpio")
    assert refuses("cpio", archive[:94] + b"-000006E" + archive[102:])


@pytest.mark.parametrize("token", ["é", "a\r\nb: c"])
def test_registry_token_that_is_not_a_valid_header_value_is_rejected(token: str) -> None:
    with pytest.raises(UsageError, match="no valid token"):
        ask_registry([CHALLENGE, Answer(200, {}, {"token": token}), DOCUMENT])


@pytest.mark.parametrize("url", ["https://xn--a/", "https://a:65536/", "https://a:-1/", ":a://[/"])
def test_invalid_redirect_or_token_url_is_rejected(url: str) -> None:
    for answer in (Answer(307, {"location": url}, ""), Answer(401, {"www-authenticate": f'Bearer realm="{url}"'}, "")):
        with pytest.raises(UsageError, match="redirected to an invalid URL"):
            ask_registry([answer, DOCUMENT])


def test_dns_name_cannot_inject_multiaddr_components() -> None:
    """0x35 is the code of `dns`."""
    assert decode_multiaddr(b"\x35\x01a") == "/dns/a"
    assert decode_multiaddr(b"\x35\x07a/tcp/1") is None


def test_token_server_without_a_host_is_rejected() -> None:
    """It is a permanent error, not a server that may become reachable."""
    with pytest.raises(UsageError, match="redirected to an invalid URL"):
        ask_registry([Answer(401, {"www-authenticate": 'Bearer realm="https:/a"'}, "")])


@pytest.mark.parametrize("names", [(), ("other.example.org",), (HOST, "other.example.org")])
def test_only_the_ordered_certificate_is_kept(names: tuple[str, ...]) -> None:
    """Another certificate would replace a working one, and be used for every name in it."""
    chain = ssl.DER_cert_to_PEM_cert(certificate_of(*names)) if names else "<html>"
    with pytest.raises(DecodeError):
        ask_authority({"chain": Answer(200, {}, chain)})


@pytest.mark.parametrize("problem", [{"detail": 1}, {"type": 1}, {"title": ["a"]}])
def test_malformed_acme_error_is_reported(problem: dict[str, object]) -> None:
    """The ACME library cannot format these errors."""
    with pytest.raises(DecodeError):
        ask_authority({"order": Answer(400, {}, problem)})


@pytest.mark.parametrize(("old", "new"), [(b"\x55\x1d\x13", b"\x55\x1d\x11"), (b"\x82\x0fwww", b"\xa3\x0f\x04\x0dw")])
def test_certificate_with_invalid_extensions_is_rejected(old: bytes, new: bytes) -> None:
    """Cases: a duplicate extension, and an X.400 name."""
    assert refuses("certificate", certificate_of(HOST).replace(old, new))


@pytest.mark.slow
def test_agent_does_not_read_past_a_start_frame(tmp_path: Path) -> None:
    """Includes frames that lack the directory or the program name."""
    program = agent.build(tmp_path, "cc", "-DONE_INPUT")
    short = (agent.frame(agent.START, bytes(6) + b"\1" + strings) for strings in (b"root\0", b"root\0\0"))
    for data in (*agent.SEEDS, *short):
        # Leak detection needs ptrace, which containers may deny.
        subprocess.run([program], input=data, env={"ASAN_OPTIONS": "detect_leaks=0"}, check=True)


@pytest.mark.slow
def test_guest_resolver_does_not_read_past_a_message(tmp_path: Path) -> None:
    """Every prefix and many changed bytes of valid answers, which are more names than its cache holds."""
    messages = [answer[:size] for answer in agent.DNS_ANSWERS for size in range(len(answer) + 1)]
    for answer in agent.DNS_ANSWERS:
        messages += [answer[:at] + bytes((byte,)) + answer[at + 1 :] for at in range(len(answer)) for byte in range(256)]
    program = agent.build(tmp_path, "cc", "-DONE_INPUT", target="dns_answers")
    subprocess.run([program], input=agent.dns_input(*messages), env={"ASAN_OPTIONS": "detect_leaks=0"}, check=True)


def test_fuzzing_detects_a_decoder_that_raises_another_exception(monkeypatch: pytest.MonkeyPatch) -> None:

    def careless(data: bytes) -> None:
        if data.startswith(b"\xd2") and len(data) % 7 == 0:
            raise KeyError(len(data))
        raise DecodeError("no")

    monkeypatch.setattr(decoders, "DECODERS", {"parse_ack": (careless, ("ack signed",))})

    def fuzz() -> None:
        for seed in range(200):
            refuses("parse_ack", mutate(Random(seed), SEEDS["ack signed"], CORPUS))

    with pytest.raises(KeyError):
        fuzz()


@SMALL
@given(RANDOMS)
def test_every_operation_gets_a_verdict(rng: Random) -> None:
    """A block with any plain value for an operation is judged, in every kind of block."""
    for kind in ("vm", "node", "image", "value", "claim", "account", "committee"):
        plain = any_value(rng) if rng.random() < 0.3 else edit_value(rng, NODE_OP)
        try:
            judge_plain(plain, kind)
        except DecodeError:
            continue


@settings(SMALL, max_examples=40)
@given(RANDOMS)
@pytest.mark.slow
def test_what_is_judged_can_be_folded_and_shown(rng: Random) -> None:
    """Every event, from every kind of writer, right or nearly: verdicts alike on all replicas, and never an exception."""
    live(rng)


@pytest.mark.slow
def test_fuzzed_operations_are_not_all_void() -> None:
    """Otherwise the fold would not be exercised."""
    verdicts = [verdict for seed in range(10) for verdict in live(Random(seed))]
    assert verdicts.count("") > len(verdicts) // 10


@settings(SMALL, max_examples=60)
@given(RANDOMS)
@pytest.mark.slow
def test_a_replica_among_liars_never_raises(rng: Random) -> None:
    """Honest frames in any order, edited ones, and the lies of one voter: the replica answers, serves and asks."""
    serve(rng, play(rng))


def test_seed_frames_cover_every_kind() -> None:
    assert {frame[0] for frame in honest_frames(with_handover=True)} == set(range(1, 11))
