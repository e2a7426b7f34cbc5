"""Generate the SVG drawings in docs/images: python docs/drawings.py

The default mask is taken from the code. A test regenerates the drawings and compares them with the
committed files.
"""

from __future__ import annotations

from html import escape
from pathlib import Path

from distjob.rules.jobs import DEFAULT_MASK, PLAIN_JOBS, Slot

FOLDER = Path(__file__).parent / "images"
INK, FAINT, BLUE, GREEN, RED, AMBER = (
    "#1c2733",
    "#5b6b7a",
    "#1f5fa8",
    "#1e7042",
    "#b3261e",
    "#8a5a00",
)
FILLS = {BLUE: "#e3eefb", GREEN: "#e2f3e8", RED: "#fbe6e4", AMBER: "#fdf1d8", FAINT: "#f1f4f7"}
RENEWAL_INTERVAL, DEADLINE = 1 / 3, 0.9
"""The renewal interval and the lease deadline, in TTLs. They must match
distjob/protocol/state/session.py."""


ARROW = (
    'markerWidth="8" markerHeight="8" orient="auto-start-reverse">'
    f'<path d="M0 0L8 4L0 8z" fill="{FAINT}"'
)


class Drawing:
    """A fixed-width SVG with text, boxes and lines on a white background."""

    def __init__(self, height: int, title: str, description: str) -> None:
        fonts = 'role="img" font-family="system-ui, sans-serif" font-size="14"'
        self.parts = [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 760 {height}" {fonts}>',
            f"<title>{escape(title)}</title>",
            f"<desc>{escape(description)}</desc>",
            f'<defs><marker id="a" viewBox="0 0 8 8" refX="7" refY="4" {ARROW}/></marker></defs>',
            f'<rect width="760" height="{height}" rx="8" fill="#ffffff"/>',
        ]

    def text(
        self,
        x: float,
        y: float,
        label: str,
        color: str = INK,
        *,
        anchor: str = "start",
        bold: bool = False,
    ) -> None:
        """Add text whose baseline is at ``y``. ``anchor`` is "start", "middle" or "end"."""
        weight = ' font-weight="600"' if bold else ""
        position = f'x="{x:g}" y="{y:g}" text-anchor="{anchor}"'
        self.parts.append(f'<text {position} fill="{color}"{weight}>{escape(label)}</text>')

    def box(
        self,
        x: float,
        y: float,
        width: float,
        height: float,
        color: str,
        *lines: str,
        dashed: bool = False,
    ) -> None:
        """Add a box with centered lines of text, of which the first is a bold title."""
        dashes = ' stroke-dasharray="5 4"' if dashed else ""
        self.parts.append(
            f'<rect x="{x:g}" y="{y:g}" width="{width:g}" height="{height:g}" rx="6"'
            f' fill="{FILLS[color]}" stroke="{color}"{dashes}/>'
        )
        top = y + height / 2 + 5 - 9 * (len(lines) - 1)
        for index, line in enumerate(lines):
            ink = INK if index else color
            self.text(x + width / 2, top + 18 * index, line, ink, anchor="middle", bold=not index)

    def line(
        self,
        x: float,
        y: float,
        x2: float,
        y2: float,
        color: str = FAINT,
        *,
        arrow: bool = False,
        dashed: bool = False,
    ) -> None:
        """Add a line from (x, y) to (x2, y2), optionally with an arrowhead at its end."""
        style = ' marker-end="url(#a)"' * arrow + ' stroke-dasharray="4 4"' * dashed
        self.parts.append(
            f'<line x1="{x:g}" y1="{y:g}" x2="{x2:g}" y2="{y2:g}" stroke="{color}"'
            f' stroke-width="1.5"{style}/>'
        )

    def arrow(self, x: float, x2: float, y: float, label: str) -> None:
        """Add a horizontal arrow from ``x`` to ``x2``, with a label above it."""
        self.line(x, y, x2, y, arrow=True)
        self.text((x + x2) / 2, y - 8, label, anchor="middle")

    def __str__(self) -> str:
        return "\n".join([*self.parts, "</svg>", ""])


