"""Callables are classified, and their parameters are listed, exactly as `inspect` does it."""

import functools
import inspect

import pytest

from zmesh._base.functions import is_coroutine_function, is_generator_function
from zmesh._options import arguments


def every_kind(a, b=1, /, c=2, *rest, d, e=3, **others):
    local = a
    return lambda: (local, b)


def generator(a, *, b):
    yield


async def coroutine(a, b):
    pass


async def async_generator(*values):
    yield


def with_signature(*args):
    pass


with_signature.__signature__ = inspect.signature(generator)

FUNCTIONS = [lambda: None, lambda **named: None, every_kind, generator, coroutine, async_generator, with_signature]
CALLABLES = [
    *FUNCTIONS,
    *(functools.partial(function, *range(count)) for function in FUNCTIONS for count in range(5)),
    functools.partial(every_kind, c=1),
    functools.partial(functools.partial(coroutine, 1), b=1),
    functools.wraps(generator)(lambda x: None),
    divmod,
]


@pytest.mark.parametrize("target", CALLABLES)
def test_classification_matches_inspect(target):
    assert is_generator_function(target) == (inspect.isgeneratorfunction(target) or inspect.isasyncgenfunction(target))
    assert is_coroutine_function(target) == inspect.iscoroutinefunction(target)


@pytest.mark.parametrize("target", CALLABLES)
def test_parameters_match_inspect(target):
    try:
        parameters = inspect.signature(target, follow_wrapped=False).parameters.values()
    except ValueError:  # a partial with too many arguments
        assert arguments.of_function(target) is arguments.ANY
    else:
        expected = tuple((one.name, one.kind, one.default is not one.empty) for one in parameters)
        assert arguments.of_function(target).parameters == expected
