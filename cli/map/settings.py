"""Declares the flags of `zmesh map`. Flags that also exist in GNU parallel have the same name and meaning."""

from collections.abc import Callable
from typing import Any, NamedTuple

from .completion import files, functions, members

INPUT = "Input"
COMMAND = "Command construction"
RUNNING = "Job control"
OUTPUT = "Output"
RECORD = "Job log and results"
PIPE = "Splitting input into blocks"
HOSTS = "Hosts and file transfer"
PYTHON = "Python instead of a command"


class Bounds(NamedTuple):
    """The inclusive limits of an integer value."""

    minimum: int
    maximum: int | None = None


class Flag(NamedTuple):
    """The declaration of one flag."""

    topic: str
    names: tuple[str, ...]
    default: Any
    help: str
    metavar: str | None = None
    bounds: Bounds | None = None  # if set, the value is an integer
    choices: tuple[str, ...] = ()  # if not empty, the value must be one of these
    multiple: bool = False  # whether the flag is repeatable; the setting is then a tuple of values
    shell_complete: Callable[..., Any] | None = None

    @property
    def takes_value(self) -> bool:
        """Whether the flag has a value. If not, its setting is True when the flag is given."""
        return bool(self.metavar or self.choices)


def flag(topic: str, *names: str, default: Any = None, **fields: Any) -> Any:
    """Declare a flag. `fields` are the other fields of `Flag`."""
    if fields.get("metavar") in ("FILE", "DIR", "WHERE"):
        fields["shell_complete"] = files
    if not (fields.get("metavar") or fields.get("choices")):
        default = False
    elif fields.get("multiple"):
        default = ()
    return Flag(topic, names, default, **fields)


COUNT = Bounds(0)


