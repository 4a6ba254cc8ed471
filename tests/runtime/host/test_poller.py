import os

from zmesh._runtime.host.poller import Poller


class Pipe:
    """A readable pipe that counts the calls of its reader."""

    def __init__(self, number: int = -1) -> None:
        self.fd, self._end = os.pipe()
        if number >= 0 and self.fd != number:
            os.dup2(self.fd, number)
            os.close(self.fd)
            self.fd = number
        os.write(self._end, b"x")
        self.seen = 0

    def read(self, fd: int) -> None:
        assert fd == self.fd
        self.seen += 1

    def close(self) -> None:
        os.close(self.fd)
        os.close(self._end)


def poll(poller: Poller) -> None:
    poller.dispatch(poller.wait(0))


def test_a_descriptor_is_read_until_it_is_removed() -> None:
    poller, pipe = Poller(), Pipe()
    poller.add(pipe.fd, pipe.read)
    poll(poller)
    assert pipe.seen == 1
    assert pipe.fd in poller
    poller.remove(pipe.fd)
    poll(poller)
    assert pipe.seen == 1
    assert pipe.fd not in poller
    pipe.close()


def test_a_reader_can_remove_another_ready_descriptor() -> None:
    poller, first, second = Poller(), Pipe(), Pipe()
    read = []

    def only(fd: int) -> None:
        read.append(fd)
        for pipe in (first, second):
            poller.remove(pipe.fd)

    poller.add(first.fd, only)
    poller.add(second.fd, only)
    poll(poller)
    assert len(read) == 1
    first.close()
    second.close()


def test_poller_reads_only_the_descriptors_from_the_latest_replace_call() -> None:
    poller, pipes = Poller(), [Pipe() for _ in range(3)]
    seen: list[int] = []
    poller.replace({pipe.fd: pipe for pipe in pipes[:2]}, seen.append)
    poller.replace({pipe.fd: pipe for pipe in pipes[1:]}, seen.append)
    poll(poller)
    assert sorted(seen) == sorted([pipes[1].fd, pipes[2].fd])
    for pipe in pipes:
        pipe.close()


def test_replacing_polled_descriptors_keeps_a_reader_that_reuses_a_closed_descriptor_number() -> None:
    # A library closes a socket of the set. Before the next `replace`, the pipe of a new process reuses its number.
    poller, gone, stays = Poller(), Pipe(), Pipe()
    seen: list[int] = []
    poller.replace({gone.fd: gone, stays.fd: stays}, seen.append)
    gone.close()
    new = Pipe(gone.fd)
    poller.add(new.fd, new.read)
    poller.replace({stays.fd: stays}, seen.append)
    poll(poller)
    assert (new.seen, seen) == (1, [stays.fd])
    poller.remove(new.fd)
    new.close()
    stays.close()


def test_replacing_polled_descriptors_registers_a_new_socket_that_reuses_a_descriptor_number():
    poller, gone, seen = Poller(), Pipe(), []
    poller.replace({gone.fd: gone}, seen.append)
    gone.close()
    new = Pipe(gone.fd)
    poller.replace({new.fd: new}, seen.append)
    poll(poller)
    assert seen == [new.fd]
    new.close()