def slots() -> Drawing:
    """Draw the three slots of a VM, and a mask that blocks one of two queued requests."""
    allowed = ", ".join(DEFAULT_MASK)
    blocked = [job for job in PLAIN_JOBS if job not in DEFAULT_MASK]
    drawing = Drawing(
        330,
        "The three slots of a VM, and the mask",
        f"While a backup runs in the async slot, its mask allows {allowed} in the sync slot."
        " Other sync jobs wait in the queue.",
    )
    drawing.text(20, 32, "Queue, oldest first", bold=True)
    for index, (job, color, label) in enumerate(
        [("modify", AMBER, "waits: not in the mask"), ("query", GREEN, "starts: in the mask")]
    ):
        drawing.box(20, 52 + 84 * index, 190, 60, color, f"{job} of ctl-{'bc'[index]}", label)
    drawing.box(300, 40, 150, 190, AMBER, "mask", *DEFAULT_MASK)
    drawing.text(375, 254, "allows these sync jobs", FAINT, anchor="middle")
    drawing.text(375, 272, "while the async job runs", FAINT, anchor="middle")
    drawing.line(212, 82, 294, 82, RED, dashed=True)
    drawing.text(252, 74, "no", RED, anchor="middle")
    drawing.line(212, 166, 296, 166, arrow=True)
    drawing.line(452, 110, 526, 110, arrow=True)
    drawing.text(640, 28, "vm-42", anchor="middle", bold=True)
    drawing.box(530, 40, 215, 205, FAINT)
    slot_labels = {
        Slot.SYNC: ("free", GREEN),
        Slot.AGENT: ("free; ignores the mask", GREEN),
        Slot.ASYNC: ("backup of ctl-a", BLUE),
    }
    for index, slot in enumerate(Slot):
        label, color = slot_labels[slot]
        drawing.box(
            542, 52 + 63 * index, 191, 54, color, f"{slot} slot", label, dashed=color == GREEN
        )
    drawing.text(20, 304, f"Blocked by the default mask: {', '.join(blocked)}.", FAINT)
    return drawing


def session() -> Drawing:
    """Draw the timeline of a session whose holder freezes."""
    drawing = Drawing(
        340,
        "A session: TTL, deadline, loss",
        "The holder counts nine tenths of the TTL from sending its last renewal. The store counts"
        " a full TTL from receiving it, so the holder stops before the job is granted again.",
    )
    left, ttl_width = 120, 300

    def x_at(ttls: float) -> float:
        """Convert a time, in TTLs, to an x coordinate."""
        return left + ttl_width * ttls

    last_renewal = 2 * RENEWAL_INTERVAL
    drawing.text(20, 62, "holder", bold=True)
    drawing.text(20, 152, "store", bold=True)
    drawing.text(20, 242, "next waiter", bold=True)
    for y in (58, 148, 238):
        drawing.line(left, y, 740, y)
    for index in range(3):
        drawing.line(
            x_at(index * RENEWAL_INTERVAL), 58, x_at(index * RENEWAL_INTERVAL) + 8, 144, arrow=True
        )
    drawing.text(x_at(0) - 4, 106, "renewals,", FAINT, anchor="end")
    drawing.text(x_at(0) - 4, 124, "every TTL / 3", FAINT, anchor="end")
    frozen_at, resumed_at = last_renewal + 0.15, last_renewal + 1.28
    drawing.box(x_at(frozen_at), 42, ttl_width * (resumed_at - frozen_at), 32, AMBER, "frozen")
    drawing.text(x_at(last_renewal), 34, "last renewal sent", anchor="middle")
    deadline_x = x_at(last_renewal + DEADLINE)
    drawing.line(deadline_x, 22, deadline_x, 116, RED, dashed=True)
    drawing.text(deadline_x - 6, 112, f"deadline: {DEADLINE:g} TTL later", RED, anchor="end")
    end = x_at(last_renewal + 1) + 8
    drawing.line(end, 132, end, 250, RED, dashed=True)
    drawing.line(x_at(last_renewal) + 8, 172, end, 172, BLUE)
    drawing.text(
        (x_at(last_renewal) + 8 + end) / 2, 190, "one TTL after receipt", BLUE, anchor="middle"
    )
    drawing.text(end + 8, 206, "session ends", RED)
    drawing.box(end + 10, 222, 740 - end - 10, 32, GREEN, "holds")
    drawing.box(x_at(0), 222, end - x_at(0) - 6, 32, FAINT, "waits")
    drawing.text(740, 34, "resumes", anchor="end")
    drawing.text(740, 92, "lease.lost", RED, anchor="end")
    drawing.text(
        20, 290, "A running holder stops at its deadline, before the job is granted again."
    )
    drawing.text(20, 312, "A frozen holder cannot stop, so the guard must refuse its late writes.")
    return drawing