class Settings:
    """The values of all flags.

    This is not a dataclass, because defining a dataclass with about 50 fields would slow down the start of every run.
    """

    def __init__(self, **settings: Any) -> None:
        vars(self).update({name: declaration.default for name, declaration in FLAGS.items()}, **settings)

    arg_file: tuple[str, ...] = flag(
        INPUT,
        "-a",
        "--arg-file",
        metavar="FILE",
        multiple=True,
        help="Read arguments from FILE, like :::: FILE. Repeatable.",
    )
    null: bool = flag(INPUT, "-0", "--null", help="Split input at NUL bytes, as written by find -print0.")
    delimiter: str | None = flag(
        INPUT, "-d", "--delimiter", metavar="TEXT", help="Split input at TEXT, e.g. ','. Default: newline."
    )
    colsep: str | None = flag(
        INPUT,
        "-C",
        "--colsep",
        "--col-sep",
        metavar="REGEX",
        help="Split each line at REGEX into the columns {1}, {2} and so on, e.g. '\\t'.",
    )
    csv: bool = flag(
        INPUT, "--csv", help="Read CSV, whose cells may be in quotes. The separator is a comma, or the character in -C."
    )
    encoding: str | None = flag(
        INPUT,
        "--encoding",
        metavar="NAME",
        help="Convert the arguments in files from this encoding to UTF-8, e.g. cp1252 or utf-16.",
    )
    trim: str | None = flag(
        INPUT,
        "--trim",
        choices=("n", "l", "r", "lr", "rl"),
        help="Trim whitespace from the left or right of arguments, or neither (n). Default: lr with -C, otherwise n.",
    )
    header: str | None = flag(
        INPUT,
        "--header",
        metavar=":",
        help="Use the first line as column names, for {name}. With --pipe, repeat the header in every block; it can "
        "also be N lines or a REGEX.",
    )
    link: bool = flag(
        INPUT, "--link", "--xapply", help="Pair up the arguments of the sources instead of forming all combinations."
    )
    no_run_if_empty: bool = flag(INPUT, "-r", "--no-run-if-empty", help="Skip empty arguments.")
    shuf: bool = flag(INPUT, "--shuf", help="Run the jobs in random order.")

    replace: str = flag(
        COMMAND, "-I", metavar="TEXT", default="{}", help="Use TEXT as the placeholder for the argument. Default: {}."
    )
    plus: bool = flag(COMMAND, "--plus", help="Also expand {..}, {+/}, {+.}, {%suffix}, {/old/new}, {##} and others.")
    quote: bool = flag(
        COMMAND, "-q", "--quote", help="Quote each word of the command, so that the shell does not interpret it."
    )
    max_args: int | None = flag(
        COMMAND,
        "-n",
        "--max-args",
        metavar="N",
        bounds=COUNT,
        help="Pass up to N arguments per job. 0 reads one argument but does not insert it.",
    )
    max_replace_args: int | None = flag(
        COMMAND,
        "-N",
        "--max-replace-args",
        metavar="N",
        bounds=COUNT,
        help="Like -n, with the arguments as {1}, {2} and so on. With --pipe, pass N records per job.",
    )
    max_lines: int | None = flag(
        COMMAND, "-L", "-l", "--max-lines", metavar="N", bounds=COUNT, help="Like -N, but count input lines."
    )
    context: bool = flag(COMMAND, "-X", help="Pass as many arguments as fit, repeating the word around {} for each.")
    several: bool = flag(COMMAND, "-m", help="Pass as many arguments as fit, in place of {}.")
    xargs: bool = flag(COMMAND, "--xargs", help="Like -m, but fill each command line before starting the next job.")
    max_chars: int | None = flag(
        COMMAND,
        "-s",
        "--max-chars",
        metavar="N",
        bounds=COUNT,
        help="Limit each command to N characters, with -n, -X and -m. Default: 131071.",
    )
    dry_run: bool = flag(COMMAND, "--dry-run", "--dryrun", help="Print the commands without running them.")
    verbose: bool = flag(COMMAND, "-t", "--verbose", help="Print each command to standard error as it starts.")

    jobs: str | None = flag(
        RUNNING,
        "-j",
        "-P",
        "--jobs",
        "--max-procs",
        metavar="N",
        help="Number of concurrent jobs on the whole mesh: 8, or relative to the CPUs: 50%, +2, -1. 0 runs at least "
        "250. Default: one per CPU.",
    )
    num_cpus: str | None = flag(RUNNING, "--num-cpus", metavar="N", help="Reserve N CPUs for each job. Default: 1.")
    num_gpus: str | None = flag(
        RUNNING,
        "--num-gpus",
        metavar="N",
        help="Reserve N GPUs, or a fraction of one, for each job, which sees only those.",
    )
    memory: str | None = flag(RUNNING, "--memory", metavar="SIZE", help="Reserve SIZE of memory for each job, e.g. 8G.")
    delay: str | None = flag(
        RUNNING, "--delay", metavar="TIME", help="Wait for TIME after starting each job, e.g. 0.5 or 2m."
    )
    timeout: str | None = flag(
        RUNNING,
        "--timeout",
        metavar="TIME|N%",
        help="Kill a job after TIME, or after N% of the median run time. Default: no limit.",
    )
    retries: int = flag(
        RUNNING,
        "--retries",
        metavar="N",
        bounds=COUNT,
        default=1,
        help="Run a failing job up to N times in total. 0 retries until it succeeds. Default: 1.",
    )
    halt: str = flag(
        RUNNING,
        "--halt",
        "--halt-on-error",
        metavar="WHEN",
        default="never",
        help="Stop early, e.g. now,fail=1 or soon,fail=10% or now,success=1. Default: never.",
    )
    nice: int | None = flag(RUNNING, "--nice", metavar="N", bounds=Bounds(-20, 19), help="Run jobs with niceness N.")
    load: str | None = flag(
        RUNNING,
        "--load",
        metavar="N",
        help="Do not start jobs on a host while its load average exceeds N, e.g. 8 or 80%.",
    )
    memfree: str | None = flag(
        RUNNING,
        "--memfree",
        metavar="SIZE",
        help="Do not start jobs on a host while it has less than SIZE of free memory, e.g. 2G.",
    )
    plain: bool = flag(
        RUNNING,
        "--plain",
        "--gnu",
        "--will-cite",
        "--no-notice",
        "--group",
        help="Ignored. Accepted for compatibility with GNU parallel.",
    )

    keep_order: bool = flag(OUTPUT, "-k", "--keep-order", help="Print output in the order of the input.")
    tag: bool = flag(OUTPUT, "--tag", help="Prefix each output line with the argument and a tab.")
    tagstring: str | None = flag(
        OUTPUT,
        "--tagstring",
        metavar="TEXT",
        help="Like --tag, but prefix lines with TEXT, which may contain placeholders.",
    )
    line_buffer: bool = flag(
        OUTPUT,
        "--line-buffer",
        "--linebuffer",
        "--lb",
        help="Print each line as soon as it is complete. Lines of different jobs may interleave.",
    )
    ungroup: bool = flag(OUTPUT, "-u", "--ungroup", help="Print output immediately, including incomplete lines.")
    tmpdir: str | None = flag(
        OUTPUT, "--tmpdir", metavar="DIR", help="Set TMPDIR, where this host buffers output. Default: $TMPDIR or /tmp."
    )
    bar: bool = flag(
        OUTPUT, "--bar", "--eta", help="Show a progress bar and the estimated time remaining. Reads all input first."
    )
    progress: bool = flag(OUTPUT, "--progress", help="Show the number of finished jobs.")

    joblog: str | None = flag(
        RECORD, "--joblog", metavar="FILE", help="Log the result of each job to FILE. +FILE appends to an existing log."
    )
    resume: bool = flag(RECORD, "--resume", help="Skip the jobs that are in the job log.")
    resume_failed: bool = flag(RECORD, "--resume-failed", help="Like --resume, but also rerun the jobs that failed.")
    results: str | None = flag(
        RECORD,
        "--results",
        metavar="WHERE",
        help="Save output in one directory per job, in files named by a template such as 'out_{1}', or as one row "
        "per job in a .csv, .tsv or .json file.",
    )
    retry_failed: bool = flag(
        RECORD, "--retry-failed", help="Rerun the failed commands exactly as the job log records them."
    )

    pipe: bool = flag(
        PIPE,
        "--pipe",
        "--spreadstdin",
        help="Split standard input into blocks, and pass each to a job as its standard input.",
    )
    pipe_part: bool = flag(
        PIPE,
        "--pipepart",
        "--pipe-part",
        help="Like --pipe, but faster: jobs read their blocks directly from the files given by -a.",
    )
    block: str = flag(
        PIPE,
        "--block",
        "--block-size",
        metavar="SIZE",
        default="1M",
        help="Block size. With --pipepart, -N creates N blocks per job slot. Default: 1M.",
    )
    round_robin: bool = flag(
        PIPE,
        "--round-robin",
        "--round",
        "--roundrobin",
        help="With --pipe, deal the blocks to one job per slot. Reads all input first.",
    )
    recend: str | None = flag(PIPE, "--recend", metavar="TEXT", help="String that ends a record. Default: newline.")
    recstart: str | None = flag(
        PIPE, "--recstart", metavar="TEXT", help="String that starts a record, e.g. '>' with --recend '\\n' for FASTA."
    )
    remove_rec_sep: bool = flag(PIPE, "--rrs", "--remove-rec-sep", help="Remove the record separators from each block.")

    on: tuple[str, ...] = flag(
        HOSTS,
        "--on",
        metavar="NODE,...",
        shell_complete=members,
        multiple=True,
        help="Run only on these members, given by host, name, address or ID as in `zmesh status`. Default: all.",
    )
    workdir: str | None = flag(
        HOSTS, "--wd", "--workdir", metavar="DIR", help="Working directory of the jobs. Default: the current directory."
    )
    share: tuple[str, ...] = flag(
        HOSTS,
        "--share",
        metavar="DIR:...",
        multiple=True,
        help="Share these directories of this machine with all hosts, besides the current one and ZMESH_SHARE.",
    )
    env: tuple[str, ...] = flag(
        HOSTS,
        "--env",
        metavar="NAME,...",
        multiple=True,
        help="Always pass these environment variables, such as PATH, to jobs on other hosts; _ passes all.",
    )
    transferfile: tuple[str, ...] = flag(
        HOSTS,
        "--transferfile",
        "--tf",
        metavar="FILE",
        multiple=True,
        help="Copy FILE, e.g. {}, to the job's host before it starts. Repeatable.",
    )
    returned: tuple[str, ...] = flag(
        HOSTS,
        "--return",
        metavar="FILE",
        multiple=True,
        help="Copy FILE, e.g. {.}.png, back from the job's host when it finishes. Repeatable.",
    )
    cleanup: bool = flag(HOSTS, "--cleanup", help="Delete transferred and returned files from other hosts afterwards.")
    trc: tuple[str, ...] = flag(
        HOSTS, "--trc", metavar="FILE", multiple=True, help="Short for --transferfile {} --return FILE --cleanup."
    )

    py: str | None = flag(
        PYTHON,
        "--py",
        metavar="EXPR",
        help="Print the value of EXPR for each line x, e.g. 'len(x)'. None prints nothing.",
    )
    call: str | None = flag(
        PYTHON,
        "--call",
        metavar="MODULE:FUNCTION",
        shell_complete=functions,
        help="Call the function with each line, and print its result.",
    )
    json: bool = flag(PYTHON, "--json", help="Parse each input line as JSON, and print results as JSON.")
    batch: int | None = flag(
        PYTHON,
        "--batch",
        metavar="N",
        bounds=Bounds(1),
        help="Pass lists of N lines as x. A list result is printed as one line per item.",
    )


FLAGS: dict[str, Flag] = {
    name: declaration for name, declaration in vars(Settings).items() if isinstance(declaration, Flag)
}

# The flags that can be used with --py and --call.
WITH_PYTHON = (
    "share",
    "arg_file",
    "null",
    "delimiter",
    "colsep",
    "csv",
    "encoding",
    "trim",
    "header",
    "link",
    "no_run_if_empty",
    "jobs",
    "keep_order",
    "py",
    "call",
    "json",
    "batch",
    "plain",
    "shuf",
)


def changed(settings: Settings) -> list[str]:
    """Return the names of the settings that differ from their defaults."""
    return [name for name, declaration in FLAGS.items() if getattr(settings, name) != declaration.default]


def topics() -> dict[str, list[str]]:
    """Return the names of the settings under each help topic."""
    names_by_topic: dict[str, list[str]] = {}
    for name, declaration in FLAGS.items():
        names_by_topic.setdefault(declaration.topic, []).append(name)
    return names_by_topic
