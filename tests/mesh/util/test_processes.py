"""Programs with a Manager, a Process and their queues and locks print what they do with the standard `fork`."""

import subprocess
import sys

import pytest

import zmesh
import zmesh.util.multiprocessing as mp

PROGRAMS = {
    "progress": """
        def work(progress, n):
            progress.put(n)
            return n
        progress = mp.Manager().Queue()
        with mp.Pool(2) as pool:
            results = pool.starmap_async(work, [(progress, n) for n in range(4)])
            print(sorted(progress.get() for _ in range(4)), results.get())
    """,
    "counter": """
        count, totals, names = mp.Value("i"), mp.Array("f", 2), mp.Manager().dict()
        def add(index):
            for _ in range(10):
                with count.get_lock():
                    count.value += 1
            totals[index] = 0.1
            names[index] = mp.current_process().name, mp.parent_process() is not None
        workers = [mp.Process(target=add, args=[index], name=f"w{index}") for index in range(2)]
        [worker.start() for worker in workers], [worker.join() for worker in workers]
        print(count.value, list(totals), sorted(names.items()), [worker.exitcode for worker in workers])
    """,
    "exits": """
        class Exiting(mp.Process):
            def run(self):
                self.end(3)
        for end in sys.exit, os._exit, lambda _: os.kill(os.getpid(), 9), lambda _: time.sleep(1000):
            process = Exiting()
            process.end = end
            process.start()
            if end is sys.exit or end is os._exit or "kill" in end.__code__.co_names:
                process.join()
            process.terminate(), process.join()
            print(process.exitcode, process.is_alive())
    """,
    "daemons": """
        def consume(items):
            while True:
                items.get(), items.task_done()
        items = mp.JoinableQueue()
        mp.Process(target=consume, args=[items], daemon=True).start()
        items.put(1), items.join()
        mp.Process(target=lambda: (time.sleep(0.5), open("late", "w").close())).start()
        atexit.register(lambda: print("ended"))
    """,
    "threads and exit handlers": """
        stop = mp.Event()
        counter = mp.Process(target=lambda: threading.Thread(target=lambda: (stop.wait(), open("late", "w"))).start())
        counter.start(), counter.join(0.5)
        print(counter.is_alive())
        atexit.register(stop.set)
    """,
    "interrupts": """
        items = mp.Queue()
        items.put(0), items.get()
        signal.signal(signal.SIGALRM, signal.default_int_handler), signal.setitimer(signal.ITIMER_REAL, 0.5)
        try:
            items.get()
        except KeyboardInterrupt:
            time.sleep(0.5), items.put(1), items.put(2)
            print(sorted([items.get(), items.get()]))
    """,
    "an interrupted process": """
        def wait(ready, handler):
            if handler is not None:
                signal.signal(signal.SIGINT, handler)
            try:
                ready.set(), time.sleep(1000)
            except KeyboardInterrupt:
                sys.exit(5)
        for handler in None, signal.SIG_DFL, lambda *_: sys.exit(6):
            process = mp.Process(target=wait, args=[ready := mp.Event(), handler])
            process.start(), ready.wait(), process.interrupt(), process.join()
            print(process.exitcode)
    """,
    "the state of locks": """
        manager = mp.Manager()
        for lock in mp.Lock(), mp.RLock(), mp.Semaphore(), mp.BoundedSemaphore(), manager.Lock(), manager.Condition():
            print(lock.locked(), lock.acquire(), lock.locked(), lock.release(), lock.locked())
    """,
    "containers": """
        manager = mp.Manager()
        items, table, unique, jobs = manager.list([1]), manager.dict(a=1), manager.set([1]), manager.Queue()
        table |= {"b": 2}
        unique |= {2}
        print(items.copy(), items.clear(), list(items), list(reversed(table)), table.fromkeys("c"), sorted(unique))
        print(table | {"c": 3}, {"c": 3} | table, unique - {1})
        jobs.put(1), jobs.shutdown()
        try:
            print(jobs.get()), jobs.get()
        except Exception as error:
            print(repr(error))
    """,
    "shutdown": """
        with mp.Manager() as manager:
            rows = manager.list([manager.dict(a=1)])
            rows[0]["b"] = 2
            print([dict(row) for row in rows], 1 in manager.list([1]), str(manager.list([2])))
        try:
            len(rows)
        except OSError:
            print("closed")
    """,
}


