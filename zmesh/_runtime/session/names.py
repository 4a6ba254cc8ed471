"""The result of registering or looking up the name of an actor or placement group."""


class NameHolder:
    """The actor or placement group that has a name.

    Attributes:
        id: The actor's ObjectID, or the ID of the group's coordinator followed by the group's key.
        description: What a handle needs to know about it, serialized.
    """

    __slots__ = ("description", "id")

    def __init__(self, holder_id: bytes, description: bytes) -> None:
        self.id = holder_id
        self.description = description
