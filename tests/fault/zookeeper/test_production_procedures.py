"""The procedures and checks of the production setup that only ZooKeeper has."""

import pytest
from kazoo.exceptions import NoAuthError

import distjob
from distjob.testing.contract import try_until
from support.production import deployed
from support.production_zookeeper import NAMESPACE, client_of, password_of

ADMIN = "docker compose exec -T zookeeper sh /admin.sh"

pytestmark = [pytest.mark.third_tier, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with deployed("zookeeper", tmp_path_factory.mktemp("production")) as site:
        next_token(site)
        yield site


def next_token(site):
    def begin():
        with distjob.connect(site.config) as jobs, jobs.begin("vm", "modify", wait=120) as lease:
            return lease.token

    return try_until(begin)


def test_replaced_password_has_no_access(site):
    with client_of(site, "server", password_of(site)) as former:
        assert former.get(f"{NAMESPACE}/format")
        assert "require a login" in site.follow("Replace the password")
        former.sync(NAMESPACE)
        with pytest.raises(NoAuthError):
            former.get(f"{NAMESPACE}/format")
    assert next_token(site)


def test_start_can_be_repeated(site):
    site.follow("Start the servers")
    assert next_token(site)


def test_server_with_a_damaged_file_is_replaced(site):
    before = next_token(site)
    site.damage(0, "/data/version-2/currentEpoch")
    site.await_log(0, "Unable to load database")
    site.follow("Replace a server")
    assert "format" in site.on_server(0, f"{ADMIN} cli ls {NAMESPACE}").stdout
    assert next_token(site) > before


def test_truncated_backup_deletes_nothing(site):
    site.follow("Back up")
    files = "docker compose exec -T zookeeper ls /data/version-2 /datalog/version-2"
    before = set(site.on_server(0, files).stdout.split())
    restore = "head -c 4000 backup.tar | docker compose run --rm -T zookeeper sh /admin.sh restore"
    assert site.on_server(0, restore, check=False).returncode
    assert set(site.on_server(0, files).stdout.split()) >= before


def test_tokens_are_not_raised_while_a_controller_runs(site):
    with (
        distjob.connect(site.config) as jobs,
        jobs.begin("vm", "modify", wait=120),
        client_of(site, "root") as root,
    ):
        root.sync(NAMESPACE)
        before = root.get(f"{NAMESPACE}/format")
        done = site.on_server(0, f"{ADMIN} raise-tokens prod", check=False)
        assert done.returncode
        assert "stop all its controllers" in done.stderr
        assert root.get(f"{NAMESPACE}/format") == before
