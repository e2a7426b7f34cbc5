"""The production files and the manual's procedures give a safe store that keeps its data."""

import importlib

import msgspec
import pytest

import distjob
from distjob import worker
from distjob.fencing import Guard
from distjob.placement.host import Host
from support.production import GUIDE, ROOT, blocks_of, deployed, shell
from support.wait import until
from support.workers import Worker, nothing

WAIT = 120

pytestmark = pytest.mark.timeout(1200)


def with_history(site):
    settings = distjob.config.load(site.config)
    history = distjob.config.load({"history": True, "backend": "memory"}).history
    return msgspec.structs.replace(settings, history=history)


def connect(site):
    return distjob.connect(with_history(site))


def assert_files_are_unchanged(site):
    for file in (ROOT / "deploy" / site.store / "production").iterdir():
        if file.name != "distjob.yaml":
            assert all((copy / file.name).read_text() == file.read_text() for copy in site.servers)


def await_store(site):
    """Wait until the store accepts a change that needs its replicas."""

    def is_ready():
        try:
            with connect(site) as jobs:
                jobs.begin_async("probe", "backup", wait=WAIT, on_owner_loss="orphan").end()
        except (distjob.BackendUnavailable, distjob.LeaseLost):
            site.on_controller("distjob discard probe --config distjob.yaml", check=False)
            return False
        return True

    until(is_ready, WAIT)


def use_all_features(site, guard, name):
    """Use a job, a limit, a worker, the history and a claim. Leave data under ``name``."""
    with connect(site) as jobs, connect(site) as other:
        with jobs.begin("guarded", "modify", wait=WAIT) as lease:
            guard.admit("guarded", lease.fence)
            assert other.try_begin("guarded", "modify") is None
        with jobs.acquire("pool", limit=1), pytest.raises(distjob.JobTimeout):
            other.acquire("pool", limit=1, wait=0)

        ticket = worker.accept(jobs, f"{name}-done", "backup")
        with Worker("asyncio", with_history(site), {"backup": nothing}):
            assert worker.outcome(jobs, f"{name}-done", ticket, wait=WAIT).state == "done"
        assert jobs.history(f"{name}-done")

        worker.accept(jobs, f"{name}-accepted", "dump", labels={"pool": "cold"})
        Host(jobs, "host-a").start(f"{name}-claimed", name)
        with pytest.raises(distjob.WrongHost):
            Host(other, "host-b").start(f"{name}-claimed", name)
    site.on_controller(f"distjob hold {name}-held --reason disk --config distjob.yaml")
    return {name: ticket}


def assert_has_data(site, tickets):
    """Check that the store has exactly what `use_all_features` left for these results."""
    await_store(site)
    with connect(site) as jobs:
        busy = {f"{name}-{kind}" for name in tickets for kind in ("accepted", "held")}
        assert {status.vm for status in jobs.list()} - {"guarded"} == busy
        assert {found.vm for found in jobs.placements()} == {f"{n}-claimed" for n in tickets}
        for name, ticket in tickets.items():
            assert worker.outcome(jobs, f"{name}-done", ticket).state == "done"
            assert jobs.history(f"{name}-done")
            assert jobs.try_begin(f"{name}-held", "modify") is None
            with pytest.raises(distjob.WrongHost):
                Host(jobs, "host-b").start(f"{name}-claimed", name)


@pytest.mark.parametrize("store", ["redis", "etcd", "zookeeper"])
def test_data_survives_a_restart_a_failover_and_a_restore(store, tmp_path):
    checks = importlib.import_module(f"support.production_{store}")
    with (
        deployed(store, tmp_path, create_namespace=False) as site,
        Guard(tmp_path / "marks.db", volatile=True) as guard,
    ):
        assert_files_are_unchanged(site)
        refused = site.until_answered("distjob ls --config distjob.yaml")
        assert "run 'distjob init'" in refused.stderr
        identity = site.create_namespace().strip()
        assert distjob.config.load(site.config).store_id == identity
        site.follow("Check the store", GUIDE)
        tickets = use_all_features(site, guard, "new")
        checks.assert_refuses_strangers(site)

        site.on_each_server("docker compose down")
        site.on_each_server("docker compose up -d")
        assert_has_data(site, tickets)
        tickets |= use_all_features(site, guard, "restarted")

        leader = checks.leader(site)
        site.on_server(leader, "docker compose kill")
        assert_has_data(site, tickets)
        tickets |= use_all_features(site, guard, "failover")
        site.on_server(leader, "docker compose up -d")

        with connect(site) as jobs, jobs.begin("guarded", "modify", wait=WAIT):
            site.follow("Back up")
        site.copy_backup()

        # A power cut after the backup. The guard then sees tokens that the backup does not know.
        site.on_each_server("docker compose kill")
        site.on_each_server("docker compose up -d")
        assert_has_data(site, tickets)
        use_all_features(site, guard, "lost")
        use_all_features(site, guard, "lost-too")

        site.follow("Restore")
        assert_has_data(site, tickets)
        use_all_features(site, guard, "restored")

        site.on_each_server("docker compose down -v -t 0")
        site.follow("Restore")
        assert_has_data(site, tickets)
        use_all_features(site, guard, "rebuilt")
        checks.assert_refuses_strangers(site)
        site.follow("Check the store", GUIDE)


@pytest.mark.parametrize("store", ["redis", "etcd", "zookeeper"])
def test_job_stays_held_while_the_servers_restart_with_renewed_certificates(store, tmp_path):
    renew, check = blocks_of("reference/maintenance.md", "Renewing certificates")
    [checklist] = blocks_of("howto/operations.md", "Checklist")
    dates = 'for file in */secrets/*.pem; do openssl x509 -in "$file" -noout -enddate; done'
    with deployed(store, tmp_path) as site:
        site.on_controller(checklist.replace("/etc/distjob/", ""))
        site.on_controller("echo 'session: {ttl: 30}' >>distjob.yaml; cp -r . ../../late")
        folder = site.secrets.parent
        old_dates = set(shell(dates, folder).stdout.splitlines())

        # The holder keeps the old certificates, like a client that gets its copy last.
        with distjob.connect(tmp_path / "late/distjob.yaml") as late:
            lease = late.begin("vm", "modify", wait=WAIT)
            shell(renew, folder)
            assert old_dates.isdisjoint(shell(dates, folder).stdout.splitlines())
            site.follow("Restart the servers")
            await_store(site)
            site.on_controller(check)
            with connect(site) as jobs:
                assert [job.token for job in jobs.status("vm").holders] == [lease.token]
                lease.check()
                lease.end()
                jobs.begin("vm", "modify", wait=WAIT).end()
