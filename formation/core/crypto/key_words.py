"""Writes a key as 24 words (BIP 39), and reads them as people type them from paper. Pure.

One wrong word in 256 passes the checksum, so the words must also give the account id beside them. A rotated key does not, and
its own id is therefore written as well. Messages give positions, never the secret words.
"""

from __future__ import annotations

import hashlib
import re
import unicodedata
from collections.abc import Iterator, Sequence
from contextlib import suppress
from difflib import SequenceMatcher
from functools import cache
from itertools import combinations, pairwise
from typing import NamedTuple

from mnemonic import Mnemonic

from formation.core.crypto.keys import SEED_SIZE_BYTES, KeyPair
from formation.core.errors import UsageError
from formation.core.ids import public_key_of_account

WORD_COUNT = 24
# BIP 39 identifies each word by this many letters, and metal plates have space for no more.
_PREFIX_LENGTH = 4
_BITS_PER_WORD = 11
# The ids of two keys score about 0.3, and an id with five wrong characters 0.9.
_ID_SIMILARITY_MIN = 0.8
_COLUMN_COUNTS = (2, 3, 4, 6)
_ID = re.compile(r"(?:did *: *key *: *|\b(?=z6Mk))([0-9a-z]+)", re.IGNORECASE)
# An id has 44 characters after z6Mk. If it ends its line, a few may be missing or doubled.
_GROUPED_ID = re.compile(
    r"\b(?![0-9a-z]{40})z[\s-]?6[\s-]?M[\s-]?k(?:(?:[ \t.,-]*[0-9a-z]){41,47}(?=[ \t\r]*$)|(?:[\s.,-]*[0-9a-z]){44}\b)",
    re.IGNORECASE | re.MULTILINE,
)
_TOKEN = re.compile(r"[0-9]+|[^\W\d_]+")
_LABEL = re.compile(r"\A[^0-9:]*:|#(?! ?[0-9]).*")
_ROTATED = re.compile(r"\brotated(-to)?\b", re.IGNORECASE)


class SavedWords(NamedTuple):
    """What the words and the ids beside them give."""

    key: KeyPair
    account_id: str
    """Empty if none was given."""
    warning: str = ""


def words_of(key: KeyPair) -> list[str]:
    """Encode the seed as an English BIP 39 recovery phrase."""
    return _english().to_mnemonic(key.seed).split()


def words_text(key: KeyPair, account_id: str) -> str:
    """Return the text to copy to paper. The dots after the numbers distinguish it from the text of earlier releases."""
    words = "".join(f"{number:2}. {word}\n" for number, word in enumerate(words_of(key), 1))
    return f"{account_id}\n{words}" + ("" if account_id == key.account_id else f"rotated-to:{key.account_id}\n")


def parse_words(text: str) -> SavedWords:
    """Read that text, with any numbering, separators, columns and case. Raises UsageError."""
    text = "".join(each for each in unicodedata.normalize("NFKC", text) if unicodedata.category(each) != "Cf")
    text = _GROUPED_ID.sub(lambda found: "".join(filter(str.isalnum, found[0])), text)
    ids = [f"did:key:{each}" for each in _ID.findall(text)]
    words = _find_words(_ROTATED.sub(" ", _ID.sub(" ", text)).lower().splitlines())
    if not ids:
        return SavedWords(key_of_words(words), "")
    for key in _keys_in_any_columns(words):
        if _is_id_of(key, ids[0]):
            return SavedWords(key, key.account_id)
        if _is_id_of(key, ids[-1]):
            public_key_of_account(ids[0])
            return SavedWords(key, ids[0])
    _check_words(words)
    if mistake := _find_mistake(words, ids[-1]):
        raise UsageError(f"the words do not give the account id: {mistake}", hint="compare them with your backup")
    key = key_of_words(words)
    public_key_of_account(ids[0])
    # Before version 0.4.0, the words of a rotated key were saved without its own id.
    if len(ids) == 1 and (_ROTATED.search(text) or text.split() == _earlier_text(key, ids[0]).split()):
        warning = "the words do not give the account id above them, which is right only if the account's key was rotated"
        return SavedWords(key, ids[0], warning)
    more = "; if the key was rotated, add its line rotated-to, or without one the word rotated" if len(ids) == 1 else ""
    raise UsageError("the words do not give the account id", hint=f"compare both with your backup{more}")


