"""Multi-agent training for environments that follow PettingZoo's parallel API."""
