"""The messages that processes exchange: their classes, encoding and validation."""
