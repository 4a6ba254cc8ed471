"""The names and error texts that accompany run records."""

from zmesh._wire.runs import error_parts, short_name


def test_error_text_always_splits_into_four_parts():
    assert error_parts("KeyError\0a.py:1") == ("KeyError", "a.py:1", "", "", "")
    assert error_parts("a\0b\0c\0d\0e\0f") == ("a", "b", "c", "d", "e\0f")


def test_long_name_is_shortened_without_splitting_a_character():
    assert short_name("é" * 56) == "é" * 56
    assert short_name("é" * 57) == "é" * 18 + "…" + "é" * 35
