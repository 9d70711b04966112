"""The decisions of an unattended update, on every path through its stages."""

import pytest

from formation.apps.clones.ports import worse_ports
from formation.apps.updates.machine import REJECTION_COUNT_MAX, Finding, Signal, advance, concluded, next_batch
from formation.apps.updates.messages import describe
from formation.core.workflows.update_history import Attempt, Ending, History, Result, Stage

BEGUN = Attempt(result=Result(digests={"db": "1"}), workflow_id="id", after=1)


def paths(attempt=BEGUN, *, allows_unrehearsed):
    """Yield the signal of each stage on a path, in order, and the path's result."""
    if attempt is None or attempt.stage is Stage.DONE:
        yield {}, attempt and attempt.result
        return
    for signal in Signal if attempt.stage is Stage.COMPARE else set(Signal) - {Signal.EXCUSED}:
        after = advance(attempt, Finding(signal, "cause"), allows_unrehearsed=allows_unrehearsed, now_ms=1)
        for rest, result in paths(after, allows_unrehearsed=allows_unrehearsed):
            yield {"reconnect" if attempt.is_offline else attempt.stage: signal} | rest, result


ALL = [*paths(allows_unrehearsed=False), *paths(allows_unrehearsed=True)]


def is_rehearsed(path):
    return path[Stage.REHEARSE] is Signal.PASSED or path.get(Stage.COMPARE) is Signal.EXCUSED


def test_data_goes_back_only_after_a_backup_and_before_any_traffic():
    for path, _ in ALL:
        stages = list(path)
        if Stage.RESTORE in path:
            assert path[Stage.BACK_UP] is Signal.PASSED
            assert path[Stage.APPLY] in (Signal.FAILED, Signal.FAULT)
            assert path.get(Stage.COMPARE) in (None, Signal.EXCUSED)
            assert "reconnect" not in path
        if Stage.BACK_UP in path:
            assert not any(each.is_gated for each in stages[stages.index(Stage.RESUME) :])


def test_the_old_images_never_start_on_the_data_of_the_new_ones():
    assert all(path[Stage.RESTORE] is Signal.PASSED for path, _ in ALL if {Stage.APPLY, Stage.RESTART} <= path.keys())


def test_only_the_policy_lets_an_unrehearsed_version_go_live_and_never_a_failed_one():
    assert all(is_rehearsed(path) for path, _ in paths(allows_unrehearsed=False) if Stage.PREPARE in path)
    for path, result in (each for each in ALL if Stage.BACK_UP in each[0]):
        assert path.get(Stage.COMPARE) in (None, Signal.FAILED, Signal.EXCUSED)
        assert ("not rehearsed" in describe("shop", result).text) != is_rehearsed(path)


def test_images_are_blamed_only_for_their_own_failure():
    for path in (path for path, result in ALL if result and result.is_blamed):
        assert path.get(Stage.COMPARE) is Signal.PASSED or Signal.FAILED in map(
            path.get, (Stage.APPLY, "reconnect", Stage.WATCH)
        )
        assert path.get(Stage.RESTART) not in (Signal.FAILED, Signal.FAULT)


def failed(history, digests, ending=Ending.REJECTED):
    return concluded(history, Result(digests=digests, ending=ending, is_blamed=True))


def test_images_that_fail_a_rehearsal_together_are_tried_one_by_one():
    moved = {"db": "1", "web": "1"}
    assert next_batch(History(), moved) == moved
    history = failed(History(), moved)
    assert next_batch(history, moved) == {"db": "1"}
    history = failed(history, {"db": "1"})
    assert next_batch(history, moved | {"db": "2"}) == {"web": "1"}
    history = failed(history, {"web": "1"})
    assert next_batch(history, moved) == {}
    assert next_batch(history, {"db": "2", "web": "2"}) == {"db": "2", "web": "2"}


def test_no_digest_that_has_failed_in_the_live_app_is_tried_again():
    history = failed(History(), {"db": "1", "web": "1"}, Ending.UNDONE)
    assert next_batch(history, {"db": "1", "web": "1"}) == {}
    assert next_batch(history, {"db": "2", "web": "2"}) == {"db": "2"}


def test_a_fault_that_returns_separates_the_images_and_rejects_none():
    moved, history, batches = {"db": "1", "web": "1"}, History(), []
    for at_ms in range(5):
        batches.append(batch := next_batch(history, moved))
        history = concluded(history, Result(digests=batch, ending=Ending.NOT_REHEARSED, at_ms=at_ms))
    assert batches == [moved, moved, {"db": "1"}, {"web": "1"}, moved]
    assert (history.last.at_ms, history.retry_ms > at_ms) == (0, True)


def test_a_rejection_keeps_its_ending_until_the_image_is_applied_after_all():
    history = concluded(History(), Result(digests={"db": "1"}, ending=Ending.HELD))
    assert [each.ending for each in history.rejections] == [Ending.HELD]
    assert concluded(history, Result(digests={"db": "1"}, ending=Ending.UPDATED)).rejections == ()


def test_an_image_that_keeps_failing_does_not_displace_the_record_of_another():
    history = failed(History(), {"db": "1"})
    for number in range(2 * REJECTION_COUNT_MAX):
        history = failed(history, {"web": str(number)})
    assert (len(history.rejections), next_batch(history, {"db": "1"})) == (REJECTION_COUNT_MAX, {})


@pytest.mark.parametrize(
    ("first", "second", "is_news"),
    [
        (Ending.AVAILABLE, Ending.AVAILABLE, False),
        (Ending.NOT_REHEARSED, Ending.NOT_REHEARSED, False),
        (Ending.HALTED, Ending.SKIPPED, False),
        (Ending.HALTED, Ending.AVAILABLE, False),
        (Ending.SKIPPED, Ending.NOT_REHEARSED, True),
        (Ending.UNDONE, Ending.UNDONE, True),
    ],
)
def test_a_result_that_returns_with_every_run_is_reported_once(first, second, is_news):
    history = concluded(History(), Result(digests={"db": "1"}, ending=first))
    assert bool(concluded(history, Result(digests={"db": "1"}, ending=second, at_ms=1)).last.at_ms) == is_news


def test_an_undone_update_names_what_cannot_go_back():
    assert "libraries" in describe("shop", Result(digests={"db": "1"}, ending=Ending.UNDONE, has_other_data=True)).text
    assert "are kept" in describe("shop", Result(digests={"db": "1"}, ending=Ending.UNDONE, has_state_folders=True)).text


@pytest.mark.parametrize(
    ("before", "after", "is_worse"),
    [
        (200, 302, False),
        (200, 404, True),
        (401, 403, False),
        (404, 502, True),
        (200, 0, True),
        (0, None, True),
        (None, None, False),
    ],
)
def test_a_response_is_worse_by_its_class(before, after, is_worse):
    assert bool(worse_ports(before={"web:80": before}, after={"web:80": after, "new:80": None})) == is_worse
