"""What crosses the links between hosts, and that values which travel only once still arrive unchanged."""

import pytest

from tests.hosts.cluster import Cluster
from tests.hosts.namespaces import why_not

pytestmark = [pytest.mark.slow, pytest.mark.skipif(bool(why_not()), reason=why_not() or "namespaces are permitted")]

PROGRAM = """
import hashlib, pickle, random
def through_driver():
    row = next(line for line in open("/proc/net/dev") if "eth0" in line).split(":")[1].split()
    return (int(row[0]) + int(row[8])) / 1e6
def noise(megabytes):
    return np.random.default_rng().integers(0, 2**63, int(megabytes * 125_000))
def on(host):
    return {"resources": {f"h{host}": 1}}
zmesh.get([where.options(**on(n)).remote() for n in (1, 2)])
work_on(2, 1)
before = through_driver()
"""


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3, cpus=2) as cluster:
        cluster.up(0, None, "--num-cpus", "0")
        for host in (1, 2):
            cluster.hosts.throttle(host, 10e6)
            cluster.up(host, 0, "--resources", f'{{"h{host}": 9}}')
        cluster.await_members(0, 3)
        yield cluster


def megabytes_through_driver(cluster, code):
    return cluster.ask(0, f"{PROGRAM}{code}\nprint(through_driver() - before)", seconds=120)


@pytest.mark.parametrize(
    "code",
    [
        "x = noise(2); f = zmesh.remote(lambda: time.sleep(0.1) or x[0])\nfound = [f.remote() for _ in range(12)]",
        "x = noise(2); f = zmesh.remote(lambda n, x: x[0])\nfound = [f.remote(n, x) for n in range(12)]",
        "x = noise(1.5).tolist(); f = zmesh.remote(lambda n, x: x[0])\nfound = [f.remote(n, x) for n in range(12)]",
        "x = noise(0.06); r = zmesh.put(x); f = zmesh.remote(lambda x: x[0])\nfound = map(f.remote, [r] * 200)",
    ],
    ids=["captured", "array by value", "list by value", "small ref"],
)
def test_a_value_that_many_tasks_need_leaves_the_driver_once(cluster, code):
    assert megabytes_through_driver(cluster, f"{code}\nassert set(zmesh.get([*found])) == {{x[0]}}") < 3


POOLS = """
import joblib, zmesh.util.joblib, zmesh.util.multiprocessing
zmesh.util.joblib.register_ray()
x = noise(2)
def first(n, x):
    return time.sleep(0.05) or x[0]
"""


@pytest.mark.parametrize(
    "call",
    [
        "zmesh.Executor().map(first, range(24), [x] * 24)",
        "zmesh.util.multiprocessing.Pool(4).starmap(first, [(n, x) for n in range(24)], 1)",
        "joblib.Parallel(4, backend='ray')(joblib.delayed(first)(n, x) for n in range(24))",
    ],
    ids=["Executor", "Pool", "joblib"],
)
def test_pools_send_a_repeated_argument_at_most_twice(cluster, call):
    """It is kept only once it has been repeated, and the first call may have ended by then."""
    assert megabytes_through_driver(cluster, f"{POOLS}assert list({call}) == [x[0]] * 24") < 5


def test_a_pool_sends_a_global_array_at_most_once_to_each_host_however_often_other_variables_change(cluster):
    code = """
x = noise(4)
def read(n):
    return time.sleep(0.05) or x[step]
with zmesh.Executor() as executor:
    for step in range(5):
        assert list(executor.map(read, range(8))) == [x[step]] * 8
"""
    assert megabytes_through_driver(cluster, code) < 9


def test_threads_that_pass_the_same_argument_at_once_send_it_once(cluster):
    code = """
import concurrent.futures, threading
x, barrier = noise(8), threading.Barrier(8)
first = zmesh.remote(lambda n, x: x[0]).options(**on(1))
zmesh.get(first.remote(0, [0]))
def call(n):
    barrier.wait()
    return first.remote(n, x)
assert zmesh.get(list(concurrent.futures.ThreadPoolExecutor(8).map(call, range(8)))) == [x[0]] * 8
"""
    assert megabytes_through_driver(cluster, code) < 12


