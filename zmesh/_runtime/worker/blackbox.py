"""Worker status records ("black boxes"): shared memory that tells the node which task each worker is running.

A worker fills in its record before it runs user code, and marks the task as finished afterwards. When a worker dies,
the node reads the record to learn which task was running. Before killing a worker, the node checks that the task is
still running. An actor counts as one task for its whole life, and also records the last call that it started. All
records are in one memory mapping, which is created before the first fork. The history of a worker's finished tasks is
kept separately (_runtime/monitoring/recorder.py).

The task record is protected by a sequence lock, because a worker could die or be suspended while holding a mutex. As
long as the worker is alive, no other process writes to the record. The record begins with a 32-bit *generation*. The
upper 30 bits count the worker's tasks. The lower two bits are the state: _EXECUTING, _FINISHED, or zero for "invalid".
The code assumes a little-endian CPU, so the state is in the first byte. To start a task, the worker:

1. sets the first byte to zero, which makes the record invalid;
2. writes the incremented counter and the other fields, leaving the state at zero;
3. writes the generation again, with the state _EXECUTING.

Step 1 must be separate because `Struct.pack_into` first clears its whole target, possibly starting at the end. Without
step 1, a reader could see cleared fields together with the previous task's generation. Finishing a task changes only
the state.

The node reads the generation, the other fields, and the generation again. It accepts the fields only if both readings
are equal and the state is not zero. Fields change only in step 2. If step 2 was in progress at the first reading, the
state was zero. If step 2 began between the readings, the second reading shows either a zero state or a later counter
value. (The counter repeats only after 2**30 tasks.) Accepted fields therefore all belong to one task. A worker that
dies between steps 1 and 3 leaves an invalid record. This is correct, because the worker was not running user code.

This reasoning assumes that the memory accesses of both processes take effect in program order. The code has no memory
barriers, but x86 preserves that order. On a weakly ordered CPU such as ARM, only a read after the worker's death is
guaranteed to be consistent. Such a read is safe because the node learns of the death through system calls, which happen
after all of the worker's writes.

The sequence lock does not cover an actor's last call (see `call_writer`) or the function name (see `label_writer`). A
name that is read while the worker changes functions may be torn, or belong to the next task.
"""

import mmap
import os
import struct
import weakref
from collections.abc import Callable, Sequence
from typing import NamedTuple

from zmesh import _system
from zmesh._base.dataclass import dataclass
from zmesh._runtime.monitoring.recorder import Recorders
from zmesh._wire.ids import PeerID

BOX_BYTES = 96
CALL_OFFSET = 64  # The offset, within a status record, of the sequence number and caller of an actor's last call.
LABEL_BYTES = 128  # space for the function's name, which is rewritten only when the worker changes functions
_BOX = struct.Struct("=IIQ16s16sd")  # generation, attempt, seq, owner, job, start time
_GENERATION = struct.Struct("=I")
_CALL = struct.Struct("=Q16s")
_READ_TRIES = 100
# Task states, stored in the lowest two bits of a record's first field. Zero means that the record is being written.
_EXECUTING = 1
_FINISHED = 2
_STATE_MASK = 3


@dataclass(slots=True)
class Box:
    """The contents of a worker's status record: its current or last task.

    The task is identified by its owner, sequence number and attempt. `start_s` is in monotonic time.
    """

    owner: PeerID
    seq: int
    attempt: int
    job: PeerID
    start_s: float
    finished: bool  # whether the task has finished
    caller: PeerID  # the process that made an actor's last call
    call: int  # the sequence number of an actor's last call, or 0 if there was none


class Label(NamedTuple):
    """The function that a worker is running or ran last."""

    function: str
    is_retryable: bool
    is_own_work: bool


