"""Takes recipes out of the documentation, so that tests run what users copy."""

import re
import tomllib
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"


def block(page, language, containing):
    """Return the only code block of a page that has this language and contains a string."""
    blocks = re.findall(rf"^```{language}\n(.*?)^```", (DOCS / page).read_text(), re.MULTILINE | re.DOTALL)
    (match,) = [text for text in blocks if containing in text]
    return match


def pool(name):
    """Return the settings of a pool with shell commands in docs/operations/autoscaling.md."""
    blocks = re.findall(
        r"^```toml\n(.*?)^```", (DOCS / "operations/autoscaling.md").read_text(), re.MULTILINE | re.DOTALL
    )
    (match,) = [settings for settings in map(tomllib.loads, blocks) if settings["name"] == name and "start" in settings]
    return match
