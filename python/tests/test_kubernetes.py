"""Checks that the example Kubernetes manifest is consistent. `long/test_kubernetes_job.py` runs it."""

from pathlib import Path
from typing import Any

import pytest
import yaml

MANIFEST = Path(__file__).parents[2] / "examples" / "kubernetes.yaml"


@pytest.fixture
def resources() -> Any:
    """Returns the Service and the Job."""
    return list(yaml.safe_load_all(MANIFEST.read_text()))


def test_pods_can_discover_each_other(resources: Any) -> None:
    service, job = resources
    name, spec, pod = job["metadata"]["name"], job["spec"], job["spec"]["template"]["spec"]
    # The headless service must publish pods before they are ready, because each pod waits for the others.
    assert (service["spec"]["clusterIP"], service["spec"]["publishNotReadyAddresses"]) == ("None", True)
    assert service["spec"]["selector"] == {"batch.kubernetes.io/job-name": name}
    assert pod["subdomain"] == service["metadata"]["name"]
    (container,) = pod["containers"]
    variables = {entry["name"]: entry.get("value") for entry in container["env"]}
    assert variables["MASTER_ADDR"] == f"{name}-0.{pod['subdomain']}"
    assert spec["completionMode"] == "Indexed"
    assert [str(spec["completions"]), str(spec["parallelism"])] == [variables["WORLD_SIZE"]] * 2
    index = next(entry for entry in container["env"] if entry["name"] == "RANK")["valueFrom"]["fieldRef"]["fieldPath"]
    assert index == "metadata.annotations['batch.kubernetes.io/job-completion-index']"
    # Every mounted volume is defined.
    assert {mount["name"] for mount in container["volumeMounts"]} == {volume["name"] for volume in pod["volumes"]}
