"""`zmesh map` produces the same output as GNU parallel, byte for byte. Skipped unless that is installed."""

import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner
from hypothesis import HealthCheck, assume, given, settings
from hypothesis import strategies as st

from cli.map.command import map_command

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("parallel") is None, reason="GNU parallel is not installed"),
]

ZMESH = [str(Path(sys.executable).with_name("zmesh"))]
TEXT = b"1.c\n2 x\n\n a/b.d\n'q'\"\nlast"
NUMBERS = b"".join(b"%d\n" % number for number in range(1, 14))
COLUMNS = b"a,b.c\nd\n,e,f\n"
BLANKS = b"an id, n \n\t1\v,  a b \r\n 2 ,\n"
PATHS = b"a/b.c.gz\n/x\nx.\n.x\na/\n/\na//b.c\nsp ace/f.t\n../up.x\n"

# (flags and command, standard input), run with -k --dry-run
COMMANDS: list[tuple[str, bytes]] = [
    *[
        (f"echo {{{placeholder}}}", PATHS)
        for placeholder in ("", ".", "/", "//", "/.", "#", "1", "1.", "1/", "1//", "1/.", "-1", "2")
    ],
    *[
        (f"{flags} echo", TEXT)
        for flags in ("", "-r", "-n1", "-N2", "-n2", "-L2", "-X -j1", "-m -j1", "--xargs", "-q", "-I@", "-0", "-d x")
    ],
    *[
        (f"{flags} {command}", NUMBERS)
        for flags in (
            "-n2",
            "-n3",
            "-N2",
            "-N3",
            "-L3",
            "-X -j1",
            "-X -j4",
            "-m -j1",
            "-m -j4",
            "--xargs",
            "--xargs -n5",
        )
        for command in ("echo", "echo a{}b", "echo a{}b{.} x", "echo {} {}", "'echo {} | wc {}'")
    ],
    *[
        (f"{flags} -s {length} echo a{{}}", NUMBERS)
        for flags in ("-X -j1", "-m -j2", "--xargs")
        for length in (12, 15, 20, 31)
    ],
    *[
        (f"{flags} echo {{1}}-{{2}}-{{3}}", COLUMNS)
        for flags in ("-C ,", "--colsep ,", "--colsep '[,.]'", "-C , -N2", "-C , -r")
    ],
    *[
        (f"{flags} {command}", b"echo a\n$HOME;b\n")
        for flags in ("", "-q", "-N2", "-X -j1")
        for command in ("{}", "{} --all {}", "'{.}; x'", "x{}", "{1} y", "A={} x", "'\"{}\" y'")
    ],
    *[(f"-C , {command}", COLUMNS) for command in ("echo", "echo {}", "echo {2} {1}", "echo {2/.}", "echo {-1}")],
    *[(f"-C , --header : echo {command}", b"a,b.c\nd,\n,e\n") for command in ("{a}", "{a} {b.c}", "{1} {a.}", "")],
    *[(f"-n{count} echo {{2}} {{1}} {{}}", NUMBERS) for count in (0, 1, 2, 3)],
    *[(f"-N{count} echo {{2}} {{1}} {{}} {{#}}", NUMBERS) for count in (0, 1, 2, 3)],
    *[
        (f"echo {arguments}", b"i\nj\n")
        for arguments in (
            *("::: a b", "::: a b ::: 1 2", "::: a b c :::+ 1 2", "::: a b :::+ 1 2 ::: X Y", ":::", ":::: - ::: k"),
            *(
                ":::: f1",
                ":::: f1 f2",
                ":::: f1 ::::+ f2",
                "::: x y :::: f1",
                "::: a ::: b ::: c",
                "::: 'a b' \"it's\" ''",
            ),
        )
    ],
    *[(f"{flags} echo", b"") for flags in ("-a f1", "-a f1 -a f2", "-a f1 -a f2 --link", "", "-r", "-X", "-N2")],
    *[(f"--link echo {arguments}", b"") for arguments in ("::: a b c ::: 1 2", "::: a ::: 1 2 3", "::: a b")],
    *[
        (f"--header : echo {{x}} {{y}} {arguments}", b"")
        for arguments in ("::: x 1 2 ::: y 3 4", "::: x 1 2 :::+ y 3 4")
    ],
    *[(f"--tag {flags} echo {{.}} ::: a.b c", b"") for flags in ("", "-n2", "--tagstring {/}-{#}", "--tagstring x")],
    *[(f"-I {marker} echo {marker} x{marker}y {{}} ::: a 'b c'", b"") for marker in ("@", ",,", "[]", "X")],
    *[
        (f"-q {command} ::: 'a b' c", b"")
        for command in ("echo", "echo '{}' '$x'", "perl -e 'print \"{}\\n\"'", "echo '*'")
    ],
    *[(command, b"echo hi\necho lo; ls 'a b'\n") for command in ("", "-n1", "::: ls 'ls -l; pwd'", "--tag")],
    *[
        (f"{flags} ::: a b c d e", b"")
        for flags in ("-j2 -X echo a{}b", "-j2 -m echo a{}b", "-j3 -X echo", "-j9 -X echo")
    ],
    *[(f"{flags} echo", BLANKS) for flags in ("", "-C ,", *(f"--trim {ends}" for ends in ("n", "l", "r", "lr", "rl")))],
    *[
        (f"--header : {flags} {command}", BLANKS)
        for flags in ("-C ,", "-C , --trim n", "-C , --tagstring '{an id}'", "-C , -q")
        for command in ("'echo {an id}{ n }'", "echo {an id} { n}", "'echo x{an id}' {2}")
    ],
    ("--header : echo {b} {a} {}", b"a\tb\n1\t 2 \n"),
    ("--header : echo {a}", b"a\n 1 \n"),
    ("--no-run-if-empty echo", b"a\n \n\t\r\n b\n"),
    ("-d, echo", b"a,b,,c\n"),
    ("-d ';' echo", b"a;b"),
    ("-d '\\t' echo", b"a\tb"),
    ("-d '\\101' echo", b"aAb"),
    ("-0 echo", b"a\0b c\0\0d\n"),
    ("echo", b"a\xffb\nc\n"),
    ("-k echo", b"\n"),
    ("echo a{1}b{2} ::: 1 2 :::: /dev/null", b""),
    ("echo a{1}b{2} :::: /dev/null ::: 1 2", b""),
    ("echo a{1}b{2} :::: /dev/null /dev/null", b""),
    ("-n 100 -s 40 echo ::: $(seq 120)", b""),
    ("-n 3 -s 40 echo ::: $(seq 120)", b""),
    ("-kn2 echo", NUMBERS),
    *[
        (f"-q {flags} echo 'a b{{}}c' {{}}x '{{2}} {{1}}' '' ::: 'x y' z ''", b"")
        for flags in ("", "-n2", "-N2", "-X -j1", "-m -j1")
    ],
    ("--max-args=2 echo", NUMBERS),
]

