"""The control loop of an experiment. It runs in the process that calls `fit`.

`Study` decides what to run. The controller performs the I/O: it starts slot actors, assigns trials to them, passes
their reports to the study, calls callbacks and saves progress to `study.db`.
"""

import os
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from math import ceil, inf
from typing import Any

from zmesh._api import cluster, internal
from zmesh._api import functions as api
from zmesh._api.failing_hosts import HostHealth
from zmesh._base import stamps
from zmesh._base.log import warn
from zmesh._runs.checkpoints import Checkpoint, remove_folder
from zmesh._runs.interrupt import DeferredInterrupt
from zmesh._runtime.session.object_ref import ObjectRef
from zmesh.actor import kill
from zmesh.exceptions import (
    ActorDiedError,
    ActorError,
    MeshError,
    ObjectLostError,
    PlacementGroupUnschedulableError,
    TaskUnschedulableError,
)
from zmesh.remote_function import remote
from zmesh.tune._execution import host_folder, resources
from zmesh.tune._execution.session import (
    IDLE,
    PAUSED,
    RETIRED,
    Row,
    TrialRequest,
    checkpoint_of,
    elapsed_of,
    identity_of,
)
from zmesh.tune._execution.slots import FAILED, STOPPED, Event, Slot, last_started_trial
from zmesh.tune._storage.study_db import StudyDB
from zmesh.tune._study import Study, stronger_decision
from zmesh.tune.callback import Callback
from zmesh.tune.experiment import ERROR, PENDING, TERMINATED, Trial
from zmesh.tune.logger import LoggerCallback
from zmesh.tune.progress import Progress
from zmesh.tune.schedulers import TrialScheduler
from zmesh.tune.search.searcher import save_state, stateful_searcher
from zmesh.tune.trainables import TrainableSpec
from zmesh.util.placement_group import PlacementGroup, remove_placement_group

HOST_REPLY_TIMEOUT_S = 10.0
POLL_INTERVAL_S = 0.5  # the longest wait before checking for new hosts and deadlines
GRACE_S = 10.0  # when the experiment ends, trials that do not report are killed after this time
CLEANUP_TIMEOUT_S = 5.0  # time for trials' `finally` blocks after Ctrl-C or a controller error
MAX_STARTUP_FAILURES = 5  # the number of actors that may die before running any trial
SAVE_INTERVAL_S = 1.0  # reports of running trials are written this often
MAX_BATCH_SIZE = 256  # the largest batch of trials per call; only short trials that need no decisions are batched
BATCH_TARGET_S = 0.02  # target duration of a batch; finished trials are also saved within this time
RETRY_WAIT_S = 10.0  # how long a failed trial waits for a slot on another host
MAX_PENDING_SLOTS = 2  # the number of actors that may be pending at once, if resources depend on the config

_UNSCHEDULABLE = TaskUnschedulableError, PlacementGroupUnschedulableError


@dataclass(eq=False)
class SlotState:
    """The controller's view of one slot actor.

    Attributes:
        actor: The actor handle.
        group: The actor's placement group, if it has one.
        needs: The resources that it reserves, if they depend on the config.
        node: The ID of its node, once it has started.
        process: The pid, hostname and IP address of its process, or None until it has started.
        folder: The experiment directory on its host.
        is_shared: Whether that is the controller's own.
        trials: {ID: trial} for the assigned trials that have not finished, in order.
        start_checkpoints: The checkpoints that those trials resume from, referenced here so that they stay readable.
        earlier_files: Likewise, the files that they start with, by their IDs.
        private: Their directories on its host, by their IDs, if their files must be sent.
        batch_size: The number of trials to assign next.
        worked_s: Total run time of the batch's finished trials. On a busy host this is far less than the elapsed time.
        decision: The decision sent for the running trial, which may report once more before it receives the decision.
    """

    actor: Any
    group: PlacementGroup | None = None
    needs: dict[str, float] = field(default_factory=dict)
    node: str = ""
    process: dict[str, Any] | None = None
    folder: str = ""
    is_shared: bool = True
    trials: dict[str, Trial] = field(default_factory=dict)
    start_checkpoints: list[Checkpoint | None] = field(default_factory=list)
    earlier_files: dict[str, host_folder.Changes | None] = field(default_factory=dict)
    private: dict[str, host_folder.PrivateDirectory] = field(default_factory=dict)
    batch_size: int = 1
    worked_s: float = 0.0
    decision: str = TrialScheduler.CONTINUE

    def kill(self) -> None:
        """Kill the actor and release its resources."""
        kill(self.actor)
        if self.group is not None:
            remove_placement_group(self.group)


