"""Apply the manual's rules for containers and production settings to everything that users copy.

The tests search deploy/, docs/ and the README, so they also cover a new file or a new code block.
"""

import re
import textwrap
from pathlib import Path, PurePosixPath

import pytest
import yaml

from distjob import ConfigError
from distjob.config import load

ROOT = Path(__file__).parents[3]
FILES = sorted(
    file
    for file in (ROOT / "README.md", *ROOT.glob("deploy/**/*"), *ROOT.glob("docs/**/*"))
    if file.is_file() and "_build" not in file.parts
)
PAGES = {file: file.read_text() for file in FILES if file.suffix == ".md"}
STORE_ID = "0b0e7c1e-5a55-4a0e-9d43-3f1c2b6a7d10"
SECRET_VALUES = {"redis-url": "rediss://user:password@redis/0", "store-id": f"{STORE_ID}\n"}
IMAGE_SETTINGS = "/etc/distjob/distjob.yaml"
"""The value of DISTJOB_CONFIG in the shipped image."""
DISPOSABLE_SETTINGS = "docs/examples/control-plane/distjob.yaml"
"""Needs no store_id, because the example creates a Redis server and deletes it at the end."""
_YAML_BLOCK = re.compile(r"(?ms)^( *)```ya?ml\n(?P<text>.*?)^\1```$")
_HERE_DOCUMENT = re.compile(r"(?ms)<<-? *['\"]?(\w+)['\"]?[^\n]*\n(?P<text> *apiVersion:.*?)^ *\1$")


def yaml_texts():
    """Yield the name and the text of each YAML file, and of each piece of YAML in a page."""
    for file in FILES:
        if file.suffix in (".yaml", ".yml"):
            yield str(file.relative_to(ROOT)), file.read_text()
    for file, page in PAGES.items():
        for match in (*_YAML_BLOCK.finditer(page), *_HERE_DOCUMENT.finditer(page)):
            line = page.count("\n", 0, match.start()) + 1
            yield f"{file.relative_to(ROOT)}:{line}", textwrap.dedent(match["text"])


def mappings_in(value):
    """Yield all mappings in a YAML value, at any depth."""
    if isinstance(value, dict):
        yield value
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            yield from mappings_in(item)


def pods_in(documents):
    """Return the pods and pod templates of any kind of workload."""
    return [one for one in mappings_in(documents) if "containers" in one.get("spec", ())]


def containers_of(pod):
    return [*pod["spec"].get("initContainers", ()), *pod["spec"]["containers"]]


def of_kind(documents, kind):
    return [one for one in mappings_in(documents) if one.get("kind") == kind]


def runs_python(service):
    """Return whether a Compose service runs Python, judged by its image and its command."""
    words = str([service.get(key) for key in ("image", "entrypoint", "command")])
    return bool(re.search(r"python|\.py\b|['/]distjob[ ']|distjob-serve", words))


def names_a_remote_store(document):
    """Return whether ``document`` is a complete settings file for a server on another host."""
    sections = [document[key] for key in ("redis", "etcd", "zookeeper") if key in document]
    if not sections or "namespace" not in document:  # another kind of file, or only some keys
        return False
    return not re.search(r"localhost|127\.0\.0\.1|unix:", str(sections))


TEXTS = dict(yaml_texts())
SOURCES = {name: list(yaml.safe_load_all(text)) for name, text in TEXTS.items()}
PODS = [
    pytest.param(pod, documents, id=name)
    for name, documents in SOURCES.items()
    for pod in pods_in(documents)
]
COMPOSE_SERVICES = {
    f"{name}:{key}": service
    for name, documents in SOURCES.items()
    for document in documents
    for key, service in document.get("services", {}).items()
}
PYTHON_SERVICES = [name for name, service in COMPOSE_SERVICES.items() if runs_python(service)]
DOCKERFILES = [str(file.relative_to(ROOT)) for file in FILES if "Dockerfile" in file.name]
REMOTE_SETTINGS = [
    name
    for name, documents in SOURCES.items()
    if names_a_remote_store(documents[0]) and name != DISPOSABLE_SETTINGS
]


