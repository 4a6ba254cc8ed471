"""The messages that processes exchange: their classes, their bytes, and what a field may hold."""
