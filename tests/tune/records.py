"""Lets a test watch trials that run in its own process."""


class Record(list):
    """A list whose contents do not count as data of a search, so that the search can resume after it has changed."""

    def __zmesh_key__(self):
        return "record"