def test_a_host_keeps_the_arguments_of_a_finished_call_for_calls_that_repeat_them(cluster):
    code = """
x, first = noise(2), zmesh.remote(lambda x, earlier: time.sleep(0.5) or x[0]).options(**on(1))
assert zmesh.get(first.remote(x, first.remote(x, None))) == x[0]
"""
    assert megabytes_through_driver(cluster, code) < 3


def test_tasks_and_actors_run_where_their_inputs_are_and_explain_names_a_transfer(cluster):
    code = """
shards = {n: zmesh.remote(noise).options(**on(n)).remote(30) for n in (1, 2)}
zmesh.wait(list(shards.values()), num_returns=2)
host = lambda *inputs: os.uname().nodename
moving = zmesh.remote(host).options(**on(1)).remote(zmesh.put(noise(20)))
while "network" not in (text := str(zmesh.explain(moving))) and not zmesh.wait([moving], timeout=0.05)[0]:
    pass
zmesh.get(moving)
class Holder:
    def __init__(self, shard): pass
    def host(self): return host()
found = []
for shard in shards.values():
    found += zmesh.get([zmesh.remote(host).remote(shard), zmesh.remote(host).remote([shard])])
    found.append(zmesh.get(zmesh.remote(Holder).remote(shard).host.remote()))
print(json.dumps([found, text]))
"""
    found, text = cluster.ask(0, PROGRAM + code, seconds=120)
    assert found == ["host-1"] * 3 + ["host-2"] * 3
    assert all(word in text for word in ("waits for the network", "20.0 MB from", "host-0", "host-1", "object"))


CALLS = """
rng = random.Random(SEED)
def array():
    data = np.zeros(rng.choice([10, 200, 3000, 40_000]), rng.choice(["i8", "f4"]))
    data[rng.randrange(3)] = rng.randrange(2)  # many are equal, or differ in one place
    data.flags.writeable = rng.random() < 0.8
    return data
makers = [array, array, lambda: bytes(300_000), lambda: list(range(30_000)), lambda: {n: array() for n in range(9)}]
pool = [rng.choice(makers)() for _ in range(6)]
def describe(args, kwargs, changes):
    '''Return a digest of each argument. Changing each array after it is read reveals which ones share memory.'''
    values = [*args, *kwargs.values()]
    found = []
    for value in (one for value in values for one in (value.values() if type(value) is dict else [value])):
        found.append(hashlib.md5(value.tobytes() if type(value) is np.ndarray else repr(value).encode()).hexdigest())
        if type(value) is np.ndarray and changes:
            value += 1
    return found
def in_this_process(args, kwargs):
    copies = {}
    def copied(value):
        if type(value) is dict:
            return {key: copied(one) for key, one in value.items()}
        return copies.setdefault(id(value), value.copy()) if type(value) is np.ndarray else value
    return describe([*map(copied, args)], copied(kwargs), True)
task = zmesh.remote(lambda *args, **kwargs: describe(args, kwargs, True))
class Reader:
    def read(self, *args, **kwargs): return describe(args, kwargs, True)
actor, calls = zmesh.remote(Reader).remote(), []
for number in range(150):
    target = rng.choice(pool)
    if rng.random() < 0.3 and type(target) in (list, np.ndarray) and (type(target) is list or target.flags.writeable):
        target[rng.randrange(len(target))] += 1
    elif rng.random() < 0.1:
        pool[rng.randrange(len(pool))] = rng.choice(makers)()
    args = [number * rng.choice([1, 10**6]), *rng.choices(pool, k=rng.randrange(1, 4)), "x" * rng.randrange(3)]
    kwargs = {"more": rng.choice(pool)} if rng.random() < 0.3 else {}
    sent = [zmesh.put(one) if type(one) is list and rng.random() < 0.2 else one for one in args]
    calls.append((rng.choice([task, actor.read]).remote(*sent, **kwargs), in_this_process(args, kwargs)))
    if rng.random() < 0.2:
        zmesh.get(calls[-1][0])
from zmesh._runtime.session import session
shared = len(session.current().values.repeated._held)
print(json.dumps([[n for n, (ref, expected) in enumerate(calls) if zmesh.get(ref) != expected], shared]))
"""


@pytest.mark.parametrize("seed", range(3))
def test_random_calls_that_repeat_and_change_their_arguments_see_what_a_copy_would(cluster, seed):
    wrong, shared = cluster.ask(0, PROGRAM + CALLS.replace("SEED", str(seed)), seconds=120)
    assert wrong == []
    assert shared