def components() -> Drawing:
    """Draw the messages between controllers, store, guard and operators."""
    drawing = Drawing(
        390,
        "The components and their messages",
        "Controllers send commits and renewals to the store, which sends them wake-ups. Their"
        " writes to the resource carry a fence and pass through a guard.",
    )
    drawing.box(20, 30, 190, 70, BLUE, "controller ctl-b", "waits for ctl-a")
    drawing.box(20, 150, 190, 70, BLUE, "controller ctl-a", "holds modify on vm-42")
    store_contents = ("one record for each busy VM", "one session for each controller")
    drawing.box(500, 60, 240, 130, GREEN, "store", *store_contents)
    drawing.box(500, 290, 240, 60, FAINT, "operators", "distjob ls, serve, Grafana")
    drawing.box(20, 290, 120, 60, AMBER, "guard", "keeps marks")
    drawing.box(250, 290, 120, 60, FAINT, "resource", "disk, host")
    drawing.line(498, 80, 216, 60, arrow=True)
    drawing.text(355, 58, "wake-up with the record", anchor="middle")
    drawing.line(212, 165, 494, 130, arrow=True)
    drawing.text(355, 132, "commits: begin, end", anchor="middle")
    drawing.line(212, 195, 494, 165, arrow=True)
    drawing.text(355, 204, "renewals: every TTL / 3", anchor="middle")
    drawing.line(620, 288, 620, 196, arrow=True, dashed=True)
    drawing.text(630, 246, "read")
    drawing.line(80, 222, 80, 284, AMBER, arrow=True)
    drawing.text(90, 258, "writes, with the fence", AMBER)
    drawing.line(142, 320, 244, 320, arrow=True)
    drawing.text(20, 370, "refuses older fences", AMBER)
    return drawing


def job_states() -> Drawing:
    """Draw the states of a job of ``begin_async``."""
    drawing = Drawing(
        290,
        "The states of an async job",
        "A running job can be detached or orphaned, and is then adopted or discarded.",
    )
    drawing.box(20, 20, 130, 240, GREEN, "running")
    drawing.box(620, 20, 120, 240, FAINT, "ended")
    drawing.arrow(152, 616, 46, "end(), the end of the block, or distjob evict")
    for y, state, cause in (
        (80, "detached", "detach(), or an error *"),
        (180, "orphaned", "the owner dies"),
    ):
        drawing.box(340, y, 130, 70, AMBER, state)
        drawing.arrow(152, 336, y + 18, cause)
        drawing.arrow(338, 154, y + 56, "adopt()")
        drawing.arrow(472, 616, y + 38, "distjob discard")
    drawing.text(170, 274, "* once the work has begun", FAINT)
    return drawing


def worker_states() -> Drawing:
    """Draw the states of a job of ``worker.accept``."""
    drawing = Drawing(
        260,
        "The states of an accepted job",
        "An accepted job waits for a worker, and runs until it has ended or is given up. A job"
        " that is given up is retried or discarded.",
    )
    drawing.box(20, 20, 130, 220, BLUE, "waiting", "for a worker")
    drawing.box(620, 20, 120, 220, FAINT, "ended", "done, failed", "or aborted")
    drawing.box(340, 60, 130, 70, GREEN, "running")
    drawing.box(340, 190, 130, 50, RED, "given up")
    drawing.arrow(152, 616, 40, "distjob abort, before the first attempt")
    drawing.arrow(152, 336, 80, "a worker adopts it")
    drawing.arrow(338, 154, 116, "error, stop or crash")
    drawing.arrow(472, 616, 92, "return, JobFailed")
    drawing.text(544, 112, "or the last error", anchor="middle")
    drawing.line(405, 132, 405, 186, arrow=True)
    drawing.text(415, 154, "no attempt is left, and")
    drawing.text(415, 172, "work may be unfinished")
    drawing.arrow(338, 154, 220, "distjob retry")
    drawing.arrow(472, 616, 220, "distjob discard")
    return drawing