def secrets_of_the_guides():
    """Return the keys of each secret that a command in the manual creates."""
    commands = re.findall(r"create secret generic (\S+)(.*)", "\n".join(PAGES.values()))
    return {name: re.findall(r"--from-\w+=([\w-]+)", options) for name, options in commands}


def mount_volumes(container, pod, documents, root):
    """Create the container's ConfigMaps and secrets below ``root``. Return its settings file."""
    volumes = {volume["name"]: volume for volume in pod["spec"].get("volumes", ())}
    maps = {one["metadata"]["name"]: one["data"] for one in of_kind(documents, "ConfigMap")}
    for mount in container.get("volumeMounts", ()):
        volume, files = volumes[mount["name"]], {}
        if "configMap" in volume:
            files = maps[volume["configMap"]["name"]]
        elif "secret" in volume:
            keys = secrets_of_the_guides().get(volume["secret"]["secretName"], ())
            files = {key: SECRET_VALUES.get(key, "") for key in keys}
        folder = root / PurePosixPath(mount["mountPath"]).relative_to("/")
        folder.mkdir(parents=True, exist_ok=True)
        for name, text in files.items():
            (folder / name).write_text(text.replace("_file: /", f"_file: {root}/"))
    variables = {one["name"]: one.get("value") for one in container.get("env", ())}
    return root / PurePosixPath(variables.get("DISTJOB_CONFIG", IMAGE_SETTINGS)).relative_to("/")


def test_search_finds_the_known_files():
    assert {pod.id for pod in PODS} >= {
        "deploy/kubernetes/controller.yaml",
        "deploy/kubernetes/distjob-serve.yaml",
    }
    assert "docs/examples/control-plane/compose.yaml:summary" in PYTHON_SERVICES
    assert "deploy/serve/Dockerfile" in DOCKERFILES
    for store in "redis", "etcd", "zookeeper":
        assert f"deploy/{store}/production/distjob.yaml" in REMOTE_SETTINGS
    assert any(name.startswith("README.md:") for name in SOURCES)
    pages = [documents for name, documents in SOURCES.items() if ".md:" in name]
    printed = sum(len(re.findall(r"(?m)^ *apiVersion:", page)) for page in PAGES.values())
    assert sum("apiVersion" in one for one in mappings_in(pages)) == printed


@pytest.mark.parametrize(("pod", "documents"), PODS)
def test_pod_pins_the_store_with_the_secrets_of_the_guide(pod, documents, tmp_path):
    for container in pod["spec"]["containers"]:
        file = mount_volumes(container, pod, documents, tmp_path / container["name"])
        assert load(file).store_id == STORE_ID


@pytest.mark.parametrize(("pod", "documents"), PODS)
def test_pod_refuses_an_empty_or_missing_store_id(pod, documents, tmp_path):
    file = mount_volumes(pod["spec"]["containers"][0], pod, documents, tmp_path)
    [secret] = tmp_path.rglob("store-id")
    secret.write_text("")
    with pytest.raises(ConfigError, match="store_id"):
        load(file)
    secret.unlink()
    with pytest.raises(ConfigError, match="store_id"):
        load(file)


@pytest.mark.parametrize(("pod", "documents"), PODS)
def test_pod_has_an_init_process(pod, documents):
    """The image's own is not enough: users replace the image, and ``command`` overrides it."""
    assert pod["spec"].get("shareProcessNamespace") is True


@pytest.mark.parametrize(("pod", "documents"), PODS)
def test_probes_do_not_depend_on_the_store(pod, documents):
    for container in containers_of(pod):
        for kind in "startupProbe", "livenessProbe", "readinessProbe":
            if probe := container.get(kind):
                assert "tcpSocket" in probe or probe.get("httpGet", {}).get("path") == "/healthz"


@pytest.mark.parametrize(("pod", "documents"), PODS)
def test_containers_have_a_cpu_request_and_no_cpu_limit(pod, documents):
    for container in pod["spec"]["containers"]:
        assert "cpu" in container["resources"]["requests"]
        assert "cpu" not in container["resources"].get("limits", {})


