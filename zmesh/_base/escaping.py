"""Escapes untrusted text for logs and terminals."""


def escape_unprintable(text: str) -> str:
    """Return the text as one line, with unprintable characters written as in a Python string literal."""
    return text if text.isprintable() else "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)