def run(directory, module, program):
    directory.mkdir()
    start = "mp.set_start_method('fork')" if module == "multiprocessing" else ""
    (directory / "main.py").write_text(
        f"import atexit, os, signal, sys, threading, time, {module} as mp\n{start}\nif True:{program}"
    )
    done = subprocess.run([sys.executable, "main.py"], cwd=directory, capture_output=True, text=True, timeout=120)
    return done.returncode, done.stdout, done.stderr, (directory / "late").exists()


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_behaves_as_with_the_standard_library(tmp_path, name):
    expected = run(tmp_path / "standard", "multiprocessing", PROGRAMS[name])
    assert expected[0] == 0
    assert run(tmp_path / "zmesh", "zmesh.util.multiprocessing", PROGRAMS[name]) == expected


def test_ctrl_c_ends_the_processes_with_the_program(tmp_path):
    program = " mp.Process(target=time.sleep, args=[1000]).start(); raise KeyboardInterrupt"
    assert "KeyboardInterrupt" in run(tmp_path / "zmesh", "zmesh.util.multiprocessing", program)[2]


def test_a_process_runs_in_local_mode(tmp_path):
    program = " import zmesh; zmesh.init(local=True); p = mp.Process(target=print, args=[1]); p.start(); p.join()"
    assert run(tmp_path / "zmesh", "zmesh.util.multiprocessing", program)[:2] == (0, "1\n")


def test_proxies_work_in_the_standard_librarys_own_children(tmp_path):
    program = """
        import multiprocessing
        if __name__ == "__main__":
            seen = mp.Manager().list()
            for method in "fork", "spawn":
                child = multiprocessing.get_context(method).Process(target=seen.append, args=[method])
                child.start(), child.join()
            print(list(seen))
    """
    assert run(tmp_path / "zmesh", "zmesh.util.multiprocessing", program)[:2] == (0, "['fork', 'spawn']\n")


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("from zmesh.util.multiprocessing import Pipe", "Use a Queue"),
        ("mp.RawArray('i', 1)", "hosts share no memory"),
        ("mp.Array('i', 1).get_obj()", "hosts share no memory"),
        ("import threading; mp.Process(target=print, args=[threading.Lock()]).start()", "SerializationError"),
    ],
)
def test_what_cannot_work_raises_at_once(tmp_path, line, reason):
    code, _, errors, _ = run(tmp_path / "zmesh", "zmesh.util.multiprocessing", f" {line}")
    assert (code, reason in errors) == (1, True), errors


def test_the_options_of_shared_objects_take_effect():
    with zmesh.init("local", num_cpus=1), mp.Manager() as manager:
        lock, calls = mp.Lock(), manager.list()
        for holder in mp.Condition(lock=lock), manager.Condition(lock=lock), mp.Value("i", lock=lock):
            with holder:
                assert not lock.acquire(False)
        with pytest.raises(AttributeError, match="lock=False"):
            mp.Array("i", 1, lock=False).get_lock()
        semaphore = mp.BoundedSemaphore(value=2)
        assert [semaphore.acquire(False) for _ in range(3)] == [True, True, False]
        mp.Barrier(1, action=lambda: calls.append("action")).wait()
        process = mp.Process(target=lambda word: calls.append(word), kwargs={"word": "keyword"}, daemon=True)
        process.start(), process.join()
        assert (list(calls), process.daemon) == (["action", "keyword"], True)
