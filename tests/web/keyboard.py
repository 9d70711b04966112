"""Uses the dashboard at the width of a phone, with the keyboard alone."""

from tests.web.test_page import ENTER, TAB, check_layout

PHONE = (390, 844)
TAB_COUNT_MAX = 80
_LABEL = "((one) => one.getAttribute('aria-label') ?? one.name ?? '')"
_MATCHES = f"((one) => one.matches('a, button, input, textarea, select') && ({_LABEL}(one) || one.innerText) === arguments[0])"


def see(window, selector, text):
    try:
        window.wait(
            "[...document.querySelectorAll(arguments[0])].some((one) => one.innerText.includes(arguments[1]))", selector, text
        )
    except AssertionError:
        raise AssertionError(f"no {text!r} in {selector}:\n{window.run('return document.body.innerText')}") from None


def tab_to(window, label):
    """Move the focus to the next control with this label."""
    window.wait(f"[...document.querySelectorAll('*')].some({_MATCHES})", label)
    for _ in range(TAB_COUNT_MAX):
        window.press(TAB)
        if window.run(f"return {_MATCHES}(document.activeElement)", label):
            return
    raise AssertionError(f"Tab does not reach {label!r}")


def choose(window, label):
    tab_to(window, label)
    window.press(ENTER)


def fill(window, label, text):
    tab_to(window, label)
    window.run("document.activeElement.select()")
    window.paste(text)


def act(window, label, *, expected, confirm=""):
    """Press a button, confirm its question, and wait for the action's end."""
    before = window.run("return document.querySelector('.task')?.id ?? ''")
    choose(window, label)
    window.wait("document.querySelector('.task') && document.querySelector('.task').id !== arguments[0]", before)
    if confirm:
        window.wait("!document.querySelector('.task h2').innerText.includes('in progress')")
        assert "needs your answer" in task_text(window), task_text(window)
        window.wait("document.activeElement.matches('.task')")
        look(window, f"question-{confirm}")
        choose(window, confirm)
    window.wait("/done|failed|cancelled/u.test(document.querySelector('.task h2')?.innerText)")
    assert expected in task_text(window), task_text(window)


def task_text(window):
    return window.run("return document.querySelector('.task').innerText")


def look(window, name):
    check_layout(window, name.lower().replace(" ", "-"))
    window.resize(*PHONE)
