"""A node's resources, and each worker's allocation. Amounts are integers, in units of 1/10,000.

While a task is blocked, other tasks may use all of its resources except GPUs. The task can resume at any time, so a
resource may be oversubscribed for a while. No new allocation of that resource is made until enough of it is free again.

A *bundle* of a placement group is an allocation from which tasks make their own allocations. Each resource of a bundle
has two names (_core/shapes.py): a name specific to the bundle, and a wildcard name for any bundle of the group. A task
that requests either name is assigned to one bundle and charged under both names. As a result, nothing is allocated
twice, and the group's free amount is always the sum of the free amounts of its bundles.
"""

from zmesh._base.dataclass import dataclass, field
from zmesh._core.records import BUNDLE_TASKS_MAX
from zmesh._core.scheduling.labels import amount_of, is_label_selector, label_text
from zmesh._core.shapes import BUNDLE, amount_text, bundle_names, group_of, in_group
from zmesh._wire.constraints import is_constraint
from zmesh._wire.messages import UNIT, Shape

SHARES_MAX = 12  # up to this many requests for a fraction of a GPU are assigned to GPUs by exhaustive search


class Gpus:
    """How much of each GPU is free, by index."""

    def __init__(self, free: dict[int, int]) -> None:
        self.free = free

    def choose(self, amount: int) -> list[int] | None:
        """Return the indices of the GPUs that can provide the given amount, or None if not enough is free."""
        if not amount:
            return []
        if amount < UNIT:
            # Pick the fullest GPU that still has room, which leaves unused GPUs for tasks that need a whole one.
            fitting = [index for index, free in self.free.items() if free >= amount]
            return [min(fitting, key=lambda index: self.free[index])] if fitting else None
        whole = [index for index, free in self.free.items() if free == UNIT][: amount // UNIT]
        return whole if len(whole) == amount // UNIT else None

    def move(self, gpus: list[int], amount: int) -> None:
        """Add `amount` to the free capacity of these GPUs. A positive amount releases, and a negative one allocates."""
        for index in gpus:
            self.free[index] += max(-UNIT, min(UNIT, amount))


def assign_gpus(fractions: tuple[int, ...], count: int) -> tuple[int, ...] | None:
    """Assign each fractional request to one of `count` unused GPUs, or return None if they do not fit.

    The search takes exponential time.
    """
    free = [UNIT] * min(count, len(fractions))

    def assign(at: int) -> tuple[int, ...] | None:
        if at == len(fractions):
            return ()
        for gpu, available in enumerate(free):
            # GPUs with the same free amount are interchangeable, so try only the first of them.
            if available >= fractions[at] and free.index(available) == gpu:
                free[gpu] -= fractions[at]
                rest = assign(at + 1)
                free[gpu] = available
                if rest is not None:
                    return (gpu, *rest)
        return None

    return assign(0)


@dataclass(slots=True)
class Allocation:
    """The resources allocated to one worker or bundle.

    `gpus` lists the device indices. For a fraction of a GPU, the list contains one index.
    """

    # The amounts charged. Each resource of a bundle appears twice: under the bundle-specific name and under the group's
    # wildcard name.
    shape: Shape
    gpus: list[int] = field(default_factory=list)
    blocked: bool = False
    bundle: "Bundle | None" = None  # the bundle that these resources were allocated from, if any


@dataclass(slots=True, eq=False)
class Bundle:
    """A placement group bundle that is reserved on this node."""

    group: bytes
    index: int
    held: Allocation  # the node's resources that are reserved for this bundle
    gpus: Gpus
    open: bool = False  # whether tasks may run in this bundle
    users: int = 0  # number of active allocations from this bundle

    def names(self, base: str) -> tuple[str, str]:
        """Return a resource's name in this bundle, and its wildcard name for any bundle of the group."""
        return bundle_names(self.group, self.index, base)

    @property
    def amounts(self) -> Shape:
        """The bundle's total resources."""
        return self.held.shape | {BUNDLE: BUNDLE_TASKS_MAX}


class Resources:
    """The resource accounting of one node."""

    def __init__(self, total: Shape) -> None:
        self.total = dict(total)  # unlike `available`, this has no entries for placement group bundles
        self.available = dict(total)
        self.held: Shape = {}  # the part of the total that is reserved for bundles
        self.bundles: dict[tuple[bytes, int], Bundle] = {}
        self._groups: dict[bytes, dict[int, Bundle]] = {}  # `bundles`, indexed by group
        self._gpus = Gpus(dict.fromkeys(range(total.get("GPU", 0) // UNIT), UNIT))

    def missing(self, shape: Shape) -> str | None:
        """Return the reason why a resource shape is infeasible on this node, or None if it is feasible.

        Bundle resources are skipped, because the placement group's coordinator checks them.
        """
        for name, amount in shape.items():
            if amount > amount_of(name, self.total) and not in_group(name):
                if label := label_text(name):
                    return (
                        f"it needs a node with {label}, and the node does not match: use `zmesh up --label KEY=VALUE`"
                    )
                needs, has = amount_text(name, amount), amount_text(name, self.total.get(name, 0))
                return f"it needs {needs}, and the node has {has} in total: {_advice_for_more(name, amount)}"
        return None

    @staticmethod
    def count(shape: Shape, free: Shape) -> int:
        """Return how many requests of the given resource shape fit into the given free resources."""
        return min((amount_of(name, free) // amount for name, amount in shape.items() if amount), default=1)

    def free(self, name: str) -> int:
        """Return how much of one resource is free."""
        return amount_of(name, self.available)

    def fits(self, shape: Shape, reserved: Shape | None = None) -> bool:
        """Whether a request can be allocated now without using the resources in `reserved`."""
        aside = reserved or {}
        for name, amount in shape.items():
            if amount and amount > self.free(name) - aside.get(name, 0):
                return False
        return self._choose(shape) is not None

    def capacity_for(self, shape: Shape, reserved: Shape, limit: int) -> int:
        """Return how many requests of this shape fit into the free, unreserved resources, but no more than `limit`."""
        count = limit
        for name, amount in shape.items():
            if amount and count > 0:
                count = min(count, (self.free(name) - reserved.get(name, 0)) // amount)
        return count if count > 0 and self._choose(shape) is not None else 0

    def gpus_for(self, shape: Shape) -> list[int]:
        """Return the GPUs that a resource request would get now. The request must fit."""
        chosen = self._choose(shape)
        assert chosen is not None
        _, gpus = chosen
        return gpus

    def _choose(self, shape: Shape) -> tuple[Bundle | None, list[int]] | None:
        """Return the bundle and the GPUs that would serve a resource request, or None if it does not fit."""
        inside = {name: amount for name, amount in shape.items() if amount and in_group(name)}
        if not inside:
            gpus = self._gpus.choose(shape.get("GPU", 0))
            return None if gpus is None else (None, gpus)
        best: tuple[Bundle, list[int]] | None = None
        least_left = 0
        for bundle in self._groups.get(group_of(inside), {}).values():
            bundle_gpus = self._gpus_in(bundle, inside) if bundle.open else None
            if bundle_gpus is not None:
                # Pick the fullest bundle that still has room, which leaves emptier bundles for larger tasks.
                left = sum(self.available[name] for name, _ in map(bundle.names, bundle.amounts))
                if best is None or left < least_left:
                    best, least_left = (bundle, bundle_gpus), left
        return best

    def _gpus_in(self, bundle: Bundle, inside: Shape) -> list[int] | None:
        """Return the GPUs that a request would get in a bundle.

        Return None if the request is for another bundle or does not fit.
        """
        gpus: list[int] | None = []
        for name, amount in inside.items():
            base = name.partition("@")[0]
            bundle_name, wildcard_name = bundle.names(base)
            if name not in (bundle_name, wildcard_name) or amount > self.available.get(bundle_name, 0):
                return None
            if base == "GPU":
                gpus = bundle.gpus.choose(amount)
        return gpus

    def allocate(self, shape: Shape) -> Allocation:
        """Allocate the resources in `shape`, which must fit."""
        chosen = self._choose(shape)
        assert chosen is not None
        bundle, gpus = chosen
        charged = {name: amount for name, amount in shape.items() if not is_label_selector(name)}
        if bundle is not None:
            bundle.users += 1
            charged = {name: amount for name, amount in shape.items() if not in_group(name)}
            for name, amount in shape.items():
                if in_group(name):
                    charged |= dict.fromkeys(bundle.names(name.partition("@")[0]), amount)
        allocation = Allocation(charged, gpus, bundle=bundle)
        self._move(allocation, -1, gpu=False)
        self._move(allocation, -1, gpu=True)
        return allocation

    def _move(self, allocation: Allocation, sign: int, *, gpu: bool) -> None:
        """Subtract an allocation from the available resources (`sign` is -1), or add it back (`sign` is 1).

        If `gpu` is true, update only the GPUs. Otherwise, update all resources except the GPUs.
        """
        bundle = allocation.bundle
        gone = bundle is not None and not bundle.open
        for name, amount in allocation.shape.items():
            if _is_gpu(name) == gpu and not (gone and in_group(name)):
                self.available[name] += sign * amount
        if gpu and allocation.gpus:
            amount = max(amount for name, amount in allocation.shape.items() if _is_gpu(name))
            (self._gpus if bundle is None else bundle.gpus).move(allocation.gpus, sign * amount)

    def block(self, allocation: Allocation) -> None:
        """Let other tasks use a blocked task's resources, except its GPUs."""
        if not allocation.blocked:
            allocation.blocked = True
            self._move(allocation, 1, gpu=False)

    def unblock(self, allocation: Allocation) -> None:
        """Reallocate a resuming task's resources, even if that oversubscribes the node."""
        if allocation.blocked:
            allocation.blocked = False
            self._move(allocation, -1, gpu=False)

    def reduce(self, allocation: Allocation, shape: Shape) -> None:
        """Permanently release part of an allocation. GPUs stay allocated."""
        bundle = allocation.bundle
        for name, amount in shape.items():
            part = min(amount, allocation.shape.get(name, 0)) if not _is_gpu(name) else 0
            if not part:
                continue
            charged = bundle.names(name.partition("@")[0]) if bundle is not None and in_group(name) else (name,)
            for bundle_name in charged:
                allocation.shape[bundle_name] -= part
                if not allocation.blocked and not (in_group(bundle_name) and bundle is not None and not bundle.open):
                    self.available[bundle_name] += part

    def release(self, allocation: Allocation) -> None:
        """Release all resources of an allocation."""
        self.block(allocation)
        self._move(allocation, 1, gpu=True)
        bundle, allocation.bundle = allocation.bundle, None
        allocation.shape = {}
        allocation.gpus = []
        if bundle is not None:
            bundle.users -= 1
            self._release_if_unused(bundle)

    def grow(self, shape: Shape) -> None:
        """Increase the node's resources until a request fits. Used in local mode; constraints are not added."""
        for name, amount in shape.items():
            lack = amount - self.free(name)
            if lack > 0 and not (in_group(name) or is_constraint(name)):
                self.total[name] = self.total.get(name, 0) + lack
                self.available[name] = self.available.get(name, 0) + lack
        while self._gpus.choose(shape.get("GPU", 0)) is None:
            self._gpus.free[len(self._gpus.free)] = UNIT

    # Bundles.

    def fits_unreserved(self, shape: Shape) -> bool:
        """Whether a request fits in the resources that bundles have not reserved, ignoring running tasks."""
        return all(amount <= self.total.get(name, 0) - self.held.get(name, 0) for name, amount in shape.items())

    def hold(self, group: bytes, shapes: dict[int, Shape]) -> bool:
        """Reserve either all of the given bundles or none of them, and return whether they were reserved.

        `shapes` maps each bundle's index to its resources.
        """
        if self._hold(group, shapes):
            return True
        shared = any(0 < shape.get("GPU", 0) < UNIT for shape in shapes.values())
        return shared and self._hold(group, {index: shapes[index] for index in self._by_gpu(shapes)})

    def _by_gpu(self, shapes: dict[int, Shape]) -> list[int]:
        """Return the bundle indices ordered to avoid GPU fragmentation: bundles that can share a GPU are adjacent."""
        amounts = {index: shape.get("GPU", 0) for index, shape in shapes.items()}
        order = sorted(amounts, key=lambda index: -amounts[index])
        shared = [index for index in order if 0 < amounts[index] < UNIT]
        count = len(self._gpus.free) - sum(amount // UNIT for amount in amounts.values())
        assignment = (
            assign_gpus(tuple(amounts[index] for index in shared), count) if len(shared) <= SHARES_MAX else None
        )
        gpus = dict(zip(shared, assignment or (), strict=False))
        return sorted(order, key=lambda index: gpus.get(index, -1))

    def _hold(self, group: bytes, shapes: dict[int, Shape]) -> bool:
        created: list[Bundle] = []
        for index, shape in shapes.items():
            if (group, index) in self.bundles or not self.fits(shape):
                for bundle in created:
                    self.drop(group, bundle.index)
                return False
            held = self.allocate(shape)
            gpus = Gpus({gpu: min(UNIT, shape["GPU"]) for gpu in held.gpus})
            created.append(Bundle(group, index, held, gpus))
            self.bundles[group, index] = self._groups.setdefault(group, {})[index] = created[-1]
            for name, amount in held.shape.items():
                self.held[name] = self.held.get(name, 0) + amount
        return True

    def open(self, group: bytes, index: int) -> None:
        """Let tasks run in a reserved bundle."""
        bundle = self.bundles[group, index]
        bundle.open = True
        for base, amount in bundle.amounts.items():
            bundle_name, wildcard_name = bundle.names(base)
            self.available[bundle_name] = amount
            self.available[wildcard_name] = self.available.get(wildcard_name, 0) + amount

    def drop(self, group: bytes, index: int) -> Bundle:
        """Remove a bundle. It accepts no new tasks, and its resources are released when its tasks finish."""
        bundle = self.bundles.pop((group, index))
        others = self._groups[group]
        del others[index]
        if not others:
            del self._groups[group]
        if bundle.open:
            bundle.open = False
            for base in bundle.amounts:
                bundle_name, wildcard_name = bundle.names(base)
                self.available[wildcard_name] -= self.available.pop(bundle_name)
                if not any(other.open and base in other.amounts for other in others.values()):
                    del self.available[wildcard_name]
        self._release_if_unused(bundle)
        return bundle

    def _release_if_unused(self, bundle: Bundle) -> None:
        """Return a removed bundle's resources to the node, once no task runs in the bundle."""
        if bundle.users or self.bundles.get((bundle.group, bundle.index)) is bundle:
            return
        for name, amount in bundle.held.shape.items():
            self.held[name] -= amount
            if not self.held[name]:
                del self.held[name]
        self.release(bundle.held)

    def check(self) -> None:
        """Assert that the internal state is consistent. Used by tests and the simulator."""
        sums: Shape = {}
        for bundle in self._open():
            for base, amount in bundle.amounts.items():
                bundle_name, wildcard_name = bundle.names(base)
                assert self.available[bundle_name] <= amount, (bundle_name, self.available[bundle_name])
                sums[wildcard_name] = sums.get(wildcard_name, 0) + self.available[bundle_name]
        for name, amount in self.available.items():
            if not in_group(name):
                assert amount <= self.total[name] - self.held.get(name, 0), (name, amount)
            elif ":" not in name:
                assert amount == sums[name], (name, amount)
        for gpus in (self._gpus, *(bundle.gpus for bundle in self.bundles.values())):
            assert all(0 <= free <= UNIT for free in gpus.free.values()), gpus.free

    def _open(self) -> list[Bundle]:
        return [bundle for bundle in self.bundles.values() if bundle.open]


def _advice_for_more(name: str, amount: int) -> str:
    """Return advice on how to start a node with this amount of a resource."""
    number = -(-amount // UNIT)
    if name == "memory":
        return (
            "request less. A node of `zmesh up` has its host's memory, or its --memory-limit if that is lower; a "
            f"program's own node can declare more with zmesh.init(memory={number})"
        )
    if name == "CPU":
        return f"start it with more: zmesh.init(num_cpus={number}), or zmesh up --num-cpus {number}"
    if name == "GPU":
        return (
            "request fewer, or use a host with more. If this host has more, check CUDA_VISIBLE_DEVICES, and start the "
            f"node with zmesh.init(num_gpus={number}), or zmesh up --num-gpus {number}"
        )
    wanted = f'{{"{name}": {number}}}'
    return f"start it with more: zmesh.init(resources={wanted}), or zmesh up --resources '{wanted}'"


def _is_gpu(name: str) -> bool:
    return name == "GPU" or name.startswith("GPU@")
