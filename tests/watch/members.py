"""A mesh with one member, for tests that compute monitoring results without a node."""

NODE = b"n" * 8
MEMBERS = [
    {
        "node": NODE.hex(),
        "name": "a",
        "host": "a",
        "state": "alive",
        "total": {"CPU": 4.0},
        "available": {"CPU": 3.0},
        "store": [1, 2],
        "labels": {},
    }
]