class BlackBoxes:
    """The shared-memory status records of one node's workers.

    Args:
        descriptors: The file descriptors of existing records that were inherited across exec. By default, new records
            are created.
    """

    def __init__(self, slots: int, descriptors: Sequence[int] = ()) -> None:
        self.slots = slots
        size = (BOX_BYTES + LABEL_BYTES) * slots
        if descriptors:
            fd, recorders = descriptors
        else:
            fd, recorders = _system.memory_file("zmesh-boxes"), None
            os.ftruncate(fd, size)
        weakref.finalize(self, os.close, fd)
        self._memory = mmap.mmap(fd, size)
        self.recorders = Recorders(recorders)
        self.descriptors = (fd, self.recorders.fileno())

    def start_writer(self, slot: int) -> Callable[[PeerID, int, int, PeerID, float], None]:
        """Return the function that marks a task as running in a worker's status record.

        The worker calls that function before running user code. The arguments are (owner, sequence number, attempt,
        job, start time).
        """
        memory, offset = self._memory, slot * BOX_BYTES
        write_record, write_generation = _BOX.pack_into, _GENERATION.pack_into
        generation = _GENERATION.unpack_from(memory, offset)[0] & ~_STATE_MASK

        def enter(owner: PeerID, seq: int, attempt: int, job: PeerID, start_s: float) -> None:
            nonlocal generation
            generation = (generation + 4) & 0xFFFFFFFC
            memory[offset] = 0  # invalidate, write, then publish the record; see the module docstring
            write_record(memory, offset, generation, attempt, seq, owner, job, start_s)
            write_generation(memory, offset, generation | _EXECUTING)

        return enter

    def finish_writer(self, slot: int) -> Callable[[], None]:
        """Return the function that marks a worker's task as finished in its status record."""
        memory, offset = self._memory, slot * BOX_BYTES

        def leave() -> None:
            memory[offset] = memory[offset] & ~_STATE_MASK | _FINISHED

        return leave

    def call_writer(self, slot: int) -> Callable[[PeerID, int], None]:
        """Return a function that records the caller and sequence number of an actor call before the call runs.

        The node reads these fields after the actor's death, so they must be consistent even if the actor dies during a
        write. The sequence number is one aligned 64-bit word, which is set to 0 while the caller ID is being replaced.
        A sequence number is therefore never paired with the wrong caller.
        """
        offset = slot * BOX_BYTES + CALL_OFFSET
        words, memory = memoryview(self._memory).cast("Q"), self._memory
        last_caller = b""

        def begin(caller: PeerID, seq: int) -> None:
            nonlocal last_caller
            if caller != last_caller:
                words[offset // 8] = 0
                memory[offset + 8 : offset + 24] = last_caller = caller
            words[offset // 8] = seq

        return begin

    def label_writer(self, slot: int) -> Callable[[str, bool, bool], None]:
        """Return a callable that records the fields of a worker's Label.

        The worker updates this information whenever it switches functions.
        """
        memory, offset = self._memory, self._label_offset(slot)
        pack = struct.Struct(f"??{LABEL_BYTES - 2}p").pack  # the name is truncated, and preceded by its length

        def label(name: str, retryable: bool, is_own_work: bool) -> None:
            memory[offset : offset + LABEL_BYTES] = pack(retryable, is_own_work, name.encode("utf-8", "replace"))

        return label

    def _label_offset(self, slot: int) -> int:
        return BOX_BYTES * self.slots + LABEL_BYTES * slot

    def read(self, slot: int) -> Box | None:
        """Return the current or last task of the worker in a slot. The node may call this at any time.

        Return None if no task has started yet, if the worker died during a write, or if every attempt to read
        overlapped with a write.
        """
        offset = slot * BOX_BYTES
        for _ in range(_READ_TRIES):
            generation, attempt, seq, owner, job, start_s = _BOX.unpack_from(self._memory, offset)
            state = generation & _STATE_MASK
            if state and _GENERATION.unpack_from(self._memory, offset)[0] == generation:
                call, caller = _CALL.unpack_from(self._memory, offset + CALL_OFFSET)
                return Box(owner, seq, attempt, job, start_s, state == _FINISHED, caller if call else b"", call)
        return None

    def label(self, slot: int) -> Label:
        """Return a worker's current or last function. Called only by the node."""
        offset = self._label_offset(slot)
        retryable, is_own_work, length = self._memory[offset : offset + 3]
        name = self._memory[offset + 3 : offset + 3 + length].decode(errors="replace")
        return Label(name, bool(retryable), bool(is_own_work))

    def clear(self, slot: int) -> None:
        """Reset a status record that no live worker is using. Called only by the node."""
        offset = slot * BOX_BYTES
        self._memory[offset : offset + BOX_BYTES] = bytes(BOX_BYTES)
        self.recorders.begin(slot)
