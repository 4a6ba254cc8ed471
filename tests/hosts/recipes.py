"""Takes recipes out of the documentation, so that tests run what users copy."""

import re
import tomllib
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"


def block(page, language, containing):
    """Return the only code block of a page that has this language and contains a string."""
    blocks = re.findall(rf"^```{language}\n(.*?)^```", (DOCS / page).read_text(), re.MULTILINE | re.DOTALL)
    (found,) = [one for one in blocks if containing in one]
    return found


def pool(name):
    """Return the settings of a pool with shell commands in docs/autoscaling.md."""
    blocks = re.findall(r"^```toml\n(.*?)^```", (DOCS / "autoscaling.md").read_text(), re.MULTILINE | re.DOTALL)
    (found,) = [one for one in map(tomllib.loads, blocks) if one["name"] == name and "start" in one]
    return found
