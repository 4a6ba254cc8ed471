"""The location and time limit of the case studies."""

from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"
TIMEOUT_S = 280
