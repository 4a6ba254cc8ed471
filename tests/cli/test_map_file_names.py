"""Which commands of `zmesh map` count as using their directory."""

import pytest

from cli.map.file_names import files_read

USES = [
    *("zcat a.gz | wc -l", "wc -l < input", "echo 1 > out1", "echo 1 >>all", "cat 'with space'", "tool --in=input"),
    *("./simulate 1", "cat *", "ls", "make -j2", "touch out1", "mkdir -p d1/e", "cp /etc/hosts copy", "du -s ."),
    *("echo 1 > $OUT", "save 1", "cat {directory}/other", "echo 'unbalanced", "true\ncat input", "cat ../up"),
]
DOES_NOT = [
    *("echo 1", "sleep 0.5; hostname; pwd", "curl -s https://example.invalid/a.txt | wc -c", "sha256sum /data/a.gz"),
    *("echo 1 > /dev/null 2>&1", "mkdir -p /tmp/x; touch /tmp/x/$(hostname); [ $(ls /tmp/x | wc -l) = 3 ]"),
    *("cat ~/notes.txt", "seq 3 | sort -n; echo $?", "tool --rate=0.5"),
]


@pytest.mark.parametrize("command", [*USES, *DOES_NOT])
def test_a_command_uses_the_directory_if_it_names_or_creates_a_file_there(command, tmp_path, monkeypatch):
    for name in "input", "with space":
        (tmp_path / name).touch()
    monkeypatch.setenv("OUT", "result")
    monkeypatch.setenv("BASH_FUNC_save%%", "() { echo > $1\n}")
    assert (files_read(command.replace("{directory}", str(tmp_path)), str(tmp_path)) != []) == (command in USES)
