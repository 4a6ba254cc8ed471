"""A new release of zmesh must not change the digest of a program that has not changed."""

import pytest

import zmesh


@pytest.mark.parametrize("name", ["get", "put", "wait"])
def test_the_digest_of_a_function_of_zmesh_does_not_depend_on_its_code(name, monkeypatch):
    pytest.importorskip("joblib")
    from zmesh._memo.digests import digest

    function = getattr(zmesh, name)
    before = digest(lambda: function, str), digest([function], str)
    monkeypatch.setattr(function, "__defaults__", ("changed",))
    assert (digest(lambda: function, str), digest([function], str)) == before
    assert digest([zmesh.cancel], str) != before[1]