def test_the_overview_names_the_link_for_which_workers_wait(cluster):
    code = """
from zmesh.watch.watch import Watch
watch = Watch()
moving = zmesh.remote(len).options(**on(1)).remote(zmesh.put(noise(80)))
now = watch.now()
def shows_transfer():  # the time spent may include an earlier test's transfer
    has_spent = any(part["kind"] == "copy" for part in now["spent"]["parts"])
    return has_spent and any(wait["what"] == "the network" for wait in now["waits"])
while not shows_transfer():
    assert not zmesh.wait([moving], timeout=0.2)[0]
    now = watch.now()
print(json.dumps(now["waits"]))
"""
    (wait,) = cluster.ask(0, PROGRAM + code, seconds=120)
    assert (wait["count"], wait["what"]) == (1, "the network")
    assert "80.0 MB from host-0 to host-1 (object " in wait["why"]


SHARDS = """
import zmesh.data
def widen(batch):
    time.sleep(0.3)
    return {"id": batch["id"], "x": np.random.default_rng().integers(0, 2**63, (len(batch["id"]), 250))}
dataset = zmesh.data.range(8001, override_num_blocks=8).map_batches(widen, batch_size=None).materialize()
class Reader:
    def read(self, shard):
        before = through_driver()  # on this host
        ids = [int(one) for batch in shard.iter_batches() for one in batch["id"]]
        return ids, through_driver() - before
readers = [zmesh.remote(Reader).options(**on(n)).remote() for n in (1, 2)]
shards = dataset.METHOD
print(json.dumps(zmesh.get([reader.read.remote(shard) for reader, shard in zip(readers, shards)])))
"""


@pytest.mark.parametrize(
    ("method", "megabytes_max"),
    [
        ("split(2, equal=True, locality_hints=readers)", 7),
        ("streaming_split(2, equal=True, locality_hints=readers)", 7),
        ("streaming_split(2, equal=True)", 11),
    ],
)
def test_a_reader_of_a_shard_fetches_no_rows_of_other_shards(cluster, method, megabytes_max):
    """The dataset has 16 MB. Without the cut at the source, all of it would cross the link."""
    (first, megabytes), (second, _) = cluster.ask(0, PROGRAM + SHARDS.replace("METHOD", method), seconds=200)
    assert len(first) == len(second) == len({*first, *second}) / 2 == 4000
    assert megabytes < megabytes_max


TRAINING = """
from zmesh import train
def loop():
    before = through_driver()  # on this host
    ids = [int(one) for batch in train.get_dataset_shard("rows").iter_batches() for one in batch["id"]]
    found = ids, through_driver() - before
    train.collective.barrier()
    return found
zmesh.data.DataContext.get_current().execution_options.preserve_order = IS_ORDERED
scaling = train.ScalingConfig(num_workers=2, placement_strategy="STRICT_SPREAD")
trainer = train.DataParallelTrainer(loop, scaling_config=scaling, datasets={"rows": dataset})
print(json.dumps(trainer.fit().return_value))
"""
BLOCKS = """
import zmesh.data, pyarrow as pa
def block(number):
    ids = np.arange(50_000) + 50_000 * number
    return pa.table({"id": ids, "x": noise(0.4), "y": noise(0.4), "z": noise(0.4)})
refs = [zmesh.remote(block).options(**on(1 + number % 2)).remote(number) for number in range(8)]
dataset = zmesh.data.from_arrow_refs(refs).materialize()
"""


