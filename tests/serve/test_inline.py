"""Applications that run inside the calling program, in a test mesh."""

from typing import Any

import pytest

import zmesh
from zmesh import serve
from zmesh.serve.exceptions import RayServeException


def test_a_ref_that_a_method_returns_stays_a_ref() -> None:
    @serve.deployment
    class Storing:
        def plain(self) -> Any:
            return zmesh.put(1)

        async def later(self) -> Any:
            return zmesh.put(2)

    with zmesh.testing.mesh():
        handle = serve.run(Storing.bind())
        refs = [handle.plain.remote().result(), handle.later.remote().result()]
        assert zmesh.get(refs) == [1, 2]


def test_apps_run_inline() -> None:
    @serve.deployment
    class Inner:
        def add(self, a: int, b: int) -> int:
            return a + b

    @serve.deployment(user_config=3)
    class Outer:
        def __init__(self, inner: Any) -> None:
            self.inner = inner
            self.more = 0

        def reconfigure(self, more: int) -> None:
            self.more = more

        async def __call__(self, number: int) -> int:
            inner = self.inner.options(_by_reference=True)
            result: int = await inner.add.remote(self.inner.add.remote(number, 1), self.more)
            return result

    with zmesh.testing.mesh():
        handle = serve.run(Outer.bind(Inner.bind()))
        assert handle.remote(10).result() == 14
        assert serve.get_app_handle("default").remote(1).result() == 5
        assert serve.get_deployment_handle("Inner").add.remote("a", "b").result() == "ab"
        with pytest.raises(TypeError):
            serve.get_deployment_handle("Inner").add.remote("a", 1).result()
        serve.delete("default")
        with pytest.raises(RayServeException, match="application 'default' does not exist"):
            serve.get_app_handle("default")
