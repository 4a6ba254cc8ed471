"""Writes programs that change their state between calls of each interface, and print what the workers observe.

`python main.py zmesh` uses zmesh, and `python main.py original` the library that each interface is named after. For
tasks and actors, that is a model of Ray's rule: cloudpickle sends the code to a process that imports modules itself.
"""

import random

INTERFACES = (
    "task",
    "module task",
    "actor",
    "module actor",
    "fork pool",
    "fork executor",
    "spawn pool",
    "spawn executor",
    "joblib",
)
SHELL = {"SCALE": "10", "MAX_TOKENS": "7", "REMOVED": "1", "SERVER_URL": "https://example.org:8443/a"}

BACKEND = """
import concurrent.futures, functools, multiprocessing.pool, pickle, subprocess, sys, types, warnings

if sys.argv[1:2] == ["original"]:
    import cloudpickle
    warnings.filterwarnings("ignore", "This process")

    def elsewhere(function, *args):
        code = "import pickle, sys; sys.argv[1:] = ['original']; f, args = pickle.load(sys.stdin.buffer); "
        code += "pickle.dump(f(*args), sys.stdout.buffer)"
        sent = cloudpickle.dumps((function, args))
        return pickle.loads(subprocess.run([sys.executable, "-c", code], input=sent, stdout=-1, check=True).stdout)

    class remote:
        def __init__(self, definition):
            self.definition = definition

        def remote(self, *args):
            if not isinstance(self.definition, type):
                return elsewhere(self.definition, *args)
            call = functools.partial(elsewhere, lambda cls, *args: cls().call(*args), self.definition)
            return types.SimpleNamespace(call=types.SimpleNamespace(remote=call))

    get, Pool, Executor, joblib_backend = list, multiprocessing.pool.Pool, concurrent.futures.ProcessPoolExecutor, str
else:
    from zmesh import Executor, get, remote
    from zmesh.util.multiprocessing import Pool

    def joblib_backend(_):
        import zmesh.util.joblib
        zmesh.util.joblib.register()
        return "zmesh"


def run(interface, function, items):
    kind, _, pool = interface.partition(" ")
    if interface.endswith("task"):
        return get([function.remote(item) for item in items])
    if interface.endswith("actor"):
        actor = function.remote()
        return get([actor.call.remote(item) for item in items])
    if interface == "joblib":
        import joblib
        from joblib.externals import loky
        results = joblib.Parallel(2, joblib_backend("loky"))(map(joblib.delayed(function), items))
        if sys.argv[1] == "original":
            loky.get_reusable_executor().shutdown()  # or its workers would keep their environment
        return results
    context = multiprocessing.get_context(kind)
    if pool == "executor":
        with Executor(2, context) as executor:
            return list(executor.map(function, items))
    with Pool(2, **({} if kind == "fork" and sys.argv[1] != "original" else {"context": context})) as workers:
        return workers.map(function, items, 1)
"""

EFFECTS = """
import logging, os, threading, time

def save_later(name):
    time.sleep(float(os.environ.get("THREAD_S", 0.2)))
    open(name, "w").close()

def observe(item, variables):
    stage, number, has_thread = item
    log = logging.getLogger("study.work")
    for level in (logging.DEBUG, logging.INFO, 25):
        log.log(level, "call %d of %s with %s", number, {"stage": stage}, "s3cret", extra={"unit": [number]})
    if number >= 0:
        os.close(os.open(f"call-{stage}-{number}", os.O_CREAT | os.O_EXCL, 0o666))  # it fails if the call is repeated
        time.sleep(0.02)
        if has_thread:
            threading.Thread(target=save_later, args=(f"thread-{stage}-{number}",)).start()
    os.umask(mask := os.umask(0))
    environment = [os.environ.get(name) for name in ("SCALE", "MAX_TOKENS", "REMOVED", "SERVER_URL", "ADDED")]
    return variables | {"environment": environment, "umask": mask, "hash": hash("word")}
"""

MAIN = """
class Redact(logging.Filter):
    def filter(self, record):
        record.args = tuple("***" if value == "s3cret" else value for value in record.args)
        return True

class Lines(logging.Formatter):
    def format(self, record):
        return json.dumps([record.levelname, record.getMessage(), record.unit])

def read_log():
    return [re.sub(r"(?<=call )-?\\d|(?<=\\[)-?\\d", "N", line) for line in log_file.readlines()]

def report(stage, interface, function, plain):
    has_thread = interface.endswith("executor")
    results = backend.run(interface, function, [(stage, number, has_thread) for number in range(CALLS)])
    seen = {key: [result[key] for result in results] for key in results[0]}
    seen["hash"], seen["log"] = len(set(seen["hash"])), sorted(read_log())
    own = {key: [value] * CALLS for key, value in plain((stage, -1, False)).items()}
    own["hash"], own["log"] = 1, sorted(read_log() * CALLS)
    seen["constant"] = [value == own["constant"][0] for value in seen["constant"]]
    own["constant"] = [True] * CALLS
    if "one host" in sys.argv:  # the files of other hosts arrive at the end
        seen["threads"] = own["threads"] = len(glob.glob(f"thread-{stage}-*"))
    print(json.dumps([interface, seen, own]), flush=True)

CALLS = 3
if __name__ == "__main__":
    logging.addLevelName(25, "NOTICE")
    handler = logging.FileHandler(os.path.join(tempfile.mkdtemp(dir=".."), "log"))
    handler.setFormatter(Lines())
    log_file, log = open(handler.baseFilename), logging.getLogger("study")
    log.addHandler(handler)
"""

