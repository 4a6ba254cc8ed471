"""`zmesh map` parses valid command lines without click, and gets the same result."""

from typing import Any

import click
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from cli.map.command import map_command
from cli.map.direct import parse
from cli.map.settings import FLAGS

NAMES = [name for flag in FLAGS.values() for name in flag.names]
VALUES = st.sampled_from(
    ["", "-", "--", "0", "1", "-1", "20", "-21", " 2", "1.5", "lr", "=", "a=b", "k", "-k", "j4", "-tag"]
)
FLAG = st.sampled_from([*NAMES, "-h", "--help", "--unknown", "--job", "-Z"])
WORDS = st.one_of(
    st.tuples(FLAG),
    st.tuples(VALUES),
    st.tuples(FLAG, VALUES),
    st.builds(lambda name, separator, value: (name + separator + value,), FLAG, st.sampled_from(["", "="]), VALUES),
)


def parsed_directly(arguments: list[str]) -> dict[str, Any] | None:
    parsed = parse(arguments)
    return None if parsed is None else {"words": parsed[0], **vars(parsed[1])}


def parsed_by_click(arguments: list[str]) -> dict[str, Any] | None:
    try:
        return map_command.make_context("map", list(arguments), help_option_names=[]).params
    except click.UsageError:
        return None


@settings(max_examples=500, deadline=None)
@given(st.lists(WORDS, max_size=3))
def test_the_result_is_that_of_click_or_is_left_to_it(groups: list[tuple[str, ...]]) -> None:
    arguments = [word for group in groups for word in group]
    assert parsed_directly(arguments) in (None, parsed_by_click(arguments))


@pytest.mark.parametrize(
    "line", ["", "wc -l", "-kj4 echo ::: a", "-j -1 -n2 -n 3 --tag -- -k", "--env=A --env B --trim lr --nice=-3 - x"]
)
def test_common_forms_need_no_click(line: str) -> None:
    assert parsed_directly(line.split()) == parsed_by_click(line.split()) is not None


def test_every_flag_is_parsed_as_click_does() -> None:
    for flag in FLAGS.values():
        for name in flag.names:
            arguments = [name, flag.choices[0] if flag.choices else "1", "echo"]
            assert parsed_directly(arguments) == parsed_by_click(arguments) is not None
