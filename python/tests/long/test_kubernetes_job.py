"""Runs `examples/kubernetes.yaml` with a real API server and Job controller. Processes imitate the pods."""

import json
import secrets
import ssl
import subprocess
import urllib.error
import urllib.request
from contextlib import ExitStack

import psutil
import pytest
import yaml
from ports import reserve_ports
from scheduler_support import (
    EXAMPLES,
    SLOW_TRAINING,
    assert_matches_uninterrupted_run,
    events,
    is_training,
    open_sandbox,
    require,
    wait_for,
    write_ratings,
)

CORE, BATCH = "/api/v1/namespaces/default", "/apis/batch/v1/namespaces/default"
INDEX = "batch.kubernetes.io/job-completion-index"


class Api:
    """A client of the API server that asks it to reject unknown and duplicate fields."""

    def __init__(self, url, token, certificate):
        self.url, self._token = url, token
        handler = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=certificate))
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), handler)

    def __call__(self, method, path, body=None):
        """Sends a request, and returns the response."""
        content_type = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": content_type}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"{self.url}{path}?fieldValidation=Strict", data, headers, method=method)
        try:
            with self._opener.open(request, timeout=60) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            raise OSError(f"{method} {path}: {error.read().decode()}") from None

    def is_ready(self):
        """Returns whether the server has started."""
        try:
            return bool(self("GET", CORE))
        except OSError:
            return False


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    """Yields a client of a control plane on loopback that runs only the Job controller."""
    require("etcd", "kube-apiserver", "kube-controller-manager", "openssl")
    directory, token = tmp_path_factory.mktemp("control-plane"), secrets.token_hex(16)
    certificate = "req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    subprocess.run(["openssl", *f"{certificate} -keyout key -out certificate".split()], cwd=directory, check=True)
    (directory / "tokens").write_text(f"{token},admin,admin,system:masters\n")
    with ExitStack() as stack:

        def start(command):
            log = stack.enter_context(open(directory / f"{command.split()[0]}.log", "w"))
            process = stack.enter_context(subprocess.Popen(command.split(), cwd=directory, stdout=log, stderr=log))
            stack.callback(process.kill)

        ports = stack.enter_context(reserve_ports(3))
        client, peer = (f"http://127.0.0.1:{port}" for port in ports[:2])
        start(f"etcd --listen-client-urls={client} --advertise-client-urls={client} --listen-peer-urls={peer}")
        start(
            f"kube-apiserver --etcd-servers={client} --bind-address=127.0.0.1 --secure-port={ports[2]} "
            "--advertise-address=127.0.0.1 --endpoint-reconciler-type=none --service-cluster-ip-range=10.0.0.0/24 "
            "--tls-cert-file=certificate --tls-private-key-file=key --token-auth-file=tokens --anonymous-auth=false "
            "--service-account-issuer=test --service-account-key-file=key --service-account-signing-key-file=key "
            "--disable-admission-plugins=ServiceAccount"
        )
        api = Api(f"https://127.0.0.1:{ports[2]}", token, directory / "certificate")
        wait_for(api.is_ready, f"the API server; see {directory}")
        configuration = {
            "clusters": [{"name": "test", "cluster": {"server": api.url, "certificate-authority": "certificate"}}],
            "users": [{"name": "admin", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
            "current-context": "test",
        }
        (directory / "kubeconfig").write_text(yaml.safe_dump(configuration))
        start("kube-controller-manager --kubeconfig=kubeconfig --controllers=job --leader-elect=false --secure-port=0")
        yield api


class Kubelet:
    """Runs the command of each pod in a sandbox, terminates it when the pod is deleted, and reports its status."""

    def __init__(self, api, sandbox):
        self._api, self._sandbox, self._token = api, sandbox, secrets.token_hex(16)
        self._terminated = set()
        #: The process of each running pod, by the pod's name.
        self.processes = {}
        #: The arguments that are appended to the command of new pods.
        self.arguments = []
        #: The indices whose pods are left pending.
        self.unschedulable = set()
        #: The exit codes of each index.
        self.exit_codes = {}

    def running_pod(self, index):
        """Returns the name of the running pod with this completion index, or `None`."""
        return next((name for name in self.processes if name.split("-")[1] == str(index)), None)

    def evict(self, index):
        """Evicts a pod, as `kubectl drain` does."""
        name = self.running_pod(index)
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        self._api("POST", f"{CORE}/pods/{name}/eviction", eviction)

    def run_until(self, condition, description):
        """Serves the pods until `condition` returns a true value, and returns that."""
        return wait_for(lambda: self.start_pods() or self._update_pods() or condition(), description)

    def start_pods(self):
        """Starts the pending pods."""
        for pod in self._api("GET", f"{CORE}/pods")["items"]:
            name, index = pod["metadata"]["name"], pod["metadata"]["annotations"][INDEX]
            is_pending = pod["status"]["phase"] == "Pending" and "deletionTimestamp" not in pod["metadata"]
            if not is_pending or int(index) in self.unschedulable:
                continue
            self._api("POST", f"{CORE}/pods/{name}/binding", {"metadata": {"name": name}, "target": {"name": "node"}})
            (container,) = pod["spec"]["containers"]
            volume = container["volumeMounts"][0]["mountPath"]
            words = [word.replace(volume, ".") for word in (*container["command"], *container["args"])]
            variables = {entry["name"]: self._value(entry, index) for entry in container["env"]}
            self.processes[name] = self._sandbox.start(f"{index}.log", *words, *self.arguments, variables=variables)
            wait_for(lambda name=name: self._container(name) or self.processes[name].poll() is not None, "the pod")
            self._api("PATCH", f"{CORE}/pods/{name}/status", {"status": {"phase": "Running"}})

    def _value(self, variable, index):
        if "value" in variable:
            return variable["value"]
        if "secretKeyRef" in variable["valueFrom"]:
            return self._token
        assert variable["valueFrom"]["fieldRef"]["fieldPath"].endswith(f"['{INDEX}']")
        return index

    def _container(self, name):
        return psutil.Process(self.processes[name].pid).children()

    def _update_pods(self):
        for name, process in list(self.processes.items()):
            pod = self._api("GET", f"{CORE}/pods/{name}")
            if process.poll() is not None:
                del self.processes[name]
                self._report_exit(pod, process.returncode if process.returncode >= 0 else 128 - process.returncode)
            elif "deletionTimestamp" in pod["metadata"] and name not in self._terminated:
                self._terminated.add(name)
                for container in self._container(name):
                    container.terminate()

    def _report_exit(self, pod, code):
        self.exit_codes.setdefault(int(pod["metadata"]["annotations"][INDEX]), []).append(code)
        container = {"name": pod["spec"]["containers"][0]["name"], "state": {"terminated": {"exitCode": code}}}
        status = {"phase": "Failed" if code else "Succeeded", "containerStatuses": [container]}
        self._api("PATCH", f"{CORE}/pods/{pod['metadata']['name']}/status", {"status": status})


@pytest.fixture
def kubelet(api, tmp_path):
    with open_sandbox(tmp_path, ["dunlin-0.dunlin"]) as sandbox:
        yield Kubelet(api, sandbox)
    api("DELETE", f"{BATCH}/jobs/dunlin", {"propagationPolicy": "Background"})
    api("DELETE", f"{CORE}/services/dunlin")
    api("DELETE", f"{CORE}/pods", {"gracePeriodSeconds": 0})
    wait_for(lambda: not api("GET", f"{CORE}/pods")["items"], "the pods to be deleted")


def apply_manifest(api, **job_overrides):
    service, job = yaml.safe_load_all((EXAMPLES / "kubernetes.yaml").read_text())
    job["spec"].update(job_overrides)
    api("POST", f"{CORE}/services", service)
    api("POST", f"{BATCH}/jobs", job)


def job_result(api):
    """Returns the final condition of the Job and its reason, or `None` while it is active."""
    conditions = api("GET", f"{BATCH}/jobs/dunlin")["status"].get("conditions", [])
    return next(((item["type"], item["reason"]) for item in conditions if item["type"] in ("Complete", "Failed")), None)


def test_job_survives_evictions_and_a_late_replacement(api, kubelet, tmp_path):
    write_ratings(tmp_path / "ratings.csv")
    run = tmp_path / "run"
    kubelet.arguments = [*SLOW_TRAINING, "--epochs=1000000"]
    apply_manifest(api, backoffLimit=0)  # Any failure that the policy counts fails the Job.
    kubelet.run_until(lambda: is_training(run, 4), "training")

    # An evicted worker leaves the run, and its replacement joins it.
    kubelet.unschedulable = {2}
    kubelet.evict(2)
    kubelet.run_until(lambda: is_training(run, 3) and kubelet.exit_codes, "the worker to leave")
    kubelet.unschedulable = set()
    assert kubelet.exit_codes == {2: [3]}
    kubelet.run_until(lambda: is_training(run, 4), "the replacement to join")

    # The eviction of rank 0 stops all pods after a checkpoint.
    kubelet.unschedulable = {0, 1, 2, 3}
    kubelet.evict(0)
    kubelet.run_until(lambda: not kubelet.processes, "all pods to exit")
    assert kubelet.exit_codes == {0: [3], 1: [3], 2: [3, 3], 3: [3]}
    epochs = events(run, "ended")[-1]["outcome"]["epochs"]

    # The run finishes before the last replacement starts, which then has nothing to join.
    kubelet.arguments, kubelet.unschedulable = [*SLOW_TRAINING, f"--epochs={epochs + 3}"], {3}
    leader = kubelet.run_until(lambda: kubelet.running_pod(0), "a new rank 0")
    assert kubelet.processes[leader].wait(300) == 0
    kubelet.unschedulable = set()
    wait_for(lambda: kubelet.start_pods() or kubelet.running_pod(3), "the late replacement")
    assert kubelet.run_until(lambda: job_result(api), "the Job to end") == ("Complete", "SuccessPolicy")
    assert events(run, "started")[-1]["resumed_epochs"] >= epochs
    assert_matches_uninterrupted_run(run, tmp_path / "ratings.csv", epochs + 3)


def test_invalid_input_fails_the_job_without_retries(api, kubelet):
    apply_manifest(api)  # The volume has no data.
    assert kubelet.run_until(lambda: job_result(api), "the Job to end") == ("Failed", "PodFailurePolicy")
    assert [2] in kubelet.exit_codes.values()