# These are executed, and their output and exit codes are compared.
RUNS: list[tuple[str, bytes]] = [
    *[
        (f"-k {command} ::: 1 2 3", b"")
        for command in (
            *(
                "echo",
                "'exit {}'",
                "'echo {}; exit 1'",
                "'printf {}'",
                "'kill -9 $$'",
                "'kill $$'",
                "cat",
                "'echo a{}b; : {#}'",
            ),
            *(
                "'echo $HOME {}'",
                "'[[ {} == 2 ]] && echo bash'",
                "'printf \"a\\tb\\n\"'",
                "'ulimit -n >/dev/null; echo {}'",
                "nosuchcommand",
            ),
            *("'sleep 0.{}; echo {}'", "'seq {}00000 | tail -n1'", "'head -c {}000000 /dev/zero | tr \"\\0\" x'"),
        )
    ],
    *[
        (f"-k {flags} 'printf \"x\\ny{{}}\"; echo {{}}' ::: 1 2 3", b"")
        for flags in (
            *(
                "--tag",
                "--tagstring T{#}{}",
                "--tagstring 'x\\t{}\\101\\\\'",
                "--line-buffer",
                "--line-buffer --tag",
                "-u -j1",  # concurrent jobs would interleave their output
                "--retries 2",
                "--delay 0.01",
                "-j1",
                "-j200%",
            ),
        )
    ],
    *[
        (f"-j1 --halt {when} 'echo {{}}; exit {{}}' ::: {codes}", b"")
        for when in (
            *(
                "now,fail=1",
                "soon,fail=1",
                "now,fail=2",
                "now,success=1",
                "soon,success=2",
                "now,done=2",
                "never",
                "1",
                "2",
            ),
        )
        for codes in ("0 3 2 0", "1 0 0 2", "5 0 7 1", "0 0 0")
        if (when, codes) != ("now,done=2", "0 0 0")  # GNU parallel exits with 101 although no job failed
    ],
    *[
        (f"-k --pipe {flags} 'cat; echo -- {{#}}'", NUMBERS)
        for flags in (
            *(
                "",
                "-N3",
                "-N1",
                "-L2",
                "-L2 -N2",
                "--block 8",
                "--block 5",
                "--block 1k",
                "--header : -N3",
                "--header 2 --block 9",
                "--header '([12]\\n)*' -N3",
                "--header '.*\\n2' --block 9",
                "--header x -N5",
            ),
            *(
                "--recend 5",
                "--recend 5 --block 6",
                "--recstart 1 --block 9",
                "--recstart 1 -N1",
                "--rrs -N4",
                "--block 8 --tag",
            ),
        )
    ],
    *[
        (f"-k --pipepart -a numbers --block {block} wc", b"")
        for block in ("50", "100", "101", "1k", "-1 -j2", "-2 -j2")
    ],
    *[("-k --pipe wc", text) for text in (b"", b"x", b"x\n", TEXT, b"\0\xff\n" * 1000)],
    ("-k --pipe --tag 'cat; printf [%s] {} {#} {.} {/}b {1}'", b"x\n"),
    *[
        (f"-k --pipe --recend '\\n' --recstart '>' --rrs {flags} 'cat; echo --'", b">a\nAC\nGT\n>b x>y\nTT\n")
        for flags in ("", "-N1")
    ],
    ("-k 'exit 1' ::: $(seq 120)", b""),
    ("-k --timeout 3 'sleep {}; echo {}' ::: 0 99", b""),
    ("-k --timeout 0 echo ::: 1 2", b""),
    ("-k --timeout 1m3s --tagstring '' echo ::: 1 2", b""),
    ("-k -C '|' echo {1}-{2}-{-1}", b"a|b\n"),
    ("-k --pipepart -a numbers -a numbers --block 100 wc", b""),
    ("-k --pipe --block 1Ki wc", NUMBERS * 100),
    ("-k -j2 --halt now,fail=1 'sleep {}; echo {}; test {} != 0' ::: 99 0 1", b""),
    ("-k -j2 --lb --halt now,fail=1 'sleep {}; test {} != 0' ::: 99 0 1", b""),
    ("-k --timeout 99999d echo ::: 1", b""),
    ("-k -I @ echo 'x{1}' {1.} @ ::: a.b", b""),
    ("-k --wd / pwd ::: 1", b""),
    ("-k --nice 5 'nice; echo {}' ::: 1", b""),
]


