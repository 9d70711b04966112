"""The problems that an absent machine causes are part of its own."""

from formation.node.features.notifications.notices import Reporter
from formation.node.owner.effects import NAMED_COUNT_MAX, Consequence, Effect
from formation.node.owner.problem import DELAY_S, MACHINE, Problem, Problems, explained

ATTIC = Problem(kind=MACHINE, subject="attic", text="attic is offline", hint="", is_shared=True, is_cause=True)


def caused(name, effect=Effect.UNAVAILABLE, by="attic"):
    consequence = Consequence(cause_ids=frozenset([by]), effect=effect, name=name)
    return Problem(kind=effect.name, subject=name, text=name, hint="", consequence=consequence)


def test_only_an_absent_machine_takes_in_a_problem_and_names_each_app_once():
    problems = [caused("wiki"), ATTIC, caused("shop"), caused("shop", Effect.NO_COPY), caused("blog", Effect.NO_COPY)]
    found = explained([*problems, caused("mail", by="cellar")])
    assert [each.text for each in found if not each.part_of] == [
        "attic is offline, so shop and wiki are unavailable; blog lacks a current copy on another machine",
        "mail",
    ]


def test_a_problem_that_outlasts_the_absence_is_reported_after_its_own_delay():
    problems, present = Problems(), [ATTIC, caused("shop")]
    problems.add_source(lambda: present)

    def reported_at(now_s):
        problems.sample(now_s)
        return [each.subject for each in problems.ongoing()]

    assert (reported_at(0), reported_at(DELAY_S)) == ([], ["attic"])
    present.remove(ATTIC)
    assert (reported_at(DELAY_S + 5), reported_at(2 * DELAY_S + 5)) == ([], ["shop"])


def test_the_owner_is_told_again_only_if_another_app_is_unavailable():
    reporter = Reporter(node_id="cellar", name="cellar", nodes=["attic", "cellar"], reachable=["cellar"])

    def opened(notices, *problems):
        return reporter.opened(notices, explained([ATTIC, *problems])[:1])

    first = opened({}, caused("shop", Effect.NO_COPY))
    assert opened(first, caused("shop", Effect.NO_COPY), caused("wiki", Effect.NO_BACKUP)) == first
    second = opened(first, caused("shop"), caused("wiki"))
    assert second["node/attic"].text == "attic is offline, so shop and wiki are unavailable"
    assert opened(second, caused("wiki")) == second
    many = [caused(f"{number}{'x' * 60}") for number in range(2 * NAMED_COUNT_MAX)]
    third = opened(second, *many)
    assert opened(third, *many) == third != second
