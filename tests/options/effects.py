"""Checks that options have an effect."""


def each_matters(observe, /, **options):
    """Assert that each option on its own changes what `observe` returns, which must otherwise be constant."""
    usual = repr(observe())
    assert repr(observe()) == usual, "the result varies by itself"
    ignored = [name for name, value in options.items() if repr(observe(**{name: value})) == usual]
    assert not ignored, f"no effect: {ignored}"
