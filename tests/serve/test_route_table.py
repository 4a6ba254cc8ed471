"""How a replica maps request paths to applications."""

from types import SimpleNamespace

import pytest

from zmesh.serve._server.route_table import RouteTable


def entry(prefix, created_at=0.0):
    return SimpleNamespace(prefix=prefix, sockets=[], created_at=created_at)


@pytest.mark.parametrize(("path", "app"), [("/", "root"), ("/shop", "shop"), ("/shop/a/b", "shop"), ("/shops", "root")])
def test_the_longest_prefix_of_whole_segments_wins(path, app):
    router = SimpleNamespace(table={"root": entry("/"), "shop": entry("/shop"), "internal": entry(None)})
    assert RouteTable(router, "root", "/").find(path).app == app


def test_a_replica_serves_its_prefix_before_the_table_lists_it():
    routes = RouteTable(SimpleNamespace(table={}), "shop", "/shop")
    assert routes.find("/shop").app == "shop"
    assert routes.find("/") is None


def test_a_newer_application_takes_over_a_cached_path():
    router = SimpleNamespace(table={"old": entry("/")})
    routes = RouteTable(router, "old", "/")
    assert routes.find_other_app("/a") is None
    router.table = {"new": entry("/", created_at=1.0), **router.table}
    assert routes.find_other_app("/a").app == "new"
