"""The messages of every release of this protocol, as recorded in messages.json: a code keeps its meaning for good.

python -m tests.releases.test_messages      records new messages and fields; it changes and removes nothing
"""

import json
from pathlib import Path

import pytest

from zmesh._base.dataclass import fields_of
from zmesh._core.actors import directory
from zmesh._wire.codec import plain_type
from zmesh._wire.gossip import GOSSIP
from zmesh._wire.messages import ERROR, MESSAGES

FILE = Path(__file__).with_name("messages.json")
RETIRED = "retired"  # a code that an earlier release used
RECORDED_NAMES = {"Query": "Look", "QueryReply": "Seen"}  # the names of classes are not on the wire


def declared():
    """Return {"family code": "Class field:type field:type= ..."}, where `=` marks a field with a default."""
    return {
        f"{family} {code}": " ".join(
            [
                RECORDED_NAMES.get(cls.__name__, cls.__name__),
                *(f"{name}:{plain_type(kind).__name__}{'=' * default}" for name, kind, default in fields_of(cls)),
            ]
        )
        for family, classes in {"message": MESSAGES, "gossip": GOSSIP}.items()
        for code, cls in sorted(classes.items())
    }


def breaks(recorded, current):
    """Return the changes that would confuse a peer of the recorded release."""
    found = []
    for code, before in recorded.items():
        now = current.get(code, RETIRED)
        added = now.split()[len(before.split()) :]
        if now.split()[: len(before.split())] != before.split():
            found.append(f"{code} was `{before}` and is `{now}`")
        elif not all(field.endswith("=") for field in added):
            found.append(f"{code} has a new field without a default")
    return found


@pytest.mark.parametrize("file", [*sorted(FILE.with_suffix("").glob("*.json")), FILE], ids=lambda file: file.stem)
def test_no_code_is_reused_and_fields_are_only_appended(file):
    assert breaks(json.loads(file.read_text()), declared()) == []


def test_every_message_is_recorded():
    assert declared().items() <= json.loads(FILE.read_text()).items(), "run python -m tests.releases.test_messages"


@pytest.mark.parametrize(
    ("current", "is_break"),
    [
        ({"message 1": "Ping a:int b:str="}, False),
        ({"message 1": "Ping a:int", "message 3": "New"}, False),
        ({"message 1": "Ping a:int b:str"}, True),
        ({"message 1": "Ping a:str"}, True),
        ({"message 1": "Pong a:int"}, True),
        ({"message 1": "Ping"}, True),
        ({}, True),
        ({"message 1": "Ping a:int", "message 2": "New"}, True),
    ],
)
def test_what_counts_as_a_break(current, is_break):
    assert bool(breaks({"message 1": "Ping a:int", "message 2": RETIRED}, current)) == is_break


@pytest.mark.parametrize(
    ("reason", "fails_over"),
    [
        ("no handle to it remains", True),
        ("the program that created it has exited", True),
        ("another one took its place while its node was considered dead", True),
        ("it was killed", False),
    ],
)
def test_error_texts_that_allow_an_actor_to_fail_over_never_change(reason, fails_over):
    failure = ERROR, ("ActorDiedError", f"actor 61 is dead: {reason}", {"actor_id": "61"})
    assert directory._failure(b"a", reason) == failure
    assert directory.may_continue(failure) == fails_over


if __name__ == "__main__":
    before = json.loads(FILE.read_text())
    if problems := breaks(before, declared()):
        raise SystemExit("\n".join(problems))
    FILE.write_text(json.dumps(before | declared(), indent=0) + "\n")