class TuneController:
    """Runs a study to completion on a pool of slot actors.

    Args:
        trainable: The function to tune and its resources.
        study: The state of the experiment.
        stop: {metric: value at which a trial stops}.
        budget_s: Time limit for the whole experiment, in seconds from the start of the first trial.
        reuse: Whether an actor runs several trials in sequence.
        log_files: Each trial's stdout and stderr file names, or ().
        sends_files: Whether trials on other hosts send their files here.
        db: The experiment's database. Trial directories are created next to it.
    """

    def __init__(
        self,
        trainable: TrainableSpec,
        study: Study,
        *,
        stop: dict[str, float],
        budget_s: float,
        reuse: bool,
        log_files: tuple[str, ...],
        sends_files: bool,
        db: StudyDB,
        callbacks: list[Callback],
        progress: Progress,
    ) -> None:
        self._study, self._trainable = study, trainable
        self._budget_s, self._total, self._db = budget_s, study.rules.total, db
        self._callbacks, self._progress, self._sends_files = callbacks, progress, sends_files
        # {resource: amount} per trial; empty if it depends on the config
        self._needs = trainable.needs or resources.amounts(trainable.resources)
        self._resources_vary = callable(trainable.resources)
        self._reuse = reuse and not self._resources_vary
        self._can_batch = study.can_batch and self._reuse  # may be switched off during the run
        self._actor_class = remote(_slot_class_for(trainable, sends_files))
        self._extra_resources = trainable.resources
        if isinstance(self._extra_resources, dict):  # apply them once, because each copy of the class is pickled again
            self._actor_class, self._extra_resources = self._actor_class.options(**self._extra_resources), {}
        marker = None
        if internal.may_use_other_hosts():
            with suppress(OSError):  # the database reports a directory that cannot be written
                marker = stamps.marker(os.path.join(db.folder, f".work-{os.urandom(8).hex()}"))
        keep_cwd = os.environ.get("RAY_CHDIR_TO_TRIAL_DIR") == "0"
        checkpoint_config = study.rules.checkpoints
        self._slot_arguments = (
            trainable.parameters,
            stop,
            (socket.gethostname(), os.getpid()),
            db.folder,
            log_files,
            checkpoint_config,
            keep_cwd,
            marker,
        )
        self._calls: dict[ObjectRef[Any], SlotState] = {}  # {pending call: slot}
        self._idle: list[SlotState] = []
        self._checked_at = -inf  # when the capacity was last checked, by time.monotonic()
        self._capacity = 1  # the number of trials that the cluster can run at once
        self._addresses: dict[str, str] = {}  # {node: its IP address}
        self._deadline = inf  # the end of the time budget, by time.monotonic()
        self._kill_at = inf  # when the remaining trials are killed
        self._unsaved: dict[str, Trial] = {}  # {ID: trial} with changes that are not in the database yet
        self._saved_checkpoints: dict[str, Any] = {}  # {ID: checkpoints}; keeps alive those that the database refers to
        self._saved_at = -inf  # by time.monotonic()
        self._should_save_soon = False  # an unsaved trial has started or finished, so save soon
        self._finished: list[Trial] = []  # finished trials whose checkpoints have yet to be written
        self._unused_folders: list[str] = []  # directories of lent checkpoints that are waiting to be deleted
        self._searcher = stateful_searcher(study.rules.searcher)
        self._save_searcher_at = -inf  # the earliest time of its next save, by time.monotonic()
        self._step = 0
        self._has_ended = False
        self._startup_failures = 0
        self._health = HostHealth(
            "the trainable",
            lambda: self._suitable,
            lambda: [slot.node for slot in self._calls.copy().values() if slot.trials],
        )
        self._suitable: dict[str, dict[str, float]] = {}  # the resources of the nodes that have enough for a trial
        self._retries: list[tuple[Trial, str, float]] = []  # (trial, the node on which it failed, the end of its wait)

    def run(self) -> None:
        """Run until the study is finished.

        Raises:
            TaskUnschedulableError: No host has the resources for a trial.
            PlacementGroupUnschedulableError: The cluster cannot fit the ranks of a trainer.
            ActorDiedError: The slot actors cannot start.
        """
        ctrl_c = DeferredInterrupt()
        internal.watch_backlog(self._backlogs)
        with ctrl_c.deferring():
            self._run(ctrl_c)
        self._progress.show(self._study, last=True)
        self._notify("on_experiment_end")

    def _backlogs(self) -> list[internal.Backlog] | None:
        """Return the trials that wait only because the mesh is full."""
        if self._has_ended:
            return None
        if self._idle or not self._study.has_more or (self._study.rules.concurrent or inf) <= self._capacity:
            return []
        waiting = 0 if self._total is None else int(self._unfinished_count()) - len(self._calls)
        return [internal.Backlog(self._needs, max(0, waiting), self._study.ended_count, self._total is None)]

    def _run(self, ctrl_c: DeferredInterrupt) -> None:
        try:
            self._finalize_dropped()
            while not self._study.is_finished:
                ctrl_c.release()
                self._step += 1
                self._notify("on_step_begin", iteration=self._step)
                self._add_slots()
                self._assign_trials()
                self._finalize_dropped()
                self._write_checkpoints()
                if self._unsaved and time.monotonic() - self._saved_at > (
                    BATCH_TARGET_S if self._should_save_soon else SAVE_INTERVAL_S
                ):
                    self._save()
                self._progress.show(self._study)
                self._poll()
                self._enforce_deadlines()
                self._db.maintain()
                self._notify("on_step_end", iteration=self._step)
        except BaseException as error:
            self._progress.leave()
            self._interrupt_trials(error)
            raise
        finally:
            self._has_ended = True
            unfinished = [trial for trial in self._study.trials if not trial.is_finished()]
            for trial in unfinished:
                trial.undo_copy()
            self._finished += unfinished + self._study.dropped
            self._write_checkpoints()
            self._save_searcher_at = -inf
            self._save()
            self._study.close()
            for slot in {*self._calls.values(), *self._idle}:
                slot.kill()

    def _interrupt_trials(self, reason: BaseException) -> None:
        """Interrupt the running trials and wait for their `finally` blocks. A second Ctrl-C ends the wait."""
        stops = [slot.actor.stop.remote() for slot in self._calls.values() if slot.process is not None]
        if stops:
            with suppress(KeyboardInterrupt):
                api.wait(stops, num_returns=len(stops), timeout=CLEANUP_TIMEOUT_S)
                for slot in self._calls.values():
                    if slot.private:
                        kill(slot.actor)
                        self._rescue_files(slot, reason)

    def _rescue_files(self, slot: SlotState, reason: BaseException) -> bool:
        """Fetch the latest files of a dead slot's trials. If that fails, note it on the error and return False."""
        is_complete = True
        for directory in slot.private.values():
            try:
                directory.rescue()
            except OSError as error:
                reason.add_note(f"zmesh.tune: {error}")
                is_complete = False
        return is_complete

    def _receive_files(self, slot: SlotState, events: list[Event], files: dict[str, host_folder.Changes]) -> None:
        """Write the files of a reply, and let the host delete those of the trials that have ended."""
        for trial_id, changes in files.items():
            slot.private[trial_id].take(changes)
        ended = {trial_id: slot.private.pop(trial_id, None) for trial_id, _, outcome in events if outcome}
        if copies := [directory.there for trial_id, directory in ended.items() if directory and trial_id in files]:
            api.get(slot.actor.discard.remote(copies))

    def _add_slots(self) -> None:
        """Start as many actors as fit, but no more than there are trials to run."""
        if self._resources_vary:
            self._add_slots_for_trials()
            return
        now = time.monotonic()
        if now - self._checked_at > POLL_INTERVAL_S:
            self._checked_at, self._capacity = now, self._measure_capacity()
        target = min(self._capacity, self._unfinished_count(), self._study.rules.concurrent or self._capacity)
        target = min(self._capacity, target + sum(map(self._is_resting, self._idle)))
        while self._study.has_more and len(self._calls) + len(self._idle) < target:
            self._start_slot(self._extra_resources)

    def _add_slots_for_trials(self) -> None:
        """Start one actor per trial until MAX_PENDING_SLOTS actors are waiting for resources."""
        while sum(slot.process is None for slot in self._calls.values()) < MAX_PENDING_SLOTS:
            trial = self._study.next_trial()
            if trial is None:
                return
            self._unsaved[trial.trial_id] = trial  # a later trial may start first, and saved numbers must have no gaps
            try:
                needs = resources.normalize_resources(self._trainable.resources(trial.config))  # type: ignore[operator]
                slot = self._start_slot(needs)
                slot.trials, slot.needs = {trial.trial_id: trial}, resources.amounts(needs)
            except Exception as error:  # raised by user code
                self._fail_unschedulable(trial, error)

    def _fail_unschedulable(self, trial: Trial, error: Exception) -> None:
        """Fail a trial whose actor cannot be created."""
        self._study.on_failed(trial, error, final=True)
        self._notify_end(trial)
        self._unsaved[trial.trial_id] = trial
        self._save()

    def _start_slot(self, needs: resources.Resources) -> SlotState:
        slot = SlotState(*resources.start(self._actor_class, needs, (*self._slot_arguments, self._replicas)))
        self._calls[slot.actor.process_info.remote()] = slot
        return slot

    @property
    def _replicas(self) -> int:
        """The number of hosts that hold a copy of each checkpoint."""
        return min(2, self._db.hosts)

    def _unfinished_count(self) -> float:
        """Return the number of unfinished trials."""
        return inf if self._total is None else max(1, self._total - self._study.ended_count)

    def _measure_capacity(self) -> int:
        """Return how many trials fit into the cluster's total resources."""
        node_resources = self._refresh_nodes()
        needs = [(name, amount) for name, amount in self._needs.items() if amount]
        if not needs:  # any number would fit, but each trial needs a process, so default to one per CPU
            return self._study.rules.concurrent or max(1, int(sum(node.get("CPU", 0) for node in node_resources)))
        return max(1, int(min(sum(node.get(name, 0) for node in node_resources) / amount for name, amount in needs)))

    def _refresh_nodes(self) -> list[dict[str, float]]:
        """Return the resources of each node, and refresh the cached node addresses."""
        nodes = cluster.nodes()
        self._addresses = {node["NodeID"]: node["NodeManagerAddress"] for node in nodes}
        self._suitable = {
            node["NodeID"]: node["Resources"]
            for node in nodes
            if node["Alive"] and _fits(self._needs, node["Resources"])
        }
        return [node["Resources"] for node in nodes]

    def _is_resting(self, slot: SlotState) -> bool:
        """Return whether a slot gets no trial for now, because trials fail on its host or a retry should leave it."""
        now = time.monotonic()
        self._retries = [
            (trial, node, end) for trial, node, end in self._retries if not trial.is_finished() and now < end
        ]
        avoided = self._health.avoided()
        unwanted = {*avoided, *(node for _, node, _ in self._retries)}
        if slot.node not in unwanted:
            return False
        suitable = {node for node, total in self._suitable.items() if _fits(slot.needs, total)}
        return bool(suitable - unwanted or (slot.node in avoided and suitable.difference(avoided)))

    def _record_failure(self, slot: SlotState, trial: Trial, error: Exception) -> None:
        self._health.failed(slot.node, error)
        self._retries.append((trial, slot.node, time.monotonic() + RETRY_WAIT_S))

    def _assign_trials(self) -> None:
        """Assign trials to idle slots."""
        idle = self._idle
        self._idle = []
        for slot in idle:
            if (self._study.has_more or self._resources_vary) and self._is_resting(slot):
                self._idle.append(slot)
                continue
            if self._resources_vary:
                slot.kill()
                continue
            size = slot.batch_size if self._can_batch and not self._health.is_suspect(slot.node) else 1
            if size > 1 and self._total is not None:  # smaller batches spread the last trials over all slots
                size = min(size, ceil(self._unfinished_count() / (2 * len(idle) + 2 * len(self._calls))))
            trials: list[Trial] = []
            while len(trials) < size and (trial := self._study.next_trial()) is not None:
                trials.append(trial)
            if not trials and self._study.has_more:
                self._idle.append(slot)
                continue
            if not trials:
                slot.kill()  # frees its CPU for tasks that the remaining trials submit
                continue
            self._send_trials(slot, trials)

    def _send_trials(self, slot: SlotState, trials: list[Trial]) -> None:
        slot.earlier_files, slot.private = {}, {}
        for trial in trials:
            trial.where = slot.process or {}
            trial.local_path = os.path.join(self._db.folder, trial.folder)
            if self._sends_files and not slot.is_shared:
                slot.private[trial.trial_id] = host_folder.PrivateDirectory(
                    slot.node, trial.where["hostname"], os.path.join(slot.folder, trial.folder), trial.local_path
                )
                slot.earlier_files[trial.trial_id] = host_folder.changes_since(trial.local_path, {})
            self._notify("on_trial_start", trial)
            if trial.checkpoint is not None:
                self._notify("on_trial_restore", trial)
        slot.trials = {trial.trial_id: trial for trial in trials}
        self._retries = [(trial, node, end) for trial, node, end in self._retries if trial.trial_id not in slot.trials]
        slot.start_checkpoints = [trial.checkpoint for trial in trials]
        self._unsaved |= slot.trials
        self._should_save_soon = True
        slot.worked_s = 0.0
        if self._deadline == inf:
            self._deadline = time.monotonic() + self._budget_s
        requests = [tuple(self._request_for(slot, trial)) for trial in trials]
        self._calls[slot.actor.run_trials.remote(requests, self._deadline - time.monotonic())] = slot

    def _request_for(self, slot: SlotState, trial: Trial) -> TrialRequest:
        until = self._study.next_decision_at(trial)
        files = slot.earlier_files.get(trial.trial_id)
        is_local = self._replicas == 1 and trial.where.get("hostname") == socket.gethostname()
        checkpoint = trial.checkpoint
        if checkpoint is not None and not (checkpoint.is_lent and is_local):
            checkpoint = checkpoint.shared(self._replicas)
        return TrialRequest(
            trial.trial_id, trial.name, trial.config, trial.local_path, until, *trial.reached, checkpoint, files
        )

    def _poll(self) -> None:
        """Wait for a slot to reply, and pass its events to the study."""
        if not self._calls:
            time.sleep(0.01)  # the searcher has no config yet, and nothing is running
            return
        refs = list(self._calls)
        ready, _ = api.wait(refs, num_returns=1, timeout=0.0 if self._should_save_soon else POLL_INTERVAL_S)
        if not ready and self._should_save_soon:
            self._save()  # the slots are busy, so saving now delays no trial
        for ref in ready:
            self._handle_reply(self._calls[ref], ref)
            del self._calls[ref]

    def _handle_reply(self, slot: SlotState, ref: ObjectRef[Any]) -> None:
        try:
            reply = api.get(ref)
            if slot.process is not None:
                events, state, files = reply
                self._receive_files(slot, events, files)
        except Exception as error:  # includes a report that cannot be pickled, after which the slot is replaced
            slot.kill()
            if slot.process is None and not isinstance(error, ActorError):
                if not (self._resources_vary and isinstance(error, _UNSCHEDULABLE)):
                    raise  # no host can run trials
                for trial in slot.trials.values():
                    self._fail_unschedulable(trial, error)
                return
            self._handle_actor_death(slot, error)
            return
        if slot.process is not None:
            self._handle_events(slot, events, state)
            return
        node, process, slot.folder, slot.is_shared = reply
        if node not in self._addresses:
            self._refresh_nodes()
        slot.node, slot.process = node, process | {"node_ip": self._addresses.get(node, "")}
        if any(slot.needs.values()) and self._is_resting(slot):
            # The slot stays without its trial. It occupies the host, so that the trial's next slot starts elsewhere.
            self._study.on_not_started(slot.trials.popitem()[1])
        if slot.trials:
            self._send_trials(slot, list(slot.trials.values()))
        else:
            self._idle.append(slot)

    def _handle_events(self, slot: SlotState, events: list[Event], state: str) -> None:
        """Pass a slot's reports and outcomes to the study, then send the slot its decision or release it."""
        study = self._study
        decision, current = TrialScheduler.CONTINUE, None
        study.has_unplaced = self._resources_vary and any(other.process is None for other in self._calls.values())
        for trial_id, rows, outcome in events:
            trial = slot.trials[trial_id]
            for row in rows:
                if (checkpoint := checkpoint_of(row)) is not None:
                    checkpoint.own(self._unused_folders.append)
            reports = self._with_callbacks(trial, rows) if self._callbacks else rows
            decision, current = stronger_decision(slot.decision, study.on_reports(trial, reports)), trial
            if outcome is not None:
                del slot.trials[trial_id]
                slot.worked_s += elapsed_of(trial.rows[-1]) if trial.rows else BATCH_TARGET_S
                self._handle_outcome(slot, trial, outcome)
                self._should_save_soon = True
                decision, current = TrialScheduler.CONTINUE, None
            if trial.is_finished() and trial.kept:
                self._finished.append(trial)
                continue
            self._db.persist_checkpoints(trial, last=trial.is_finished())
            self._unsaved[trial_id] = trial
        if study.non_finite_report:
            self._progress.hide()
            warn(
                "tune.non_finite_metric",
                f"{study.non_finite_report}; non-finite values rank as the worst",
                key=self._db.folder,
            )
            study.non_finite_report = ""
        if state in (IDLE, RETIRED):
            self._release_slot(slot, is_retired=state == RETIRED)
            return
        arguments: tuple[Any, ...] = ()
        if current is not None and (state == PAUSED or decision != TrialScheduler.CONTINUE):
            self._can_batch = False
            slot.decision = decision
            continues = decision == TrialScheduler.CONTINUE
            arguments = current.trial_id, study.next_decision_at(current) if continues else None
        self._calls[slot.actor.advance.remote(*arguments)] = slot

    def _with_callbacks(self, trial: Trial, rows: list[Row]) -> Iterator[Row]:
        """Yield reports, calling the callbacks after each one so that they see the trial as it was at that report."""
        for row in rows:
            is_amended = bool(trial.rows) and identity_of(trial.rows[-1]) == identity_of(row)
            yield row
            if not is_amended:
                self._notify("on_trial_result", trial, result=trial.last_result)
            if (checkpoint := checkpoint_of(row)) is not None:
                self._notify("on_trial_save", trial)
                self._notify("on_checkpoint", trial, checkpoint=checkpoint)

    def _write_checkpoints(self) -> None:
        """Persist finished trials' checkpoints and delete unused ones. This can be slow, so assign trials first."""
        for trial in self._finished:
            self._db.persist_checkpoints(trial, last=True)
            self._unsaved[trial.trial_id] = trial
            self._should_save_soon = True
        self._finished.clear()
        while self._unused_folders:
            remove_folder(self._unused_folders.pop())

    def _save(self) -> None:
        self._db.save_searcher_space(self._study.rules.searcher)
        self._db.save(self._unsaved.values(), self._study.goals)
        self._save_searcher()
        self._saved_checkpoints |= {
            trial_id: trial.checkpoints() for trial_id, trial in self._unsaved.items() if trial.kept
        }
        self._unsaved.clear()
        self._should_save_soon = False
        self._saved_at = time.monotonic()

    def _save_searcher(self) -> None:
        """Save the state of a custom searcher, spending at most a tenth of the time on it."""
        started_at = time.monotonic()
        if self._searcher is None or started_at < self._save_searcher_at:
            return
        try:
            self._db.set_metadata(searcher=save_state(self._searcher))
        except Exception as error:  # raised by user code
            self._searcher = None
            warn(
                "tune.searcher_not_saved",
                f"the searcher's save() raised {error!r}; it will lose its state if the experiment is interrupted",
            )
        self._save_searcher_at = started_at + 10 * (time.monotonic() - started_at)

    def _finalize_dropped(self) -> None:
        """Finalize the trials that the scheduler terminated while they were paused."""
        for trial in self._study.dropped:
            self._notify_end(trial)
        self._finished += self._study.dropped
        self._study.dropped.clear()

    def _handle_outcome(self, slot: SlotState, trial: Trial, outcome: str) -> None:
        """Tell the study and the callbacks that a trial has finished, failed, stopped or paused."""
        study = self._study
        if outcome == FAILED:
            try:
                api.get(slot.actor.error.remote(trial.trial_id))
            except Exception as error:  # zmesh errors arrive unwrapped, not as TaskError
                is_too_large = isinstance(error, PlacementGroupUnschedulableError) and bool(self._trainable.needs)
                if is_too_large and "scaling_config" not in trial.config:  # every other trial would fail too
                    raise
                if isinstance(error, ObjectLostError) and trial.checkpoint is not None and trial.checkpoint.is_shared:
                    study.on_checkpoint_lost(trial, error)
                else:
                    study.on_failed(trial, trial.error or error)
                    self._record_failure(slot, trial, error)
        elif slot.decision == TrialScheduler.PAUSE and outcome == STOPPED:
            study.on_paused(trial)
        elif outcome == STOPPED:
            study.on_stopped(trial)
        else:
            study.on_finished(trial)
        if outcome != FAILED:
            self._health.succeeded(slot.node)
        slot.decision = TrialScheduler.CONTINUE
        self._notify_end(trial)

    def _notify_end(self, trial: Trial) -> None:
        if trial.status == ERROR:
            self._notify("on_trial_error", trial)
        elif trial.status == TERMINATED:
            self._notify("on_trial_complete", trial)
        elif trial.status == PENDING and trial.failures:
            self._notify("on_trial_recover", trial)

    def _release_slot(self, slot: SlotState, *, is_retired: bool) -> None:
        """Return a slot that has finished its batch to the idle pool, or kill it if it cannot be reused."""
        for trial in slot.trials.values():  # the slot did not reach these
            self._study.on_not_started(trial)
        slot.trials = {}
        if is_retired or not self._reuse:
            slot.kill()
            return
        if slot.worked_s < BATCH_TARGET_S:
            slot.batch_size = min(2 * slot.batch_size, MAX_BATCH_SIZE)
        elif slot.batch_size > 1:
            slot.batch_size //= 2
        self._idle.append(slot)

    def _handle_actor_death(self, slot: SlotState, error: Exception) -> None:
        """Handle an actor's death. If it is unknown which trial of a batch was running, retry each one separately."""
        trials = list(slot.trials.values())
        if slot.process is None:
            self._handle_failed_start(trials, error)
            return
        is_host_lost = isinstance(error, ActorDiedError) and error.exit_code is None and error.signal_name is None
        is_host_lost = is_host_lost or isinstance(error, ObjectLostError)  # with the files of its last reply
        running = trials[0] if len(trials) == 1 else slot.trials.get(last_started_trial(self._db.folder, slot.process))
        if running is None and trials and not is_host_lost:
            running = slot.trials.get(self._fetch_last_trial(slot))
        self._can_batch = self._can_batch and running is not None
        # A trial that resumes needs only the files of its checkpoint, which have come with that.
        has_files = self._rescue_files(slot, error)
        slot.trials = {}
        for trial in trials:
            if self._study.closing and has_files:
                self._study.on_stopped(trial)
            elif self._study.closing:
                self._study.on_failed(trial, error)
            elif trial is not running:
                self._study.on_not_started(trial)
            elif is_host_lost:
                self._study.on_host_lost(trial, error)
            else:
                self._study.on_failed(trial, error)
                self._record_failure(slot, trial, error)
            self._notify_end(trial)
        self._finished += [trial for trial in trials if trial.kept and trial.is_finished()]
        self._db.save(trials, self._study.goals)

    def _handle_failed_start(self, trials: list[Trial], error: Exception) -> None:
        """Queue the trials of an actor that never ran again, or raise if actors cannot start at all."""
        self._startup_failures += not self._study.closing
        if getattr(error, "actor_init_failed", False) or self._startup_failures > MAX_STARTUP_FAILURES:
            raise error
        for trial in trials:
            self._study.on_not_started(trial)

    def _fetch_last_trial(self, slot: SlotState) -> str:
        """Ask a dead slot's host for the ID of the last trial that it started. Return "" if there is no reply."""
        try:
            return host_folder.run_on(slot.node, HOST_REPLY_TIMEOUT_S, last_started_trial, slot.folder, slot.process)
        except MeshError:
            return ""

    def _enforce_deadlines(self) -> None:
        """Stop the trials if the time budget is used up or the experiment is ending for another reason."""
        now = time.monotonic()
        stopper = self._study.rules.stopper
        if now >= self._deadline or (stopper is not None and stopper.stop_all()):
            self._study.close()
        if self._study.closing and self._kill_at == inf:
            self._kill_at = now + (0 if self._study.rules.fail_fast else GRACE_S)
        if now >= self._kill_at:
            for slot in self._calls.values():
                kill(slot.actor)  # `_poll` handles the resulting actor errors

    def _notify(self, name: str, trial: Trial | None = None, **arguments: Any) -> None:
        if trial is not None:
            arguments |= {"iteration": self._step, "trial": trial}
        for callback in tuple(self._callbacks):
            if not isinstance(callback, LoggerCallback):  # loggers write to files, but other callbacks may print
                self._progress.hide()
            try:
                getattr(callback, name)(trials=self._study.trials, **arguments)
            except BaseException as error:
                if not (isinstance(callback, LoggerCallback) and isinstance(error, Exception)):
                    if trial is not None and trial.is_finished():  # the caller will not get to save it
                        self._finished.append(trial)
                    raise
                self._callbacks.remove(callback)  # a logging failure must not stop the experiment
                warn("tune.logger_failed", f"{type(callback).__name__} failed and has been disabled: {error!r}")


def _slot_class_for(trainable: TrainableSpec, sends_files: bool) -> type[Slot]:
    """Return the actor class. The function is a class attribute so that in-process tests share its state."""

    class TrialSlot(Slot):
        __preload__ = (Slot.__module__, *trainable.classes)  # imported once per host, for all workers
        function = staticmethod(trainable.function)

    TrialSlot.sends_files = sends_files
    TrialSlot.__name__ = TrialSlot.__qualname__ = trainable.__name__  # the prefix of each line that a trial prints
    return TrialSlot


def _fits(needs: dict[str, float], total: dict[str, float]) -> bool:
    return all(total.get(name, 0) >= amount for name, amount in needs.items())