@pytest.mark.parametrize(("pod", "documents"), PODS)
def test_pod_meets_the_security_level_restricted(pod, documents):
    spec = pod["spec"]
    assert not any(spec.get(key) for key in ("hostNetwork", "hostPID", "hostIPC"))
    allowed_volumes = {"configMap", "secret", "emptyDir", "projected", "persistentVolumeClaim"}
    for volume in spec.get("volumes", ()):
        assert volume.keys() - {"name"} <= allowed_volumes
    for container in containers_of(pod):
        context = spec.get("securityContext", {}) | container.get("securityContext", {})
        assert context.get("runAsNonRoot") is True
        assert context.get("runAsUser") != 0
        assert context.get("seccompProfile") == {"type": "RuntimeDefault"}
        assert context.get("allowPrivilegeEscalation") is False
        assert context.get("capabilities") == {"drop": ["ALL"]}
        assert not context.get("privileged")
        assert not any("hostPort" in port for port in container.get("ports", ()))


def selects(selector, labels):
    assert "matchExpressions" not in selector, "this test understands only matchLabels"
    return selector.get("matchLabels", {}).items() <= labels.items()


def admits_prometheus(rule, ports):
    """Return whether an ingress rule admits the pod of a usual installation to one of ``ports``."""
    namespace = {"kubernetes.io/metadata.name": "monitoring"}
    labels = {"app.kubernetes.io/name": "prometheus"}
    return any(port["port"] in ports for port in rule["ports"]) and any(
        "namespaceSelector" in peer
        and selects(peer["namespaceSelector"], namespace)
        and selects(peer.get("podSelector", {}), labels)
        for peer in rule["from"]
    )


def test_network_policies_admit_prometheus_to_the_pods_that_ask_to_be_scraped():
    documents = list(SOURCES.values())
    scraped = [
        pod
        for pod in pods_in(documents)
        if pod.get("metadata", {}).get("annotations", {}).get("prometheus.io/scrape") == "true"
    ]
    assert scraped
    for pod in scraped:
        number = int(pod["metadata"]["annotations"]["prometheus.io/port"])
        declared = [port for each in containers_of(pod) for port in each.get("ports", ())]
        ports = {number, *(one.get("name") for one in declared if one["containerPort"] == number)}
        policies = [
            policy["spec"]
            for policy in of_kind(documents, "NetworkPolicy")
            if selects(policy["spec"]["podSelector"], pod["metadata"]["labels"])
        ]
        rules = [rule for policy in policies for rule in policy.get("ingress", ())]
        assert not policies or any(admits_prometheus(rule, ports) for rule in rules)


@pytest.mark.parametrize("name", PYTHON_SERVICES)
def test_compose_service_that_runs_python_has_an_init_process(name):
    assert COMPOSE_SERVICES[name].get("init") is True


@pytest.mark.parametrize("name", DOCKERFILES)
def test_image_has_an_init_process(name):
    last_stage = (ROOT / name).read_text().rpartition("\nFROM ")[2]
    assert re.search(r'(?m)^ENTRYPOINT \["tini", ', last_stage)


def test_only_the_development_cluster_switches_off_the_protection_of_its_bus():
    files = [file for file in FILES if b"cluster-bus-port-protected-mode" in file.read_bytes()]
    assert files == [ROOT / "deploy/redis/cluster.compose.yaml"]


@pytest.mark.parametrize("name", REMOTE_SETTINGS)
def test_settings_for_a_remote_store_pin_it(name):
    assert SOURCES[name][0].keys() & {"store_id", "store_id_file"}


@pytest.mark.parametrize("name", [name for name in REMOTE_SETTINGS if name.startswith("deploy/")])
@pytest.mark.parametrize("value", [None, ""], ids=["unset", "empty"])
def test_template_does_not_load_until_its_store_id_is_filled_in(name, value, monkeypatch):
    for variable in re.findall(r"\$\{(\w+_PASSWORD)\}", TEXTS[name]):
        monkeypatch.setenv(variable, "password")
    monkeypatch.delenv("DISTJOB_STORE_ID", raising=False)
    if value is not None:
        monkeypatch.setenv("DISTJOB_STORE_ID", value)
    with pytest.raises(ConfigError, match=r"\d: store_id: "):
        load(ROOT / name)
