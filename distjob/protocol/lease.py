"""What the holder of a job does with it: see that it is held, end it, be told that it is lost."""

from __future__ import annotations

from collections.abc import Callable

from distjob.errors import BackendUnavailable, ClientClosed, LeaseLost, NotOwner, OutcomeUnknown
from distjob.protocol.effects import KeepAlive, Op, Within, ask
from distjob.protocol.parts import HeldJob
from distjob.protocol.state import ClientState
from distjob.protocol.update import GRACE, Changed, Edit, SessionEnded, change, look, lose
from distjob.rules.messages import held_out_text, job_name, taken_text
from distjob.rules.record import JobRecord


def check(me: ClientState, held: HeldJob) -> None:
    """Raises NotOwner if the job was ended, LeaseLost if it can't be shown to be held."""
    if held.ended:
        raise refusal(held)
    if not held.holds(me.clock.monotonic()):
        raise _loss(held)


def ask_whether_held(me: ClientState, held: HeldJob) -> Op[None]:
    """As `check`, by the store's word: the session lives there, and the record names the job.

    Raises BackendUnavailable, RecordError, too: then nobody knows.
    """
    yield from ask(Within(me.clock.monotonic() + 2 * GRACE))
    if not (yield from ask(KeepAlive(held.session.id))):
        yield from lose(me, held.session, "the store ended it")
    view = yield from look(me, held.vm)
    if not held.ended and view.record.holder_of(held.ticket.id) is None:
        me.holdings.take_away(held)
    claim(me, held)


def claim(me: ClientState, held: HeldJob) -> None:
    """As `check`, for what needs the store: ClientClosed if the job went with its client."""
    if held.ended or not held.holds(me.clock.monotonic()):
        raise refusal(held)


def refusal(held: HeldJob) -> NotOwner | LeaseLost | ClientClosed:
    """Why nothing can be asked for a job that is not held."""
    name = f"VM {held.vm!r}: {job_name(held.ticket)} (token {held.token})"
    if held.ended:
        return NotOwner(f"{name} was ended already")
    if held.taken or held.how == "hold" or held.session.how != "closed":
        return _loss(held)
    return ClientClosed(f"{name} was given up when this client was closed")


def _loss(held: HeldJob) -> LeaseLost:
    session, job = held.session, job_name(held.ticket)
    if held.taken:
        text = taken_text(held.vm, job, held.token)
    elif held.how == "hold" or (held.how is None and held.until <= session.deadline):
        text = held_out_text(held.vm, held.ticket, held.token, held.until - held.begun)
    else:
        why = session.why or session.late
        text = (
            f"VM {held.vm!r}: the lease of {job} (token {held.token}) is lost: its session has"
            f" ended ({why}). Another controller may hold the job by now"
        )
    return LeaseLost(text, vm=held.vm, job=job, token=held.token)


def end(me: ClientState, held: HeldJob) -> Op[None]:
    """End the job and let waiters in.

    Raises NotOwner (ended already), LeaseLost, ClientClosed; OutcomeUnknown if the store does not
    answer for half a TTL: it is ended in the background then, or with the session.
    """

    def finish(record: JobRecord) -> tuple[JobRecord, None]:
        return record.end(held.ticket.id, wall=me.clock.wall()), None

    yield from let_go(me, held, finish, gives_back=False)


def let_go(me: ClientState, held: HeldJob, finish: Edit[None], *, gives_back: bool) -> Op[None]:
    """Hold the job no more, once ``finish`` has changed the record so; the errors of `end`."""
    session, ticket = held.session, held.ticket

    def edit(record: JobRecord) -> tuple[JobRecord, bool]:
        # A commit alone proves nothing: it may only grant a job to a waiter.
        return finish(record)[0], record.holder_of(ticket.id) is not None

    until = min(me.clock.monotonic() + me.ttl / 2, session.deadline)
    yield from ask(Within(until))
    claim(me, held)  # in one step with what follows, so that of two ends one is refused
    try:
        held.ended, held.gives_back = True, gives_back
        if gives_back:
            session.given_back.append(ticket.id)
        held.callbacks = ()  # from here on the caller itself is told
        changed = yield from change(me, session, held.vm, edit, until=until)
        yield from _confirm(me, held, changed)
    except SessionEnded:
        held.ended = False
        yield from lose(me, session, "the store ended it")
        if held.outlives:
            me.leave(held.vm, ticket.id, gives_back=gives_back, outlives=True)
        raise refusal(held) from None
    except (BackendUnavailable, OutcomeUnknown) as error:
        me.leave(held.vm, ticket.id, gives_back=gives_back, outlives=held.outlives)
        if_not = (
            "by the next session of this client, if this one ends before that"
            if held.outlives
            else f"with this session, {me.ttl:g} s after its last renewal"
        )
        name = f"{job_name(ticket)} (token {held.token})"
        what = f"it is not known whether {name} has ended"
        if isinstance(error, BackendUnavailable):  # nothing that was sent can have ended it
            what = f"{name} has not ended yet"
        raise OutcomeUnknown(
            f"VM {held.vm!r}: {what}: {error}. It is ended as soon as the store answers, or"
            f" {if_not}",
            vm=held.vm,
            job=job_name(ticket),
        ) from error
    except BaseException:  # taken away; or cancelled, perhaps before the commit was sent
        me.leave(held.vm, ticket.id, gives_back=gives_back, outlives=held.outlives)
        raise
    finally:
        me.holdings.part(held)
        if not held.ended:
            me.holdings.fall(held, session.why, session.how)  # if it was found in the meantime
        else:
            me.holdings.tell_ended(held)


def leave(me: ClientState, held: HeldJob) -> None:
    """Hold the job no more, and let the hands end it, or give back what was adopted.

    Nothing if it is not held any more.
    """
    if me.holdings.forsake(held.vm, held.ticket.id):
        me.leave(held.vm, held.ticket.id, gives_back=held.gives_back, outlives=held.outlives)
        me.holdings.tell_ended(held)


def _confirm(me: ClientState, held: HeldJob, changed: Changed[bool]) -> Op[None]:
    """Nothing to end: an earlier try, its reply lost, has done it; or it was not held any more.

    If there was such a try, the job was held when its end began, and is gone: so it has ended, also
    if the session has since. But one that may outlive that may have been left, and not ended.
    """
    maybe_ended = any(changed.unheard)
    if (changed.made and changed.found) or (maybe_ended and not (held.outlives or held.gives_back)):
        return
    if not (yield from ask(KeepAlive(held.session.id))):
        raise SessionEnded
    if not maybe_ended:
        held.ended = False
        me.holdings.take_away(held)
        raise refusal(held)


def renew_every(me: ClientState, held: HeldJob, seconds: float) -> Op[None]:
    """Renew the session of ``held`` at least every ``seconds``, until that session ends."""
    yield from ()
    session = held.session
    if seconds < session.interval:
        session.next_beat -= session.interval - seconds
        session.interval = seconds
        me.pulse.set()


def on_lost(me: ClientState, held: HeldJob, callback: Callable[[], None]) -> Op[bool]:
    """Have ``callback`` called if the job is lost; False if it is, so that the caller does it."""
    yield from ()
    try:
        check(me, held)
    except LeaseLost:
        return False
    held.callbacks += (callback,)
    return True
