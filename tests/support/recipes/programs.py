"""The rows for Python programs that hold a job themselves.

program.py            the base class, with the time limit and the operator's runbook
plain_programs.py     the examples that work on files, or that only print their steps
libvirt_programs.py   the examples that call libvirt
instruments.py        adds points to an example, in the example's process
"""

from support.recipes import libvirt_programs, plain_programs
from support.recipes.recipe import NoRecipe

RECIPES = [
    plain_programs.ReadmeMigration,
    plain_programs.SnapshotAndCopy,
    plain_programs.BackupWithPhase,
    plain_programs.MigrationWithMask,
    plain_programs.HandOver,
    plain_programs.MigrationWithLimits,
    plain_programs.GroupSnapshot,
    plain_programs.TutorialController,
    plain_programs.FlaskService,
    plain_programs.HandlerUnderTest,
    libvirt_programs.Grow,
    libvirt_programs.GrowOnAsyncio,
    libvirt_programs.ControlPlane,
    libvirt_programs.Resize,
    libvirt_programs.Save,
    libvirt_programs.BackUp,
    libvirt_programs.MigrationHandOver,
]

ONE_STEP = "each job has one step"
NO_WORK = "it shows how jobs are granted or reported, and does no work on a VM"
A_TEST = "it is a test, which does no work on a VM"
ON_ITS_ENGINE = "an engine repeats its steps, so tests/fault/test_engines.py interrupts it"
OUTLASTING = "it has one step, which tests/fault/test_outlasting_work.py interrupts"

NO_RECIPES = [
    NoRecipe("docs/examples/engines/resize_celery.py", "begin_step", ON_ITS_ENGINE),
    NoRecipe("docs/examples/engines/resize_reconcile.py", "begin_step", ON_ITS_ENGINE),
    NoRecipe("docs/examples/engines/resize_taskflow.py", "begin_step", ON_ITS_ENGINE),
    NoRecipe("docs/examples/engines/resize_temporal.py", "begin_step", ON_ITS_ENGINE),
    NoRecipe("docs/examples/flask/test_app.py", "put_disk", "it tests app.py, which has a row"),
    NoRecipe("docs/explanation/fencing.md", "def write_disk", ONE_STEP),
    NoRecipe("docs/explanation/fencing.md", "def move_disk", ONE_STEP),
    NoRecipe("docs/howto/async-jobs.md", "wait_abort", "it reports the progress of one step"),
    NoRecipe("docs/howto/async-jobs.md", "jobs.orphans()", NO_WORK),
    NoRecipe("docs/howto/asyncio.md", "def resize", ONE_STEP),
    NoRecipe("docs/howto/asyncio.md", "def grow", OUTLASTING),
    NoRecipe("docs/howto/asyncio.md", "def copy_disk", OUTLASTING),
    NoRecipe("docs/howto/coming-from.md", "old_lock", ONE_STEP),
    NoRecipe("docs/howto/engines.md", "resize-17", NO_WORK),
    NoRecipe("docs/howto/engines.md", "def copy_disk", ON_ITS_ENGINE),
    NoRecipe("docs/howto/errors.md", "def resize", ONE_STEP),
    NoRecipe("docs/howto/errors.md", "def copy_disk", OUTLASTING),
    NoRecipe("docs/howto/errors.md", "distjob run", OUTLASTING),
    NoRecipe("docs/howto/errors.md", "import json", NO_WORK),
    NoRecipe("docs/howto/history.md", "jobs.history(", NO_WORK),
    NoRecipe("docs/howto/history.md", "audit_hook", NO_WORK),
    NoRecipe("docs/howto/jobs.md", "held for", ONE_STEP),
    NoRecipe("docs/howto/jobs.md", "try_begin", NO_WORK),
    NoRecipe("docs/howto/jobs.md", "AgentJob.MODIFY", NO_WORK),
    NoRecipe("docs/howto/libvirt.md", "distjob.libvirt.install(", "it makes one change"),
    NoRecipe("docs/howto/limits.md", "template-7", ONE_STEP),
    NoRecipe("docs/howto/limits.md", "two holders", NO_WORK),
    NoRecipe("docs/howto/metrics.md", "generate_latest", NO_WORK),
    NoRecipe("docs/howto/metrics.md", "Spans", NO_WORK),
    NoRecipe("docs/howto/metrics.md", "LogHook", NO_WORK),
    NoRecipe("docs/howto/metrics.md", "def alert", NO_WORK),
    NoRecipe("docs/howto/quickstart.md", "holding", NO_WORK),
    NoRecipe("docs/howto/services.md", "FastAPI(", ONE_STEP),
    NoRecipe("docs/howto/services.md", "AsyncSession", OUTLASTING),
    NoRecipe("docs/howto/services.md", "django", OUTLASTING),
    NoRecipe("docs/howto/services.md", "flask", OUTLASTING),
    NoRecipe("docs/howto/services.md", "ThreadPool", OUTLASTING),
    NoRecipe("docs/howto/services.md", "Celery(", ONE_STEP),
    NoRecipe("docs/howto/services.md", "def main", ONE_STEP),
    NoRecipe("docs/howto/sql-guard.md", "def add_memory", "its work is one transaction"),
    NoRecipe("docs/howto/testing.md", "test_busy_vm", A_TEST),
    NoRecipe("docs/howto/testing.md", "def test_command_sees", A_TEST),
    NoRecipe("docs/howto/testing.md", "test_service_uses", A_TEST),
    NoRecipe("docs/howto/testing.md", "test_on_asyncio", A_TEST),
    NoRecipe("docs/howto/testing.md", "test_backup_is_adopted", A_TEST),
    NoRecipe("docs/howto/tooz.md", "get_lock", NO_WORK),
    NoRecipe("docs/index.md", "attach the disk", ONE_STEP),
    NoRecipe("docs/reference/semantics.md", "begin_agent", NO_WORK),
]
