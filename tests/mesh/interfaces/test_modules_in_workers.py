"""What the program's modules and tasks do with exit handlers and logging has the effect of the original."""

from tests.laptop import Project

LIBRARY = """
import atexit, pathlib, shutil, tempfile
WORK = pathlib.Path(tempfile.mkdtemp(dir="."))
atexit.register(lambda: shutil.rmtree(WORK))

def write(number):
    (WORK / str(number)).touch()
"""
POOL = """
import library, zmesh
with zmesh.Executor(2) as executor:
    list(executor.map(library.write, range(4)))
print(len(list(library.WORK.iterdir())))
"""
LOGS = """
import io, logging, os, sys, threading, zmesh
handlers = [logging.StreamHandler(sys.stdout), logging.FileHandler("run.log")]
logging.basicConfig(level="INFO", format="%(message)s", handlers=handlers)

class Loss:
    def __init__(self):
        self.lock = threading.Lock()
    def __float__(self):
        return 0.5

@zmesh.remote
def task():
    os.mkdir("own")
    logging.root.addHandler(logging.StreamHandler(text := io.StringIO()))
    logging.root.addHandler(logging.FileHandler("own/run.log"))
    logging.info("loss %.2f", Loss())
    return text.getvalue() + open("own/run.log").read()

print(zmesh.get(task.remote()), end="")
"""


def test_a_pools_worker_does_not_run_the_programs_exit_handler(tmp_path):
    project = Project(tmp_path, "one host")
    (project.path / "library.py").write_text(LIBRARY)
    assert project.run(POOL).stdout == "4\n"


def test_a_tasks_own_log_handlers_stay_and_an_argument_need_not_be_picklable(tmp_path):
    assert Project(tmp_path, "one host").run(LOGS).stdout == "loss 0.50\n" * 3
