"""Key words as people type them."""

from contextlib import suppress
from random import Random

import pytest
from mnemonic import Mnemonic

from formation.client.key_forms import KeyCopy
from formation.client.keystore import Keystore
from formation.core.crypto.key_words import words_of, words_text
from formation.core.crypto.keys import KeyPair
from formation.core.errors import UsageError

KEY, FIRST = KeyPair(bytes(range(32))), KeyPair(bytes(32))
WORDS, ID = words_of(KEY), KEY.account_id


def numbered(form, words=WORDS):
    return [form.format(number, word) for number, word in enumerate(words, 1)]


def columns(cells, count):
    return "\n".join("\t".join(cells[row :: 24 // count]) for row in range(24 // count))


def parse(text):
    return KeyCopy.parse(text.encode(), where="paper")


FORMS = {
    **{
        form: "\r\n".join(numbered(form))
        for form in ("{}) {}", "{}.{}", "{:02}: {}", "#{} {}", "- {1}", "{1} {0}", "Word {}: {}")
    },
    "commas": ", ".join(WORDS).title() + ".",
    "invisible characters": "\u200b\u00a0".join(WORDS),
    "four letters": " ".join(word[:4].upper() for word in WORDS),
    "five letters": " ".join(word[:5] for word in WORDS),
    "two columns": columns(numbered("{} {}"), 2),
    "three columns": columns(numbered("({}){}"), 3),
    "heading": "My 24 words, 3 May 2026\n" + columns(numbered("{} {}"), 2),
    "label": f"Key: {' '.join(WORDS)}  # keep safe",
}


@pytest.mark.parametrize("form", FORMS)
def test_each_layout_gives_the_key(form):
    for frame, account_id in (("{}", ""), (f"{ID}\n{{}}", ID), (f"{{}}\nAccount id: {ID.upper()[:-1]}", ID)):
        copy = parse(frame.format(FORMS[form]))
        assert (copy.public_key, copy.account_id, copy.warning) == (KEY.public_key, account_id, "")


def test_the_id_orders_columns_without_numbers():
    assert parse(f"{ID}\n{columns(WORDS, 2)}").public_key == KEY.public_key


@pytest.mark.slow
@pytest.mark.parametrize("account_id", [ID, FIRST.account_id])
def test_a_wrong_word_that_passes_the_checksum_is_named(account_id):
    english, text = Mnemonic("english"), words_text(KEY, account_id)
    assert (parse(text).account_id, parse(text).warning) == (account_id, "")
    others = (word for word in english.wordlist if word != WORDS[4])
    wrong = next(word for word in others if english.check(" ".join([*WORDS[:4], word, *WORDS[5:]])))
    with pytest.raises(UsageError, match=r"account id: word 5 is wrong$"):
        parse(text.replace(f" 5. {WORDS[4]}", f" 5. {wrong}"))
    with pytest.raises(UsageError, match="words 1 and 2 are swapped"):
        parse(text.replace(f" 1. {WORDS[0]}\n 2. {WORDS[1]}", f" 1. {WORDS[1]}\n 2. {WORDS[0]}"))


@pytest.mark.slow
def test_a_rotated_key_that_an_earlier_release_saved_still_opens():
    typed = f"{FIRST.account_id} {' '.join(WORDS)}"
    with pytest.raises(UsageError, match="do not give the account id"):
        parse(typed)
    for text in ("\n".join([FIRST.account_id, *numbered("{:2} {}")]), f"{typed} rotated"):
        copy = parse(text)
        assert (copy.public_key, copy.account_id, "rotated" in copy.warning) == (KEY.public_key, FIRST.account_id, True)


@pytest.mark.slow
def test_random_typing_mistakes_never_give_another_key():
    rng, accepted = Random(1), []
    for _ in range(300):
        text = list(rng.choice(list(FORMS.values())))
        for _ in range(rng.randint(1, 3)):
            at = rng.randrange(len(text))
            text[at : at + rng.randrange(3)] = rng.choices("ae19 \n.:#²٣é\0", k=rng.randrange(3))
        with suppress(UsageError):
            accepted.append(parse(f"{ID}\n{''.join(text)}").public_key)
    assert set(accepted) == {KEY.public_key}


@pytest.mark.parametrize("separator", [" ", "-", "\n"])
@pytest.mark.parametrize("length", [3, 4, 5, 24])
def test_an_id_can_be_typed_in_groups(separator, length):
    grouped = separator.join(ID[at : at + length] for at in range(len("did:key:"), len(ID), length))
    for text in (f"did:key:{grouped} {' '.join(WORDS)}", "\n".join([grouped, *numbered("{} {}")])):
        assert parse(text).account_id == ID


@pytest.mark.slow
def test_the_words_of_another_account_are_refused():
    with pytest.raises(UsageError, match="do not give the account id"):
        parse(words_text(KEY, ID).replace(ID, FIRST.account_id))


@pytest.mark.slow
def test_a_saved_key_keeps_its_warning(tmp_path):
    (tmp_path / "words").write_text("\n".join([FIRST.account_id, *numbered("{:2} {}")]))
    with pytest.warns(UserWarning, match="rotated"):
        assert Keystore(tmp_path / "words").saved_key().public_key == KEY.public_key
