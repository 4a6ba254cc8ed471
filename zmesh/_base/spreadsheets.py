"""Keeps spreadsheets from running the text in a CSV cell as a formula, by putting an apostrophe before it."""

import re

# For `re` and for Arrow's RE2. The last four characters are the full-width forms of the first four.
FORMULA = "^([\t\r\n]|[ \t\r\n\xa0]*[-=+@\uff0d\uff1d\uff0b\uff20])"
ESCAPED = r"'\1"


def escape_formula(text: str) -> str:
    """Return the text with an apostrophe before it if a spreadsheet could take it for a formula."""
    return re.sub(FORMULA, ESCAPED, text)
