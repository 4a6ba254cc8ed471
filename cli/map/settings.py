"""The flags of `zmesh map`: GNU parallel's names and meanings, where it has them. Each is declared once, here."""

from typing import Any, NamedTuple

import click

from .offers import files, functions, members

INPUT, COMMAND, RUNNING, OUTPUT, RECORD, PIPE, HOSTS, PYTHON = (
    *("Where arguments come from", "How the command is made", "How jobs run", "What you see"),
    *("What is kept of a run", "Parts of standard input", "On which hosts, with which files"),
    "Python instead of a command",
)


class Flag(NamedTuple):
    """How a flag is declared."""

    topic: str
    names: tuple[str, ...]
    default: Any
    more: dict[str, Any]  # of click


def flag(topic: str, *names: str, help: str, default: Any = None, **more: Any) -> Any:  # noqa: A002
    """Return a Flag; without a `metavar` it takes no value."""
    if more.get("metavar") in ("FILE", "DIR", "WHERE"):
        more["shell_complete"] = files
    if "metavar" not in more and "type" not in more:
        more["is_flag"], default = True, default or False
    elif more.get("multiple"):
        default = ()
    return Flag(topic, names, default, {"help": help, "default": default, **more})


COUNT = click.IntRange(min=0)


class Settings:
    """What the user asked for.

    It is no dataclass: with half a hundred fields that would take as long to make as all else here together.
    """

    def __init__(self, **given: Any) -> None:
        vars(self).update({name: one.default for name, one in FLAGS.items()}, **given)

    arg_file: tuple[str, ...] = flag(
        INPUT, "-a", "--arg-file", metavar="FILE", multiple=True, help="Read arguments from FILE, as after ::::."
    )
    null: bool = flag(INPUT, "-0", "--null", help="A zero byte ends each argument, as from find -print0.")
    delimiter: str | None = flag(INPUT, "-d", "--delimiter", metavar="TEXT", help="What ends each argument, e.g. ','.")
    colsep: str | None = flag(
        INPUT, "-C", "--colsep", metavar="REGEX", help="Cut each line into columns {1} {2} ..., e.g. '\\t'."
    )
    trim: str | None = flag(
        INPUT,
        "--trim",
        type=click.Choice(["n", "l", "r", "lr", "rl"]),
        help="Leave out blanks left or right of arguments; lr with -C, else n.",
    )
    header: str | None = flag(
        INPUT,
        "--header",
        metavar=":",
        help="The first line names the columns, for {name}; with --pipe all parts get it, or N lines, or a REGEX.",
    )
    link: bool = flag(INPUT, "--link", "--xapply", help="Take one argument of each source, not all combinations.")
    no_run_if_empty: bool = flag(INPUT, "-r", "--no-run-if-empty", help="Leave out empty arguments.")
    shuf: bool = flag(INPUT, "--shuf", help="Run the jobs in random order.")

    replace: str = flag(
        COMMAND, "-I", metavar="TEXT", default="{}", help="What stands for the argument, instead of {}."
    )
    quote: bool = flag(
        COMMAND, "-q", "--quote", help="Hand each word to the command as it is, without a shell's changes."
    )
    max_args: int | None = flag(
        COMMAND, "-n", "--max-args", metavar="N", type=COUNT, help="So many arguments in one command; 0: none of them."
    )
    max_replace_args: int | None = flag(
        COMMAND,
        "-N",
        "--max-replace-args",
        metavar="N",
        type=COUNT,
        help="As -n, as {1} {2} ...; with --pipe: records.",
    )
    max_lines: int | None = flag(
        COMMAND, "-L", "-l", "--max-lines", metavar="N", type=COUNT, help="As -N: so many lines."
    )
    context: bool = flag(COMMAND, "-X", help="As many arguments as fit; the word around {} is repeated for each.")
    several: bool = flag(COMMAND, "-m", help="As many arguments as fit, in place of {}.")
    xargs: bool = flag(COMMAND, "--xargs", help="As -m, filling each line before the next job begins.")
    max_chars: int | None = flag(
        COMMAND, "-s", "--max-chars", metavar="N", type=COUNT, help="Length of a command at most, with -n, -X and -m."
    )
    dry_run: bool = flag(COMMAND, "--dry-run", "--dryrun", help="Print the commands, and run none.")
    verbose: bool = flag(COMMAND, "-t", "--verbose", help="Print each command on standard error as it starts.")

    jobs: str | None = flag(
        RUNNING,
        "-j",
        "-P",
        "--jobs",
        "--max-procs",
        metavar="N",
        help="Jobs at once on the whole mesh: 8, 50%, +2, -1; 0: many.",
    )
    delay: str | None = flag(RUNNING, "--delay", metavar="TIME", help="Wait so long after each start, e.g. 0.5 or 2m.")
    timeout: str | None = flag(
        RUNNING, "--timeout", metavar="TIME|N%", help="End a job after that time, or N% of the median of all jobs."
    )
    retries: int = flag(
        RUNNING,
        "--retries",
        metavar="N",
        type=COUNT,
        default=1,
        help="Run a job that fails up to N times; 0: until it works.",
    )
    halt: str = flag(
        RUNNING,
        "--halt",
        "--halt-on-error",
        metavar="WHEN",
        default="never",
        help="End early: now,fail=1 soon,fail=10% now,success=1 ...",
    )
    nice: int | None = flag(
        RUNNING, "--nice", metavar="N", type=click.IntRange(-20, 19), help="Run jobs at this niceness."
    )
    load: str | None = flag(
        RUNNING, "--load", metavar="N", help="Start no job on a host while its load is higher: 8 or 80%."
    )
    memfree: str | None = flag(RUNNING, "--memfree", metavar="SIZE", help="Nor while it has less free memory, e.g. 2G.")
    plain: bool = flag(RUNNING, "--plain", "--gnu", "--will-cite", help="Nothing: for command lines of GNU parallel.")

    keep_order: bool = flag(OUTPUT, "-k", "--keep-order", help="Output in the order of the input.")
    tag: bool = flag(OUTPUT, "--tag", help="Begin each line with the argument and a tab.")
    tagstring: str | None = flag(
        OUTPUT, "--tagstring", metavar="TEXT", help="As --tag, with TEXT; {} and its like work."
    )
    line_buffer: bool = flag(OUTPUT, "--line-buffer", "--lb", help="Show each line as it comes; lines of jobs may mix.")
    ungroup: bool = flag(OUTPUT, "-u", "--ungroup", help="Show output as it comes, also parts of lines.")
    bar: bool = flag(
        OUTPUT, "--bar", "--eta", help="Show how far it is, and how long it may take. Reads all input first."
    )
    progress: bool = flag(OUTPUT, "--progress", help="Show how many jobs have ended.")

    joblog: str | None = flag(RECORD, "--joblog", metavar="FILE", help="Note how each job ended; +FILE adds to a log.")
    resume: bool = flag(RECORD, "--resume", help="Run only what the log does not have.")
    resume_failed: bool = flag(RECORD, "--resume-failed", help="And what failed, as the log has it.")
    results: str | None = flag(
        RECORD,
        "--results",
        metavar="WHERE",
        help="Write output to a folder a job, to files as 'out_{1}', or a row a job to a .csv, .tsv, .json.",
    )
    retry_failed: bool = flag(RECORD, "--retry-failed", help="Run the commands again that failed, as the log has them.")

    pipe: bool = flag(
        PIPE, "--pipe", "--spreadstdin", help="Cut standard input into blocks; each is the input of a job."
    )
    pipe_part: bool = flag(
        PIPE, "--pipepart", "--pipe-part", help="The same with the files of -a, read by the jobs: faster."
    )
    block: str = flag(
        PIPE,
        "--block",
        "--block-size",
        metavar="SIZE",
        default="1M",
        help="Size of a block; with --pipepart -N: N blocks a job slot.",
    )
    recend: str | None = flag(PIPE, "--recend", metavar="TEXT", help="What ends a record; a line end by default.")
    recstart: str | None = flag(PIPE, "--recstart", metavar="TEXT", help="What begins one, e.g. '>' of FASTA.")
    remove_rec_sep: bool = flag(PIPE, "--rrs", "--remove-rec-sep", help="Leave out what separates records.")

    on: tuple[str, ...] = flag(
        HOSTS,
        "--on",
        metavar="NODE,...",
        shell_complete=members,
        multiple=True,
        help="Only on these members: by name, address or ID, as in zmesh status.",
    )
    workdir: str | None = flag(
        HOSTS, "--wd", "--workdir", metavar="DIR", help="Directory of the jobs; this one by default."
    )
    env: tuple[str, ...] = flag(
        HOSTS,
        "--env",
        metavar="NAME,...",
        multiple=True,
        help="Variables that jobs on other hosts get; _: all. Those here have all.",
    )
    transferfile: tuple[str, ...] = flag(
        HOSTS,
        "--transferfile",
        "--tf",
        metavar="FILE",
        multiple=True,
        help="File a job needs, e.g. {}: copied to its host.",
    )
    returned: tuple[str, ...] = flag(
        HOSTS, "--return", metavar="FILE", multiple=True, help="File a job makes, e.g. {.}.png: copied back."
    )
    cleanup: bool = flag(HOSTS, "--cleanup", help="Delete those copies on other hosts.")
    trc: tuple[str, ...] = flag(
        HOSTS, "--trc", metavar="FILE", multiple=True, help="Short for --transferfile {} --return FILE --cleanup."
    )

    py: str | None = flag(
        PYTHON, "--py", metavar="EXPR", help="Print EXPR for each line x, e.g. 'len(x)'; None prints nothing."
    )
    call: str | None = flag(
        PYTHON,
        "--call",
        metavar="MODULE:FUNCTION",
        shell_complete=functions,
        help="Print what a function returns for each line.",
    )
    json: bool = flag(PYTHON, "--json", help="Each line is JSON, before and after.")
    batch: int | None = flag(
        PYTHON,
        "--batch",
        metavar="N",
        type=click.IntRange(min=1),
        help="x is a list of N lines; a list of results is a line each.",
    )


FLAGS: dict[str, Flag] = {name: one for name, one in vars(Settings).items() if isinstance(one, Flag)}

# What --py and --call know besides flags of their own.
WITH_PYTHON = (
    *("arg_file", "null", "delimiter", "colsep", "trim", "header", "link", "no_run_if_empty", "jobs", "keep_order"),
    *("py", "call", "json", "batch", "plain", "shuf"),
)


def changed(given: Settings) -> list[str]:
    """Return the fields that are not as they are without flags."""
    return [name for name, one in FLAGS.items() if getattr(given, name) != one.default]


def options(function: Any) -> Any:
    """Give a command all flags; it gets them by the names of the fields."""
    for name, one in reversed(FLAGS.items()):
        function = click.option(*one.names, name, **one.more)(function)
    return function


def topics() -> dict[str, list[str]]:
    """Return the fields of each topic, as help shows them."""
    found: dict[str, list[str]] = {}
    for name, one in FLAGS.items():
        found.setdefault(one.topic, []).append(name)
    return found