def host() -> Drawing:
    """Draw the parts that ``distjob libvirt setup`` installs, and their calls."""
    drawing = Drawing(
        400,
        "One libvirt host",
        "libvirt runs the hook, which claims guests in the store. A timer runs distjob libvirt"
        " sync, which repairs the claims. The optional lock driver in libvirt's daemon asks the"
        " host agent, which moves resume tokens.",
    )
    drawing.text(20, 30, "On each host", bold=True)
    drawing.text(690, 30, "Shared", anchor="middle", bold=True)
    drawing.box(20, 46, 150, 310, FAINT, "libvirt's daemon")
    drawing.box(640, 46, 100, 310, GREEN, "store")
    drawing.box(310, 46, 180, 54, BLUE, "libvirt hook", "admits or refuses")
    drawing.arrow(172, 306, 76, "start, stop")
    drawing.arrow(492, 636, 76, "claims, releases")
    drawing.box(310, 124, 180, 50, BLUE, "distjob libvirt sync")
    drawing.arrow(308, 174, 152, "lists guests")
    drawing.arrow(492, 636, 152, "repairs claims")
    drawing.box(335, 208, 130, 50, BLUE, "timer", "every minute")
    drawing.line(400, 206, 400, 178, arrow=True)
    drawing.box(28, 290, 134, 56, AMBER, "lock driver", "checks resumes", dashed=True)
    drawing.box(310, 290, 180, 56, AMBER, "host agent", dashed=True)
    drawing.arrow(164, 306, 320, "local socket")
    drawing.arrow(492, 636, 320, "resume tokens")
    drawing.text(20, 384, "The dashed parts are optional: setup --lock-driver adds them.", FAINT)
    return drawing


def migration() -> Drawing:
    """Draw the timeline of a live migration; see distjob/placement/tokens.py."""
    drawing = Drawing(
        390,
        "A live migration with the lock driver",
        "The source offers the resume token, and the target accepts it before its process starts."
        " Both hosts have a claim until the source ends. If the switch-over fails and the target"
        " cannot return the resume token, the source stays paused: the guest is stranded.",
    )
    left, offer, accept, pause, resume, end, right = 130, 210, 300, 440, 540, 640, 745
    for x, host_name, event in (
        (offer, "source", "offers"),
        (accept, "target", "accepts"),
        (pause, "source", "pauses"),
        (resume, "target", "resumes"),
        (end, "source", "ends"),
    ):
        drawing.text(x, 26, host_name, anchor="middle")
        drawing.text(x, 44, event, anchor="middle")
        drawing.line(x, 52, x, 268, dashed=True)
    rows = {
        "source's copy": [(left, pause, GREEN, "runs"), (pause, end, AMBER, "paused")],
        "target's copy": [
            (accept, resume, AMBER, "receives the memory"),
            (resume, right, GREEN, "runs"),
        ],
        "claims": [
            (left, accept, BLUE, "source"),
            (accept, end, BLUE, "source and target"),
            (end, right, BLUE, "target"),
        ],
        "resume token": [
            (left, offer, BLUE, "source"),
            (offer, accept, FAINT, "offered"),
            (accept, right, BLUE, "target"),
        ],
    }
    for index, (name, spans) in enumerate(rows.items()):
        y = 66 + 52 * index
        drawing.text(14, y + 22, name, bold=True)
        for since, until, color, label in spans:
            drawing.box(since + 2, y, until - since - 4, 34, color, label)
    drawing.line(pause, 270, resume, 270, RED)
    drawing.line((pause + resume) / 2, 270, (pause + resume) / 2, 296, arrow=True)
    stranded = (
        "The source is paused, and needs the resume token back.",
        "While the store or the target's host is down, the guest is stranded.",
    )
    drawing.box(offer, 300, right - offer, 74, RED, "If the switch-over fails", *stranded)
    return drawing


DRAWINGS = {
    "slots": slots,
    "session": session,
    "components": components,
    "job-states": job_states,
    "worker-states": worker_states,
    "host": host,
    "migration": migration,
}

if __name__ == "__main__":
    for name, draw in DRAWINGS.items():
        (FOLDER / f"{name}.svg").write_text(str(draw()))