def test_ranks_get_the_blocks_of_their_hosts_if_the_order_is_free(cluster):
    ids, megabytes = cluster.ask(0, PROGRAM + BLOCKS + TRAINING.replace("IS_ORDERED", "False"), seconds=200)
    assert len(set(ids)) == 200_000
    assert len({one // 50_000 % 2 for one in ids}) == 1
    assert megabytes < 1


def test_the_rows_of_a_rank_do_not_depend_on_the_hosts_by_default(cluster):
    ids, _ = cluster.ask(0, PROGRAM + BLOCKS + TRAINING.replace("IS_ORDERED", "True"), seconds=200)
    assert ids == [one for one in range(400_000) if one % 50_000 < 25_000]


JOIN = """
import zmesh.data, pyarrow as pa
def table(ids, name):
    return pa.table({"id": ids, name: noise(len(ids) / 125_000)})
def dataset(name, keys):
    refs = [zmesh.remote(table).options(**on(1 + n % 2)).remote(ids, name) for n, ids in enumerate(keys)]
    return zmesh.data.from_arrow_refs(refs).materialize()
from zmesh.data._engine.execution import settings
settings.PART_BYTES = 4 << 20  # smaller inputs are joined by one task
zmesh.data.DataContext.get_current().target_max_block_size = 4 << 20
meters = [zmesh.remote(through_driver).options(**on(n)) for n in (1, 2)]
def sent():
    return (through_driver() + sum(zmesh.get([meter.remote() for meter in meters]))) / 2  # both ends count a byte
for _ in range(2):  # the first lets the workers import their libraries
    large = dataset("x", [np.random.default_rng(n).integers(0, 62_500, 250_000) for n in range(8)])
    small = dataset("y", [np.arange(62_500)])
    before = sent()
    rows = large.join(small, "inner").materialize().count()
print(json.dumps([rows, sent() - before]))
"""


def test_a_join_sends_its_small_side_to_the_blocks_of_its_large_side(cluster):
    """One host lacks the small side, of 1 MB. An idle host may take one of the other side's eight blocks of 4 MB."""
    rows, megabytes = cluster.ask(0, PROGRAM + JOIN, seconds=200)
    assert rows == 2_000_000
    assert megabytes < 1 + 4


WEIGHTS = """
from zmesh import rl
config = rl.PPOConfig().environment("CartPole-v1").env_runners(num_env_runners=4, num_envs_per_env_runner=1)
config = config.training(train_batch_size=64, minibatch_size=64, num_epochs=1)
algo = config.rl_module(model_config={"fcnet_hiddens": [512, 512]}).build()
algo.train()
before = through_driver()
for _ in range(3):
    algo.train()
print(json.dumps([len(pickle.dumps(algo._learner.policy())) / 1e6, (through_driver() - before) / 3]))
algo.stop()
"""


def test_the_weights_of_an_update_leave_the_learner_once(cluster):
    """Two hosts have two runners each, and one host passes the weights on to the other."""
    pytest.importorskip("gymnasium", reason="in the extra `rl`")
    weights, megabytes = cluster.ask(0, PROGRAM + WEIGHTS, seconds=200)
    assert weights > 1
    assert 0.8 * weights < megabytes < 1.5 * weights


POOL_INPUTS = """
import zmesh.util.multiprocessing
make = zmesh.remote(lambda: (os.uname().nodename, noise(20)))
def is_near(shard, seconds=0.02):
    time.sleep(seconds)
    return (zmesh.get(shard) if isinstance(shard, zmesh.ObjectRef) else shard)[0] == os.uname().nodename
zmesh.get([zmesh.remote(len).options(**on(n)).remote(zmesh.put(noise(3))) for n in (1, 2)])  # measures the links
def shards(*hosts):
    refs = [make.options(**on(host)).remote() for host in hosts]
    zmesh.wait(refs, num_returns=len(refs), fetch_local=False)
    return refs
"""


@pytest.mark.parametrize(
    "call",
    [
        "zmesh.Executor().map(is_near, shards(1, 1, 1, 2, 1, 2, 2, 2))",
        "zmesh.util.multiprocessing.Pool().starmap(is_near, zip(shards(2, 2, 2, 1, 2, 1, 1, 1)), 1)",
        "zmesh.util.multiprocessing.Pool().map(is_near, shards(2, 2, 2, 2, 2, 2, 1, 1), 1)",
        "zmesh.Executor().submit(is_near, shard=shard).result() for shard in shards(1, 1, 1, 2, 1, 2, 2, 2)",
    ],
    ids=["Executor", "Pool.starmap", "Pool.map", "single calls"],
)
def test_the_calls_of_a_pool_run_where_their_inputs_are(cluster, call):
    assert cluster.ask(0, f"{PROGRAM}{POOL_INPUTS}print(sum({call}))", seconds=120) == 8


def test_calls_of_a_pool_that_wait_for_each_other_run_together_although_one_host_has_their_inputs(cluster):
    code = """
from zmesh.util.barrier import Barrier
from zmesh._parallel.actors import locality
locality.is_immutable = lambda arguments: True  # so that these calls wait for a nearer worker
def meet(shard, barrier):
    return barrier.wait()
barriers = [Barrier(4)] * 4 + [Barrier(4)] * 4
with zmesh.Executor() as executor:
    calls = [executor.submit(meet, *pair) for pair in zip(shards(1, 1, 1, 2, 2, 2, 1, 2), barriers)]
print(json.dumps([sorted(call.result() for call in calls[at : at + 4]) for at in (0, 4)]))
"""
    assert cluster.ask(0, PROGRAM + POOL_INPUTS + code, seconds=120) == [[0, 1, 2, 3]] * 2


def test_a_pool_continues_after_a_call_with_a_remote_input_is_cancelled(cluster):
    code = """
(shard,), executor = shards(1), zmesh.Executor(1)
executor.submit(time.sleep, 1)
assert executor.submit(is_near, shard).cancel()
print(executor.submit(abs, -1).result())
"""
    assert cluster.ask(0, PROGRAM + POOL_INPUTS + code) == 1


# Both workers of the host with the shard are busy, and moving the shard seems to take very long.
BUSY_HOME = """
from zmesh._parallel.actors import locality
locality.Inputs.delay_s = lambda self, node: 0 if node == getattr(self, 'home', node) else 1000
locality.WAIT_MAX_S = 1000
executor, (shard, *others) = zmesh.Executor(), shards(1, 1, 1)
blockers = [executor.submit(is_near, other, 1000) for other in others]
while not all(call.running() for call in blockers):
    time.sleep(0.01)
"""


@pytest.mark.parametrize("stop", ["kill_workers()", "shutdown(wait=False, cancel_futures=True)"])
def test_a_call_that_waits_for_a_worker_near_its_input_is_cancelled_with_its_pool(cluster, stop):
    code = f"""
import concurrent.futures
call = executor.submit(is_near, shard)
while not executor._engines.all[0].dispatcher.waiting:
    time.sleep(0.01)
executor.{stop}
concurrent.futures.wait([call])
executor.kill_workers()
print(json.dumps([call.cancelled(), *(type(blocker.exception()).__name__ for blocker in blockers)]))
"""
    assert cluster.ask(0, PROGRAM + POOL_INPUTS + BUSY_HOME + code) == [True, *["BrokenProcessPool"] * 2]


def test_shutdown_spares_a_requeued_call_that_waits_for_a_worker_near_its_input(cluster):
    code = """
results = executor.map(is_near, [shard])
while not executor._engines.all[0].dispatcher.waiting:
    time.sleep(0.01)
executor._engines.all[0].dispatcher.waiting[0].call.begin()  # as before it was withdrawn from a batch
executor.shutdown(wait=False, cancel_futures=True)
executor._engines.all[0].dispatcher.waiting[0].inputs.wait_max_s = 0
try:
    print(json.dumps(list(results)))
finally:
    executor.kill_workers()
"""
    assert cluster.ask(0, PROGRAM + POOL_INPUTS + BUSY_HOME + code) == [False]


@pytest.mark.parametrize(
    ("argument", "limit_s"),
    [("[]", 1000), ("(is_near,)", 1000), ("()", 0.3)],
    ids=["with a mutable argument", "with a function as argument", "after the longest wait"],
)
def test_a_call_takes_a_free_worker_far_from_its_input(cluster, argument, limit_s):
    code = f"""
locality.WAIT_MAX_S = {limit_s}
print(json.dumps(executor.submit(lambda shard, _: is_near(shard), shard, {argument}).result()))
executor.kill_workers()
"""
    assert cluster.ask(0, PROGRAM + POOL_INPUTS + BUSY_HOME + code) is False


def test_a_ref_beyond_the_search_for_a_calls_inputs_is_still_readable(cluster):
    code = """
late, deep = (None,) * locality.ITEMS_MAX + (shard,), (((shard,),),)
calls = [executor.submit(lambda x: is_near(x[-1]), late), executor.submit(lambda x: is_near(*x[0][0]), deep)]
print(json.dumps([call.result() for call in calls]))
executor.kill_workers()
"""
    assert cluster.ask(0, PROGRAM + POOL_INPUTS + BUSY_HOME + code) == [False, False]