@pytest.fixture(scope="module")
def workdir(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A working directory with input files, and an isolated environment."""
    directory = tmp_path_factory.mktemp("like")
    (directory / "f1").write_text("a\nb\n")
    (directory / "f2").write_text("1\n2\n3\n")
    (directory / "numbers").write_text("".join(f"{number}\n" for number in range(1, 101)))
    (home := tmp_path_factory.mktemp("home")).joinpath(".parallel").mkdir()
    (home / ".parallel" / "will-cite").touch()
    before = Path.cwd()
    os.chdir(directory)
    with pytest.MonkeyPatch.context() as patch, tempfile.TemporaryDirectory(prefix="zl") as runtime:
        patch.setenv("XDG_RUNTIME_DIR", runtime)
        patch.setenv("HOME", str(home))
        patch.setenv("SHELL", "/bin/bash")
        patch.setenv("PARALLEL_SHELL", "/bin/bash")
        yield directory
    os.chdir(before)


def words_of(line: str) -> list[str]:
    """Split a command line into words. The only supported expansion is `$(seq 120)`."""
    before, expansion, after = line.partition("$(seq 120)")
    return [*shlex.split(before), *(map(str, range(1, 121)) if expansion else ()), *shlex.split(after)]


def gnu(words: list[str], text: bytes) -> tuple[bytes, int]:
    result = subprocess.run(["parallel", *words], input=text, capture_output=True, timeout=60)
    return result.stdout, result.returncode


def dry_run(words: list[str], text: bytes) -> bytes:
    result = CliRunner().invoke(map_command, words, input=text)
    assert result.exit_code == 0, (result.output, result.exception)
    return result.stdout_bytes


@pytest.mark.parametrize(("line", "text"), COMMANDS)
def test_generated_commands_match_gnu_parallel(workdir: Path, line: str, text: bytes) -> None:
    words = ["-k", "--dry-run", *words_of(line)]
    expected, _ = gnu(words, text)
    assert dry_run(words, text) == expected


def test_the_layout_of_the_results_directory_matches_gnu_parallel(workdir: Path, tmp_path: Path) -> None:
    for words in (["--header", ":", "echo", ":::", "b", "1", ":::", "a", "", "2"], ["echo", ":::", "x/y", "q" * 300]):
        trees = []
        for command in ("parallel", *ZMESH), (*ZMESH, "map"):
            command = command[:1] if command[0] == "parallel" else command
            folder = tmp_path / str(len(words)) / command[-1]
            subprocess.run([*command, "--results", str(folder), *words], check=True, capture_output=True, timeout=60)
            trees.append(
                {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}
            )
        theirs, ours = trees
        assert ours == theirs


@pytest.fixture(scope="module")
def node(workdir: Path) -> Iterator[None]:
    subprocess.run([*ZMESH, "up", "--num-cpus", "2"], check=True, capture_output=True, timeout=60)
    yield
    subprocess.run([*ZMESH, "down"], check=True, capture_output=True, timeout=60)


@pytest.mark.usefixtures("node")
@pytest.mark.parametrize(("line", "text"), RUNS)
def test_output_and_exit_code_match_gnu_parallel(line: str, text: bytes) -> None:
    words = words_of(line)
    result = subprocess.run([*ZMESH, "map", *words], input=text, capture_output=True, timeout=60)
    assert (result.stdout, result.returncode) == gnu(words, text), result.stderr


ARGUMENT = st.text(st.characters(codec="utf-8", exclude_characters="\n\0\r", exclude_categories=["Cs"]), max_size=6)
FLAGS = st.sampled_from(["", "-n2", "-N2", "-L2", "-n3", "-X -j2", "-m -j3", "--xargs", "-r", "-X -n2 -j1", "--tag"])
PIECES = st.sampled_from(
    ["x", "{}", "{.}", "{/}", "{//}", "{/.}", "{#}", "{1}", "{2}", "a{}b", "a{.}{}", "{1}{2}", "'", '"', "|"]
)


@given(flags=FLAGS, command=st.lists(PIECES, max_size=4), arguments=st.lists(ARGUMENT, max_size=7))
@settings(
    max_examples=150, derandomize=True, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
def test_generated_commands_match_gnu_parallel_for_any_flags_and_arguments(
    workdir: Path, flags: str, command: list[str], arguments: list[str]
) -> None:
    # With -L, GNU parallel joins a line that ends in a blank with the next one.
    assume("-L" not in flags or all(argument == argument.rstrip() for argument in arguments))
    words = ["-k", "--dry-run", *flags.split(), "echo", *command]
    text = "".join(f"{argument}\n" for argument in arguments).encode()
    expected, _ = gnu(words, text)
    assert dry_run(words, text) == expected
