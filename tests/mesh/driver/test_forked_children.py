"""A forked child of a program or task joins the node of its parent."""

import concurrent.futures
import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import urllib.request

import pytest

import zmesh
from tests.until import HANGS_S


@zmesh.remote(num_cpus=0)
class Counter:
    count = 0

    def add(self):
        self.count += 1
        return self.count, os.environ.get("COLOUR")


def add(counter=None):
    counter = counter or Counter.options(name="counter", get_if_exists=True).remote()
    return zmesh.get(counter.add.remote())


def in_fork(function):
    context = multiprocessing.get_context("fork")
    reader, writer = context.Pipe(duplex=False)
    process = context.Process(target=lambda: (writer.send(function()), zmesh.shutdown()))
    process.start()
    writer.close()
    try:
        return reader.recv()
    finally:
        process.join()


@pytest.fixture
def counter():
    with zmesh.init("local", num_cpus=1, namespace="shop", runtime_env={"env_vars": {"COLOUR": "red"}}):
        counter = Counter.options(name="counter").remote()
        add(counter)
        yield counter


def test_forked_children_share_their_parents_named_actors_and_runtime_env(counter):
    assert in_fork(add) == (2, "red")
    assert in_fork(lambda: in_fork(add)) == (3, "red")
    assert in_fork(lambda: zmesh.init(num_cpus=1) and add()) == (4, "red")
    assert in_fork(lambda: zmesh.init(num_cpus=2, ignore_reinit_error=True) and add()) == (5, "red")
    assert zmesh.get(zmesh.remote(in_fork).remote(add)) == (6, "red")
    assert in_fork(lambda: add(Counter.remote())) == (1, "red")
    assert add(counter) == (7, "red")


def test_a_forked_child_can_start_its_own_node(counter):
    assert in_fork(lambda: zmesh.init(num_cpus=2) and add()) == (1, None)
    assert in_fork(lambda: zmesh.shutdown() or add()) == (1, None)


APPLICATION = """
import os, zmesh

@zmesh.remote
class Counter:
    count = 0
    def add(self):
        self.count += 1
        return self.count

zmesh.init(num_cpus=1)
counter = Counter.options(name="counter", get_if_exists=True).remote()

def app(environ, start_response):
    shared = Counter.options(name="counter", get_if_exists=True).remote()
    start_response("200 OK", [])
    return [b"%d" % zmesh.get(shared.add.remote())]
"""


def test_workers_of_gunicorn_share_one_named_actor(tmp_path):
    pytest.importorskip("gunicorn")
    (tmp_path / "shop.py").write_text(APPLICATION)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url, fd = f"http://127.0.0.1:{listener.getsockname()[1]}/", listener.fileno()
        options = ["--preload", "--workers=2", "--max-requests=3", f"--bind=fd://{fd}"]
        command = [sys.executable, "-m", "gunicorn", *options, "shop:app"]
        with subprocess.Popen(command, cwd=tmp_path, pass_fds=[fd]) as server:
            try:
                with concurrent.futures.ThreadPoolExecutor(2) as pool:
                    counts = list(pool.map(lambda _: int(opener.open(url, timeout=HANGS_S).read()), range(10)))
            finally:
                server.terminate()
    assert sorted(counts) == list(range(1, 11))
    assert server.returncode == 0


def test_an_inherited_handle_raises_even_if_the_fork_copied_a_held_lock(counter):
    def call():
        signal.alarm(int(HANGS_S))
        try:
            counter.add.options(name="not called before").remote()
        except zmesh.exceptions.MeshError as error:
            return str(error)

    with counter._session.reactor.lock:
        assert "forked" in in_fork(call)
