"""Tells from the text of a command whether it uses its working directory. A program may also open files unasked."""

import glob
import os
import re
import shlex
from collections.abc import Iterable, Iterator

# Without an absolute path, these programs work on the current directory.
_FILE_TOOLS = ("cp", "du", "find", "git", "ln", "ls", "make", "mkdir", "mv", "rm", "tee", "touch", "wget")
_LIKE_A_PATH = r"[^:]*/.*|[^:]*[*?].*|[^:@]*\.[A-Za-z]\w{0,7}|\.\.?"
_OPERATOR = r"[();<>|&]+"
_ANY = ""


def _words(command: str) -> list[str] | None:
    lexer = shlex.shlex(command.replace("\n", ";"), posix=True, punctuation_chars=True)
    lexer.whitespace_split, lexer.commenters = True, ""
    try:
        return list(lexer)
    except ValueError:  # shlex does not know all of the shell's syntax
        return None


def files_read(command: str, directory: str) -> list[str] | None:
    """Return the existing paths in its directory that a command names. None if it seems to use or create others."""
    names = []
    for name in _uses(command, directory):
        matches = [name] if os.path.lexists(os.path.join(directory, name)) else glob.glob(name, root_dir=directory)
        if name == _ANY or not matches:
            return None
        names += [os.path.normpath(match) for match in matches]
    return names


def existing_inputs(command: str, directory: str) -> list[str]:
    """Return the existing paths in its directory that a command names, outside arithmetic and output redirections."""
    names = set(_uses(re.sub(r"\$\(\(.*?\)\)|>\s*[^\s;|&'\"]+", "", command), directory))
    patterns = {"*"} if names == {_ANY} else names - {_ANY}  # as for `ls` or `make`
    return [match for pattern in patterns for match in glob.glob(pattern, root_dir=directory)]


def _uses(command: str, directory: str) -> Iterator[str]:
    """Yield the names and patterns by which a command uses its directory, and `_ANY` for other uses."""
    functions = [os.environ.get(f"BASH_FUNC_{name}%%", "") for name in set(re.findall(r"[\w.:-]+", command))]
    text = os.path.expandvars(";".join([command, *filter(None, functions)]))
    words = _words(re.sub(r"\$[?*]", "0", text))
    if words is None:
        yield _ANY
        return
    for index, word in enumerate(words):
        name = word.partition("=")[2] or word
        if f"{directory}/" in word:
            name = f"./{word.partition(f'{directory}/')[2]}"
        if name.startswith(("/", "~")) or re.fullmatch(_OPERATOR, word):
            continue
        if index and words[index - 1] in (">", ">>", "&>", ">|"):
            yield _ANY
        if word in _FILE_TOOLS:
            operands = [one for one in _until_operator(words[index + 1 :]) if not one.startswith("-")]
            if not (operands and all(one.startswith(("/", "~")) for one in operands)):
                yield _ANY
        is_input = index and words[index - 1] == "<"
        if is_input or re.fullmatch(_LIKE_A_PATH, name) or (name and os.path.lexists(os.path.join(directory, name))):
            yield name


def _until_operator(words: list[str]) -> list[str]:
    return words[: next((index for index, word in enumerate(words) if re.fullmatch(_OPERATOR, word)), len(words))]


def input_files(command: str, arguments: Iterable[str], directory: str) -> list[str]:
    """Return the arguments of a job that are local files, and that its command opens under that very name."""
    words = _words(command) or []
    used = [name for name in arguments if any(word == name or word.startswith(f"{name}/") for word in words)]
    return [name for name in used if name and "cd" not in words and os.path.exists(os.path.join(directory, name))]
