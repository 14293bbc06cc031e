"""Applies a workload and lists its instances with a client from openapi-python-client."""

import importlib
import pkgutil
import ssl
import sys
import time
from pathlib import Path

import palisade_client
from palisade_client.api.instances import instances_list
from palisade_client.api.workloads import workloads_apply, workloads_get
from palisade_client.models import (
    InstancesListResponse200,
    ProblemDocument,
    TaskSpec,
    WorkloadRecord,
    WorkloadsApplyBody,
)

NAME = "from-python"


def main(url: str) -> None:
    # Every generated module must load, not only those used below.
    for module in pkgutil.walk_packages(palisade_client.__path__, "palisade_client."):
        importlib.import_module(module.name)

    client = palisade_client.AuthenticatedClient(
        base_url=url,
        token=Path("token").read_text().strip(),
        verify_ssl=ssl.create_default_context(cafile="ca.pem"),
    )
    missing = workloads_get.sync(NAME, client=client)
    assert isinstance(missing, ProblemDocument) and missing.status == 404, missing

    task = TaskSpec(command=["sleep", "600"])
    # The second spec has no count, so the workload keeps its two instances.
    for spec in WorkloadsApplyBody(name=NAME, task=task, count=2), WorkloadsApplyBody(name=NAME, task=task):
        applied = workloads_apply.sync(NAME, client=client, body=spec)
        assert applied is not None and not isinstance(applied, ProblemDocument), applied
    workload = workloads_get.sync(NAME, client=client)
    assert isinstance(workload, WorkloadRecord) and workload.count == 2, workload

    for _ in range(600):
        page = instances_list.sync(client=client, workload=NAME)
        assert isinstance(page, InstancesListResponse200), page
        running = [instance.name for instance in page.items if instance.status.pid]
        if len(running) == 2:
            print("python:", *running)
            return
        time.sleep(0.1)
    sys.exit(f"the instances did not start: {page}")


if __name__ == "__main__":
    main(sys.argv[1])
