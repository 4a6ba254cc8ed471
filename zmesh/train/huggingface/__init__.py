"""Integrations with Hugging Face libraries."""
