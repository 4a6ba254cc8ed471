"""The order of a variable's versions, and which of two copies a process keeps."""

import pytest

from zmesh._core.objects.variables import Variable, Version

ORIGINAL = Version()
FITTED = ORIGINAL.advanced(1, "worker", 1, False)
REFITTED = FITTED.advanced(1, "worker", 2, False)
ASSIGNED = ORIGINAL.advanced(0, "driver", 1, False)
MUTATED = ORIGINAL.advanced(0, "driver", 1, True)


def test_a_change_supersedes_those_of_deeper_tasks():
    nested = FITTED.advanced(2, "child", 1, False).advanced(2, "child", 2, False)
    assert ORIGINAL.counts < FITTED.counts < nested.counts < REFITTED.counts < ASSIGNED.counts
    assert nested.advanced(1, "worker", 2, False) == REFITTED


def test_only_a_mutation_by_the_script_discards_what_a_worker_has_changed():
    versions = ORIGINAL, FITTED, ASSIGNED, MUTATED, MUTATED.advanced(1, "worker", 1, True)
    assert [(new, old) for new in versions for old in versions if new.discards(old)] == [(MUTATED, FITTED)]


@pytest.mark.parametrize(
    ("variable", "offered", "between_calls", "in_one_call"),
    [
        (Variable(), FITTED, True, True),
        (Variable(FITTED, FITTED), ASSIGNED, True, True),
        (Variable(REFITTED, REFITTED), FITTED, True, False),
        (Variable(FITTED, FITTED), ORIGINAL, True, False),
        (Variable(ASSIGNED, ASSIGNED), REFITTED, False, False),
        (Variable(FITTED, ORIGINAL), ORIGINAL, False, False),
    ],
)
@pytest.mark.parametrize("actor", ["", "actor"])
def test_which_copy_is_kept(variable, offered, between_calls, in_one_call, actor):
    results = [variable.yields_to(offered, 1, actor, same, has_run=bool(actor)) for same in (False, True)]
    assert results == [between_calls, in_one_call]


def test_an_actor_does_not_go_back_to_its_own_earlier_result():
    assert not Variable(REFITTED, ORIGINAL).yields_to(FITTED, 1, "worker", False, has_run=True)


def test_a_nested_task_keeps_what_its_caller_has_changed():
    assert not Variable(FITTED, FITTED).yields_to(ORIGINAL, 2, "", False, has_run=False)


def test_what_a_process_has_changed_yields_only_to_later_changes():
    other = ORIGINAL.advanced(1, "other", 1, False)
    offers = ORIGINAL, other, REFITTED.advanced(2, "child", 1, False), ASSIGNED
    variable = Variable(REFITTED, FITTED)
    assert [variable.yields_to(offer, 1, "", False, has_run=True) for offer in offers] == [False, False, True, True]
    assert [variable.yields_to(offer, 1, "worker", False, has_run=True) for offer in offers] == [False, *[True] * 3]
    assert all(variable.yields_to(offer, 1, "", False, has_run=False) for offer in offers)
