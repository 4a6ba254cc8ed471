"""Tells from the text of a command whether it uses its working directory. A program may also open files unasked."""

import os
import re
import shlex
from collections.abc import Iterable

# Without an absolute path, these programs work on the current directory.
_FILE_TOOLS = ("cp", "du", "find", "git", "ln", "ls", "make", "mkdir", "mv", "rm", "tee", "touch", "wget")
_LIKE_A_PATH = r"[^:]*/.*|[^:]*[*?].*|[^:@]*\.[A-Za-z]\w{0,7}|\.\.?"
_OPERATOR = r"[();<>|&]+"


def _words(command: str) -> list[str] | None:
    lexer = shlex.shlex(command.replace("\n", ";"), posix=True, punctuation_chars=True)
    lexer.whitespace_split, lexer.commenters = True, ""
    try:
        return list(lexer)
    except ValueError:  # shlex does not know all of the shell's syntax
        return None


def uses_directory(command: str, directory: str) -> bool:
    """Return whether a command names a file in its directory, or seems to create one there."""
    functions = [os.environ.get(f"BASH_FUNC_{name}%%", "") for name in set(re.findall(r"[\w.:-]+", command))]
    text = os.path.expandvars(";".join([command, *filter(None, functions)]))
    words = _words(re.sub(r"\$[?*]", "0", text))
    if words is None or f"{directory}/" in text:
        return True
    for index, word in enumerate(words):
        name = word.partition("=")[2] or word
        if name.startswith(("/", "~")) or re.fullmatch(_OPERATOR, word):
            continue
        if index and words[index - 1] in (">", ">>", "<", "&>", ">|"):
            return True
        if word in _FILE_TOOLS:
            operands = [one for one in _until_operator(words[index + 1 :]) if not one.startswith("-")]
            if not (operands and all(one.startswith(("/", "~")) for one in operands)):
                return True
        if re.fullmatch(_LIKE_A_PATH, name) or (name and os.path.lexists(os.path.join(directory, name))):
            return True
    return False


def _until_operator(words: list[str]) -> list[str]:
    return words[: next((index for index, word in enumerate(words) if re.fullmatch(_OPERATOR, word)), len(words))]


def input_files(command: str, arguments: Iterable[str], directory: str) -> list[str]:
    """Return the arguments of a job that are local files, and that its command opens under that very name."""
    words = _words(command) or []
    used = [name for name in arguments if any(word == name or word.startswith(f"{name}/") for word in words)]
    return [name for name in used if name and "cd" not in words and os.path.exists(os.path.join(directory, name))]
