"""An `object()` keeps its identity on every route between processes."""

import pytest


@pytest.mark.parametrize(
    "definition",
    [
        "MISSING = object()",
        "from library import MISSING",
        "import library; MISSING = library.default = object()",
        "import library; MISSING = library.Mode.FAST",
    ],
)
def test_generated_routes_agree_with_local_identity(run, definition):
    run(
        f"""
        import random
        {definition}
        from library import MISSING as OTHER
        import library
        rate, rng = 0, random.Random(0)

        class Box:
            NONE = MISSING

            def __init__(self, value):
                self.value = value

            def check(self, default=MISSING):
                return self.value is MISSING, self.value is default, self.value is self.NONE, rate, self.is_fast()

            def is_fast(self):
                return self.value is library.Mode.FAST

        @zmesh.remote
        class Echo:
            def echo(self, value):
                return value

        actor, echo = Echo.remote(), zmesh.remote(lambda value: value)
        routes = [
            lambda value: zmesh.get(zmesh.put(value)),
            lambda value: zmesh.get(echo.remote(value)),
            lambda value: zmesh.get(echo.remote([bytes(200_000), value]))[1],
            lambda value: zmesh.get(actor.echo.remote(value=value)),
            lambda value: zmesh.get(zmesh.remote(lambda: value).remote()),
            lambda value: zmesh.get(echo.remote(Box(value))).value,
            lambda value: zmesh.get(echo.remote(KeyError(value))).args[0],
            lambda value: next(iter(zmesh.map(lambda item: item, [value]))),
        ]
        checks = [zmesh.remote(lambda box: box.check()), zmesh.remote(lambda box: Box.check(box, MISSING))]
        for _ in range(100):
            sent = rng.choice([MISSING, OTHER, object()])
            assert rng.choice(routes)(sent) is sent
            box = rng.choice([lambda box: box, zmesh.put, echo.remote])(Box(sent))
            rate += rng.randrange(2)
            assert zmesh.get(rng.choice(checks).remote(box)) == Box(sent).check()
        """,
        library="MISSING = default = object()\nclass Mode: FAST = object()",
    )


@pytest.mark.expects_warnings("program.unnamed_sentinel")
def test_a_memo_tells_sentinels_apart_and_returns_them_in_a_later_run(run, tmp_path):
    pytest.importorskip("joblib")
    for _ in range(2):
        stderr = run(
            """
            from library import IMPORTED
            FIRST, SECOND = object(), object()

            class Mode:
                FAST = object()

            named = [FIRST, SECOND, Mode.FAST, IMPORTED]

            @zmesh.remote(memo="memo")
            def find(value):
                with open("calls", "a") as file:
                    file.write("x")
                return named.index(value), value

            for _ in range(2):
                assert [zmesh.get(find.remote(value)) for value in named] == list(enumerate(named))
                assert list(zmesh.map(find, named)) == list(enumerate(named))
            assert zmesh.get(zmesh.remote(lambda pair: pair[1] is SECOND).remote(find.remote(SECOND)))

            unnamed, look_up = {object(): 1, object(): 2}, zmesh.remote(memo="memo")(lambda key, table: table[key])
            for key, number in unnamed.items():
                assert zmesh.get(look_up.remote(key, unnamed)) == number
            """,
            library="IMPORTED = object()",
        )
        assert stderr.count("an object() without a name") == 1
    assert (tmp_path / "calls").read_text() == "xxxx"


def test_assigning_to_an_imported_class_does_not_turn_one_sentinel_into_another(run):
    run(
        """
        import library
        from library import Mode
        OWN = object()
        Mode.CURRENT, Mode.DEFAULT, Mode.variable = library.EXACT, Mode.B, OWN
        check = zmesh.remote(lambda a, b, c: (a is library.EXACT, b is not Mode.A, c is not Mode.initial[0]))
        assert all(zmesh.get(check.remote(library.EXACT, Mode.B, OWN)))
        """,
        library="""
        class Mode:
            CURRENT = DEFAULT = None
            A, B, variable = object(), object(), object()
            initial = [variable]
        FAST, EXACT = object(), object()
        Mode.CURRENT, Mode.DEFAULT = FAST, Mode.A
        """,
    )
