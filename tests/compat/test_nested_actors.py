"""Actors that are created and owned by another actor."""

import pytest

import zmesh as ray

pytestmark = pytest.mark.usefixtures("ray_start")


@ray.remote(num_cpus=0)
class Room:
    def __init__(self, topic):
        self.lines = [f"#{topic}"]

    def post(self, line):
        self.lines.append(line)
        return " ".join(self.lines)


@ray.remote(num_cpus=0)
class ChatServer:
    def __init__(self):
        self.rooms = {"lobby": Room.remote("lobby")}

    def open_room(self, topic):
        self.rooms[topic] = Room.remote(topic)
        return self.rooms[topic]

    def announce(self, line):
        return ray.get([room.post.remote(line) for room in self.rooms.values()])


def test_each_actor_has_its_own_children_and_can_share_their_handles():
    busy, quiet = ChatServer.remote(), ChatServer.remote()
    chess = ray.get(busy.open_room.remote("chess"))
    assert ray.get(chess.post.remote("e4")) == "#chess e4"
    transcripts = ray.get([busy.announce.remote("closing"), quiet.announce.remote("welcome")])
    assert transcripts == [["#lobby closing", "#chess e4 closing"], ["#lobby welcome"]]


def test_an_actor_dies_with_its_owner(until):
    server = ChatServer.remote()
    chess = ray.get(server.open_room.remote("chess"))

    def is_closed():
        try:
            ray.get(chess.post.remote("?"))
        except ray.exceptions.ActorDiedError:
            return True
        return False

    assert not is_closed()
    ray.kill(server)
    assert until(is_closed)
