"""``distjob demo``: three controllers compete for one VM; one is killed and one is frozen.

The demo has four scenarios. Each step waits for an event of the previous step instead of sleeping,
so only the expiry of a session takes a fixed time. Every statement in the final summary is checked.
"""

from __future__ import annotations

import json
import secrets
import signal
import sys
import tempfile
import threading
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

import click

from distjob._util import clock
from distjob.cli.demo.controller import demo_settings
from distjob.cli.demo.processes import (
    STEP_TIMEOUT,
    ControllerGroup,
    ControllerProcess,
    Event,
    StepFailed,
    controller_group,
    freeze,
)
from distjob.cli.options.store import Source, store_options
from distjob.cli.output import exit_on_signals, print_message
from distjob.errors import DistjobError
from distjob.rules.jobs import Job, Slot
from distjob.rules.status import parse_job
from distjob.sync.client import Client, connect

TTL = 2.5
"""The session TTL in seconds. It is short because two scenarios wait for an expiry."""
_ROUNDS = 2
_SYNC = Slot.SYNC.value


@click.command()
@store_options
def demo(source: Source) -> None:
    """Show what happens when controllers compete, die or freeze. Takes about ten seconds.

    \b
        distjob demo

    Starts three processes that work on one VM, kills one, and freezes another. The VM's disk is a
    temporary file. So is the store, unless you give --config or --store. No job is left behind.
    Before "distjob init", the demo uses the namespace distjob-demo instead of the configured one.

    Exit codes: 0 if all checks pass; 1 otherwise.
    """
    with exit_on_signals(), tempfile.TemporaryDirectory(prefix="distjob-demo-") as name:
        folder = Path(name)
        if source is None:
            source = folder / "distjob.json"  # JSON is YAML
            source.write_text(json.dumps({"sqlite": {"path": str(folder / "jobs.db")}}))
        passed = _Demo(source, folder).run()
    sys.exit(0 if passed else 1)