def key_of_words(words: Sequence[str]) -> KeyPair:
    """Decode a recovery phrase. Raises UsageError."""
    words = [word.lower() for word in words]
    _check_words(words)
    try:
        return KeyPair(bytes(_english().to_entropy([_english().wordlist[_indexes()[word]] for word in words])))
    except ValueError as exc:
        hint = "check for a wrong word, or two swapped words; if they are in columns, type their numbers too"
        raise UsageError("the recovery phrase fails its checksum", hint=hint) from exc


def _earlier_text(key: KeyPair, account_id: str) -> str:
    return f"{account_id}\n" + "".join(f"{number:2} {word}\n" for number, word in enumerate(words_of(key), 1))


def _find_words(lines: Sequence[str]) -> list[str]:
    """Return the phrase, if need be without the labels, comments and headings around it."""
    rows = [_TOKEN.findall(line) for line in lines]
    unlabelled = [_TOKEN.findall(_LABEL.sub("", line)) for line in lines]
    without_headings = [row for row in unlabelled if all(token.isdigit() or token in _indexes() for token in row)]
    readings = [_in_order(each) for each in (rows, unlabelled, without_headings)]
    return next((words for words in readings if len(words) == WORD_COUNT), readings[0])


def _in_order(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the words by their numbers if each has one, and otherwise as they were typed."""
    numbers = [str(number) for number in range(1, WORD_COUNT + 1)]
    neighbours = ((first.lstrip("0"), second) for row in rows for first, second in pairwise(row))
    pairs = [(number, word) for number, word in neighbours if number in numbers and not word.isdigit()]
    if len(pairs) == len(by_number := dict(pairs)) == WORD_COUNT:
        return [by_number[number] for number in numbers]
    return [token for row in rows for token in row if not token.isdigit()]


def _check_words(words: Sequence[str]) -> None:
    if len(words) != WORD_COUNT:
        raise UsageError(
            f"a recovery phrase has {WORD_COUNT} words, but this one has {len(words)}",
            hint="use the complete phrase written by: formation key backup FILE",
        )
    for number, word in enumerate(words, 1):
        if word not in _indexes():
            raise UsageError(
                f"word {number} of the recovery phrase is not in the BIP 39 word list",
                hint="compare its spelling with your backup",
            )


def _keys_in_any_columns(words: Sequence[str]) -> Iterator[KeyPair]:
    """Yield the keys of the words as typed, and as read down columns. Only an id can tell which one is meant."""
    for count in (1, *_COLUMN_COUNTS):
        with suppress(UsageError):
            yield key_of_words([word for column in range(count) for word in words[column::count]])


def _is_id_of(key: KeyPair, typed: str) -> bool:
    """A few mistyped characters leave no doubt, because wrong words give a wholly different id."""
    own, given = (each.removeprefix("did:key:").lower() for each in (key.account_id, typed))
    return SequenceMatcher(None, own, given).ratio() >= _ID_SIMILARITY_MIN


def _find_mistake(words: Sequence[str], account_id: str) -> str:
    """Describe the one wrong word or the swap without which the words would give this id; empty if there is none."""
    for indexes, mistake in _corrections([_indexes()[word] for word in words]):
        # The library searches its list for each word, which is too slow for these 50,000 phrases.
        value = 0
        for index in indexes:
            value = value << _BITS_PER_WORD | index
        seed, checksum = (value >> 8).to_bytes(SEED_SIZE_BYTES), value & 0xFF
        if hashlib.sha256(seed).digest()[0] == checksum and _is_id_of(KeyPair(seed), account_id):
            return mistake
    return ""


def _corrections(indexes: list[int]) -> Iterator[tuple[list[int], str]]:
    for first, second in combinations(range(WORD_COUNT), 2):
        swapped = indexes.copy()
        swapped[first], swapped[second] = indexes[second], indexes[first]
        yield swapped, f"words {first + 1} and {second + 1} are swapped"
    for position in range(WORD_COUNT):
        before, after, mistake = indexes[:position], indexes[position + 1 :], f"word {position + 1} is wrong"
        yield from (([*before, index, *after], mistake) for index in range(1 << _BITS_PER_WORD))


@cache
def _english() -> Mnemonic:
    return Mnemonic("english")


@cache
def _indexes() -> dict[str, int]:
    """Map each word, and each beginning that identifies it, to its index."""
    words = enumerate(_english().wordlist)
    return {word[: max(length, _PREFIX_LENGTH)]: index for index, word in words for length in range(len(word) + 1)}
