"""The files that a command line names."""

import pytest

from zmesh._runtime.files.watching.commands import Command


@pytest.mark.parametrize(
    ("args", "names"),
    [
        (["rm -rf a 'b c'"], ["a", "b c"]),
        (["rm", "-r", "a b"], ["a b"]),
        (["sh", "-c", "rm a 2>/dev/null; rm b && mkdir c; rm d"], ["a", "b"]),
        (["rm a\nrm b"], ["a", "b"]),
        (["rm a || rm b"], ["a"]),
        (["rm -rf '' . a/.."], []),
        (["cd a && rm b"], []),
        (["tar cf a.tar a && rm -r a"], []),
        (["rmdir a"], []),
        (["rm 'a"], []),
    ],
)
def test_only_the_leading_rm_commands_count_as_deletions(args, names):
    assert list(Command(args, "", None).removed()) == names


def test_an_append_counts_before_a_write_that_may_be_conditional():
    line = "[ -f log ] || echo header > log; simulate >> log"
    assert Command([line], "sub", None).redirections(line) == [("a", "sub/log"), ("w", "sub/log")]