class _Demo:
    """Runs the scenarios and collects the results of their checks."""

    def __init__(self, config: str | Path, folder: Path) -> None:
        self.config = config
        self.folder = folder
        self.vm = f"distjob-demo-{secrets.token_hex(4)}"
        self.settings = demo_settings(config, "demo", TTL)
        self.max_takeover = 0.0
        """The longest time, in seconds, for which a killed controller may keep its job."""
        self.checks: list[tuple[bool, str]] = []

    def run(self) -> bool:
        """Run all scenarios, print the summary, and return whether all checks passed."""
        with connect(self.settings) as client:
            # `grace`: how long the store may keep a session past its TTL. 1 s is slack.
            self.max_takeover = (
                max(TTL, client.guarantees.shortest_ttl) + client.guarantees.grace + 1
            )
            try:
                with controller_group(self.config, TTL, self.vm, self.folder) as group:
                    group.print_title(f"VM {self.vm}, store {self.settings.backend}, TTL {TTL:g} s")
                    try:
                        self.run_scenarios(group, client)
                    except StepFailed as error:
                        self.check(str(error), passed=False)
            finally:
                clean = self.clean_up(client)
        self.check("the demo left nothing in the store", passed=clean)
        group.print_title("Checks")
        for passed, text in self.checks:
            group.print_check(text, passed=passed)
        return all(passed for passed, _ in self.checks)

    def run_scenarios(self, group: ControllerGroup, client: Client) -> None:
        a, b, c = (group.start(name) for name in ("ctl-a", "ctl-b", "ctl-c"))
        for controller in (a, b, c):
            group.expect(controller, "ready")
        self.show_contention(group, client, [a, b, c])
        self.show_kill(group, a, b)
        a = group.start("ctl-a")
        self.show_freeze(group, c, b)
        self.show_migration(group, a, b, c)
        self.check_history(group)

    def show_contention(
        self, group: ControllerGroup, client: Client, controllers: list[ControllerProcess]
    ) -> None:
        group.print_title(f"1. Three controllers request a modify job, {_ROUNDS} times each")
        grant_order = []
        for round_number in range(1, _ROUNDS + 1):
            first = len(group.events)
            for controller in controllers:
                # Send the command "begin", and wait for the event "begun" or "waits".
                group.call(controller, "begin", "begun", "waits", job=Job.MODIFY, wait=30)
                self.wait_until_queued(client, controller)
            waiting = {controller.name: controller for controller in controllers}
            while waiting:
                begun = group.wait("the next grant", _begun_by(frozenset(waiting)), after=first)
                holder = waiting.pop(begun.controller)
                grant_order.append(begun.controller)
                group.call(holder, "write", "wrote", text=f"round {round_number}", slot=_SYNC)
                group.call(holder, "end", "ends", slot=_SYNC)
        request_order = [controller.name for controller in controllers] * _ROUNDS
        self.check(
            f"{len(grant_order)} jobs were granted in request order",
            passed=grant_order == request_order,
        )

    def wait_until_queued(self, client: Client, controller: ControllerProcess) -> None:
        """Wait until the controller's request is in the store, which fixes its queue position."""
        deadline, pause = clock.monotonic() + STEP_TIMEOUT, threading.Event()
        while clock.monotonic() < deadline:
            status = client.status(self.vm)
            if any(job.controller == controller.name for job in (*status.holders, *status.waiters)):
                return
            pause.wait(0.005)  # poll: the store notifies only the waiter itself
        raise StepFailed(f"the request of {controller.name} was not queued")

    def show_kill(
        self, group: ControllerGroup, victim: ControllerProcess, waiter: ControllerProcess
    ) -> None:
        group.print_title("2. The holder is killed (SIGKILL)")
        group.call(victim, "begin", "begun", job=Job.MODIFY, wait=30)
        group.call(waiter, "begin", "waits", job=Job.MODIFY, wait=30)
        after = len(group.events)
        killed_at = clock.monotonic()
        victim.send_signal(signal.SIGKILL)
        group.print_message(f"{victim.name} was killed")
        begun = group.expect(waiter, "begun", after=after)
        elapsed = begun.at - killed_at
        group.call(waiter, "write", "wrote", text="after the kill", slot=_SYNC)
        group.call(waiter, "end", "ends", slot=_SYNC)
        self.check(
            f"the killed holder's job was granted again after {elapsed:.2f} s"
            f" (limit {self.max_takeover:g} s)",
            passed=elapsed <= self.max_takeover,
        )

    def show_freeze(
        self, group: ControllerGroup, frozen: ControllerProcess, waiter: ControllerProcess
    ) -> None:
        group.print_title("3. The holder is frozen (SIGSTOP) for longer than its TTL")
        old = group.call(frozen, "begin", "begun", job=Job.MODIFY, wait=30)
        group.call(waiter, "begin", "waits", job=Job.MODIFY, wait=30)
        after = len(group.events)
        freeze(frozen.process)
        group.print_message(f"{frozen.name} was frozen just before a write")
        frozen.send_command("write", text="too late", slot=_SYNC)
        new = group.expect(waiter, "begun", after=after)
        group.call(waiter, "write", "wrote", text="by the new holder", slot=_SYNC)
        group.print_message(f"{frozen.name} resumes (SIGCONT)")
        after = len(group.events)
        frozen.send_signal(signal.SIGCONT)
        answer = group.expect(frozen, "refused", "wrote", after=after)
        checked = group.call(frozen, "check", "checked", slot=_SYNC)
        group.call(waiter, "end", "ends", slot=_SYNC)
        frozen.send_command("drop", slot=_SYNC)
        self.check(
            f"the late write with token {old.token} was refused by the guard, which had seen"
            f" {new.token}",
            passed=answer.data.get("error") == "StaleToken" and new.token > old.token,
        )
        self.check("the frozen holder detected its lost lease", passed=checked.data["lost"])

    def show_migration(
        self,
        group: ControllerGroup,
        owner: ControllerProcess,
        requester: ControllerProcess,
        third: ControllerProcess,
    ) -> None:
        group.print_title("4. A migration runs: queries are allowed, modify jobs wait")
        pid = owner.process.pid
        group.wait(f"the restart of {owner.name}", lambda event: event.data.get("pid") == pid)
        migration = group.call(owner, "begin_async", "begun", kind="migration out")
        query = group.call(requester, "begin", "begun", "waits", "refused", job=Job.QUERY, wait=1)
        self.check("a query began while the migration ran", passed=query.name == "begun")
        group.call(requester, "end", "ends", slot=_SYNC)
        after = len(group.events)
        requester.send_command("begin", job=Job.MODIFY, wait=0.4)
        refused = group.expect(requester, "refused", "begun", after=after)
        message = str(refused.data.get("message", ""))
        self.check(
            "a modify request timed out, and the error named the blocking job",
            passed=refused.data.get("error") == "JobTimeout"
            and "blocked by async job 'migration out'" in message
            and " by ctl-a " in message
            and f"token {migration.token}" in message,
        )
        nested = group.call(owner, "nested", "begun")
        group.call(owner, "write", "wrote", text="migration, step 1", slot=_SYNC)
        group.call(owner, "write", "wrote", text="migration", slot=Slot.ASYNC.value)
        group.call(owner, "end", "ends", slot=_SYNC)
        self.check(
            "a nested job ran, and the migration's older token stayed valid",
            passed=nested.token > migration.token,
        )
        group.call(requester, "begin", "waits", job=Job.MODIFY, wait=30)
        after = len(group.events)
        group.call(owner, "allow", "allows", jobs=[Job.QUERY, Job.MODIFY])
        allowed = group.expect(requester, "begun", after=after)
        group.call(owner, "allow", "allows", jobs=[Job.QUERY])
        # Commands run in order, so the mask is set when this one is answered.
        group.call(owner, "check", "checked", slot=Slot.ASYNC.value)
        group.call(requester, "write", "wrote", text="during the migration", slot=_SYNC)
        group.call(requester, "end", "ends", slot=_SYNC)
        group.call(third, "begin", "waits", job=Job.MODIFY, wait=30)
        after = len(group.events)
        ends = group.call(owner, "end", "ends", slot=Slot.ASYNC.value)
        last = group.expect(third, "begun", after=after)
        group.call(third, "write", "wrote", text="after the migration", slot=_SYNC)
        group.call(third, "end", "ends", slot=_SYNC)
        self.check(
            "one modify job began when the mask allowed it, another when the migration ended",
            passed=allowed.at < ends.at <= last.at,
        )

    def check_history(self, group: ControllerGroup) -> None:
        """Check mutual exclusion, token order and the disk's content over all scenarios."""
        begun = sorted((e for e in group.events if e.name == "begun"), key=lambda e: e.token)
        tokens, times = [e.token for e in begun], [e.at for e in begun]
        self.check(
            f"{len(tokens)} grants, each with a larger token than the one before",
            passed=len(set(tokens)) == len(tokens) and times == sorted(times),
        )
        ends = {e.token: e.at for e in group.events if e.name == "ends"}
        sync = [e for e in begun if parse_job(e.data["job"]).kind is None]
        self.check(
            "no sync job began before the previous holder had finished, died or frozen",
            # A holder without an "ends" event was killed or frozen; the default 0 lets it pass.
            passed=all(ends.get(earlier.token, 0) <= later.at for earlier, later in pairwise(sync)),
        )
        journal = (self.folder / "journal").read_text(encoding="utf-8").splitlines()
        wrote = [e for e in group.events if e.name == "wrote"]
        written = [(line.split(maxsplit=2)[1], line.split(maxsplit=2)[2]) for line in journal]
        self.check(
            f"the disk contains exactly the {len(wrote)} writes of the holders",
            passed=written == [(str(e.token), e.data["text"]) for e in wrote],
        )
        sync_tokens = [int(line.split()[1]) for line in journal if line.startswith(_SYNC)]
        in_order = sync_tokens == sorted(sync_tokens)
        self.check("no write with an older token followed one with a newer token", passed=in_order)

    def clean_up(self, client: Client) -> bool:
        """Remove the jobs of killed controllers, and return whether the VM is idle."""
        try:
            if not client.status(self.vm).idle:
                client.begin(self.vm, Job.MODIFY, wait=self.max_takeover + 1).end()
            return client.status(self.vm).idle
        except DistjobError as error:
            print_message(str(error))
            return False

    def check(self, text: str, *, passed: bool) -> None:
        """Record the result of a check for the summary."""
        self.checks.append((passed, text))


def _begun_by(names: frozenset[str]) -> Callable[[Event], bool]:
    """Return a predicate that matches a grant to any of the named controllers."""
    return lambda event: event.name == "begun" and event.controller in names