# How a variable @ is defined, how it is read, and how it is changed to a number #.
KINDS = [
    ("@ = 1", "@", "@ = #", "@ += #"),
    ("@ = str(len('ab'))", "@", "@ = 'text #'"),
    ("@ = [1, 1]", "@", "@ = [#]", "@.append(#)"),
    ("@ = {'a': {'b': 1}}", "@", "@['a']['b'] = #", "@ = dict(a=dict(c=#))"),
    ("@ = types.SimpleNamespace(rate=1)", "@.rate", "@.rate = #", "setattr(@, 'rate', #)"),
    ("@ = None", "@", "@ = (#, [#])"),
]
PROCESS_CHANGES = [
    "os.environ['ADDED'] = '#'",
    "os.environ['SCALE'] = '#'",
    "os.environ.pop('REMOVED', None)",
    "os.umask(0o077)",
    "os.umask(0o027)",
    "log.setLevel(logging.DEBUG)",
    "log.setLevel(25)",
    "handler.setLevel(logging.INFO)",
    "handler.addFilter(Redact())",
    "logging.getLogger('study.work').addFilter(Redact())",
]


def generate(seed):
    """Return {file name: text} for a program that uses each interface once."""
    rng = random.Random(seed)
    homes = ("main", "work", "config")
    variables = {home: [(f"{home[0]}{index}", kind) for index, kind in enumerate(KINDS)] for home in homes}

    def definitions(home):
        return "".join(kind[0].replace("@", name) + "\n" for name, kind in variables[home])

    def readings(home, prefix=""):
        return f"repr([{', '.join(kind[1].replace('@', prefix + name) for name, kind in variables[home])}])"

    modules = {home: f"import types, uuid\nRUN = uuid.uuid4().hex\n{definitions(home)}" for home in homes[1:]}
    modules["config"] += f"def read(): return {readings('config')}\n"
    others = "'through a function': config.read(), 'constant': config.RUN"
    of_work = f"effects.observe(item, {{'module': {readings('work')}, {others}}})"
    modules["work"] += f"""import backend, config, effects
def plain(item): return {of_work}
@backend.remote
def task(item): return {of_work}
@backend.remote
class Actor:
    def call(self, item): return {of_work}
"""
    of_main = (
        f"effects.observe(item, {{'script': {readings('main')}, 'module': {readings('work', 'work.')}, {others}}})"
    )
    main = f"""import glob, json, logging, os, re, sys, tempfile, types
import backend, config, effects, work
{definitions("main")}
def plain(item): return {of_main}
@backend.remote
def task(item): return {of_main}
@backend.remote
class Actor:
    def call(self, item): return {of_main}
{MAIN}"""

    def change():
        home = rng.choice(homes)
        name, (_, _, *changes) = rng.choice(variables[home])
        statement = rng.choice(changes).replace("#", str(rng.randrange(2, 1000)))
        if home == "main" or rng.random() < 0.5:
            return statement.replace("@", name if home == "main" else f"{home}.{name}")
        function = f"change{len(modules[home])}"
        modules[home] += f"def {function}():\n    global {name}\n    {statement.replace('@', name)}\n"
        return f"{home}.{function}()"

    interfaces = rng.sample(INTERFACES, len(INTERFACES)) + rng.sample(INTERFACES[:4], 2)
    for stage, interface in enumerate(interfaces):
        lines = [change() for _ in range(4)]
        lines += [line.replace("#", str(rng.randrange(100))) for line in rng.sample(PROCESS_CHANGES, rng.randint(1, 2))]
        prefix = "work." if interface.startswith("module") else ""
        function = {"task": "task", "actor": "Actor"}.get(interface.split()[-1], "plain")
        lines.append(f"report({stage}, {interface!r}, {prefix}{function}, {prefix}plain)")
        main += "".join(f"    {line}\n" for line in lines)
    texts = modules | {"main": main, "backend": BACKEND, "effects": EFFECTS}
    return {f"{name}.py": text for name, text in texts.items()}
