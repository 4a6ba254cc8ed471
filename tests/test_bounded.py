from zmesh._base.bounded import BoundedDict


def test_every_way_of_adding_forgets_the_oldest_entry():
    table = BoundedDict(2)
    table["a"] = table["b"] = table["a"] = 1
    table.setdefault("c", 2)
    assert table == {"b": 1, "c": 2}
    table.move_to_end("b")
    table.update(d=3)
    assert list(table) == ["b", "d"]
