"""Tasks and actors that call an actor through a handle, without waiting for each call."""

import pytest

import zmesh as ray

pytestmark = pytest.mark.usefixtures("ray_start")

CHAPTERS = ["the Tide left Orla on the Reef", "no names here", "Orla rowed from Reef to Reef", "Bram waited for Orla"]


@ray.remote
class BookIndex:
    def __init__(self):
        self.entries = []

    def insert(self, name, chapter, position):
        self.entries.append((name, chapter, position))

    def look_up(self, wanted):
        """Sort by chapter only, so that positions stay in the order in which they arrived."""
        places = [(chapter, position) for name, chapter, position in self.entries if name == wanted]
        return sorted(places, key=lambda place: place[0])

    def size(self):
        return len(self.entries)


@ray.remote
def index_names(index: ray.actor.ActorHandle, chapter, text):
    names = {position: word for position, word in enumerate(text.split()) if word.istitle()}
    for position, name in names.items():
        index.insert.remote(name, chapter, position)
    return set(names.values())


def test_calls_whose_refs_a_task_discards_arrive_once_and_in_order(until):
    index = BookIndex.remote()
    refs = [index_names.remote(index, chapter, text) for chapter, text in enumerate(CHAPTERS, 1)]
    assert until(lambda: ray.get(index.size.remote()) >= 8)
    assert {name: ray.get(index.look_up.remote(name)) for name in set().union(*ray.get(refs))} == {
        "Bram": [(4, 0)],
        "Orla": [(1, 3), (3, 0), (4, 3)],
        "Reef": [(1, 6), (3, 3), (3, 5)],
        "Tide": [(1, 1)],
    }


@ray.remote
class SeatingPlan:
    def __init__(self):
        self.passengers = []

    def assign(self, passenger):
        self.passengers.append(passenger)
        return len(self.passengers)

    def seats(self):
        return {passenger: seat for seat, passenger in enumerate(self.passengers, 1)}


@ray.remote
class CheckInDesk:
    def __init__(self, plan):
        self.plan = plan

    def check_in(self, party):
        requests = {passenger: self.plan.assign.remote(passenger) for passenger in party}
        return {passenger: ray.get(request) for passenger, request in requests.items()}


def test_two_actors_have_several_calls_to_a_third_in_flight():
    plan = SeatingPlan.remote()
    north, south = CheckInDesk.remote(plan), CheckInDesk.remote(plan)
    choir, team = ray.get([north.check_in.remote("abcdefg"), south.check_in.remote("vwxyz")])
    assert choir | team == ray.get(plan.seats.remote())
    assert sorted((choir | team).values()) == list(range(1, 13))
    assert sorted(choir, key=choir.get) == list("abcdefg")
    assert sorted(team, key=team.get) == list("vwxyz")
