"""`zmesh launch`."""
