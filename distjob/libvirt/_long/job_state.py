"""The state of libvirt's work under one async job, and all of its transitions. No I/O.

The state decides whether polls abort libvirt's job, whether the owner waits for that job, and
whether the async job may end. It consists of five small machines, which begin in their first state:

    Scope       CALL --enter_block--> BLOCK
                CALL --take_over--> RESUMING --begin_call--> RESUMED
                RESUMED --lack_evidence--> REPEATING --begin_call--> RESUMED

    OnStop      ABORT --enter_block, take_over--> DETACH --leave--> LEAVING

    Abort       NOTHING --abort_one_call--> ONE_CALL --one_call_aborted--> NOTHING
                any --abort--> EVERYTHING

    Background  any --call_succeeded, expect--> NONE, JOB or BACKUP
                NONE <--observe--> JOB,  BACKUP_ENDED <--observe--> BACKUP
                BACKUP --ignore_result--> JOB,  BACKUP_ENDED --ignore_result--> NONE

    Outcome     KNOWN --doubt--> UNKNOWN --settle, call_succeeded--> KNOWN

Two rules connect them. Work that is being aborted is never left (`may_leave`). The async job ends
only if nothing runs in the background and the outcome is known (`may_be_working`). A step that asks
libvirt calls `doubt` first and `settle` last, so that its failure or interruption keeps the job.

There is no lock, because Ctrl-C could leave it held. Other threads than the owner's call `abort`
and `call_succeeded`, which therefore do not depend on the previous state.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto


class Scope(Enum):
    """The code that holds the async job."""

    CALL = auto()
    """A single call, or a block that has not been entered yet."""
    BLOCK = auto()
    """The block that has begun the job."""
    RESUMING = auto()
    """A block that has adopted or borrowed the job. Its next long call may be a repetition."""
    RESUMED = auto()
    """Such a block from its first long call on."""
    REPEATING = auto()
    """Such a block before it repeats a call that may have succeeded."""


class OnStop(Enum):
    """The effect of an interruption of the owner."""

    ABORT = auto()
    DETACH = auto()
    """The job would be detached, and its work would continue."""
    LEAVING = auto()
    """The job is about to be detached, so no call waits for its work any more."""


class Abort(Enum):
    """The work that polls abort."""

    NOTHING = auto()
    ONE_CALL = auto()
    """The work of an interrupted call, in a block that goes on."""
    EVERYTHING = auto()


class Background(Enum):
    """The libvirt job that runs while the owner is in no long call."""

    NONE = auto()
    JOB = auto()
    """A job for which the exit waits, such as the migration of an earlier owner."""
    BACKUP = auto()
    """A backup, whose result the exit also checks."""
    BACKUP_ENDED = auto()


class Outcome(Enum):
    """Whether the calls so far may have left other work running, on any host."""

    KNOWN = auto()
    UNKNOWN = auto()


@dataclass(slots=True)
class JobState:
    """The five machines. Only these methods change them."""

    _scope: Scope = Scope.CALL
    _on_stop: OnStop = OnStop.ABORT
    _abort: Abort = Abort.NOTHING
    _background: Background = Background.NONE
    _outcome: Outcome = Outcome.KNOWN

    # -- transitions ------------------------------------------------------------------------------

    def enter_block(self, *, survives_stop: bool) -> None:
        """Start the block that has begun the job."""
        self._enter(Scope.BLOCK, survives_stop=survives_stop)

    def take_over(self, *, survives_stop: bool) -> None:
        """Start a block under a job that may have had another owner."""
        self._enter(Scope.RESUMING, survives_stop=survives_stop)

    def _enter(self, scope: Scope, *, survives_stop: bool) -> None:
        if self._scope is Scope.CALL:
            self._scope, self._on_stop = scope, OnStop.DETACH if survives_stop else OnStop.ABORT

    def begin_call(self) -> None:
        """Note that a long call is made or resumed."""
        if self.taken_over:
            self._scope = Scope.RESUMED

    def lack_evidence(self) -> None:
        """Note that libvirt may refuse the next call because the earlier owner's has succeeded."""
        if self._scope is Scope.RESUMED:
            self._scope = Scope.REPEATING

    def call_succeeded(self, *, is_backup: bool) -> None:
        """Note a long call's success. libvirt runs one job at a time, so earlier work is over."""
        self._background = Background.BACKUP if is_backup else Background.NONE
        self._outcome = Outcome.KNOWN

    def expect(self, background: Background) -> None:
        """Note the work that an earlier owner has left."""
        self._background = background

    def observe(self, *, is_running: bool) -> None:
        """Note whether libvirt runs a job now."""
        if self.checks_backup:
            self._background = Background.BACKUP if is_running else Background.BACKUP_ENDED
        else:
            self._background = Background.JOB if is_running else Background.NONE

    def ignore_result(self) -> None:
        """Leave the result of a backup to the program."""
        self._background = Background.JOB if self.in_background else Background.NONE

    def doubt(self) -> None:
        """Note that libvirt may still be working on a call for which the owner does not wait."""
        self._outcome = Outcome.UNKNOWN

    def settle(self) -> None:
        """Note that no call has left work running, apart from a known background job."""
        self._outcome = Outcome.KNOWN

    def abort(self) -> None:
        """Abort the current work and all later work."""
        self._abort = Abort.EVERYTHING

    def abort_one_call(self) -> None:
        """Abort the current work, until `one_call_aborted`."""
        if self._abort is Abort.NOTHING:
            self._abort = Abort.ONE_CALL

    def one_call_aborted(self) -> None:
        """Let later calls run, unless everything is to be aborted."""
        if self._abort is Abort.ONE_CALL:
            self._abort = Abort.NOTHING

    def leave(self) -> None:
        """Stop waiting for the work, if it may continue without its owner."""
        if self.may_leave:
            self._on_stop = OnStop.LEAVING

    # -- questions --------------------------------------------------------------------------------

    @property
    def in_block(self) -> bool:
        return self._scope is not Scope.CALL

    @property
    def taken_over(self) -> bool:
        return self._scope in (Scope.RESUMING, Scope.RESUMED, Scope.REPEATING)

    @property
    def repeating(self) -> bool:
        return self._scope is Scope.REPEATING

    @property
    def resuming(self) -> bool:
        return self._scope is Scope.RESUMING

    @property
    def survives_stop(self) -> bool:
        return self._on_stop is not OnStop.ABORT

    @property
    def leaving(self) -> bool:
        return self._on_stop is OnStop.LEAVING

    @property
    def stopping(self) -> bool:
        return self._abort is not Abort.NOTHING

    @property
    def in_background(self) -> bool:
        return self._background in (Background.JOB, Background.BACKUP)

    @property
    def checks_backup(self) -> bool:
        return self._background in (Background.BACKUP, Background.BACKUP_ENDED)

    @property
    def outcome_unknown(self) -> bool:
        return self._outcome is Outcome.UNKNOWN

    @property
    def may_leave(self) -> bool:
        """Whether an interruption leaves libvirt's job running, instead of aborting it."""
        return self.survives_stop and not self.stopping

    @property
    def may_be_working(self) -> bool:
        """Whether the async job must be detached instead of ended."""
        return self.in_background or self.outcome_unknown
