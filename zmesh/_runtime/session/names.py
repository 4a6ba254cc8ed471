"""The result of registering or looking up the name of an actor or placement group."""


class NameHolder:
    """The actor or placement group that is registered under a name.

    Attributes:
        id: The actor's ObjectID, or the ID of the group's coordinator followed by the group's key.
        description: The serialized metadata for building a handle: an actor's class description or a group's bundles.
    """

    __slots__ = ("description", "id")

    def __init__(self, holder_id: bytes, description: bytes) -> None:
        self.id = holder_id
        self.description = description
