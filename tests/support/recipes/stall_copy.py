"""Run the arguments, ``virsh backup-begin``, so that libvirt's copy of vda begins but never ends.

libvirt can limit the bandwidth only of a copy that has begun, and a small disk is copied by then.
A throttle between the disk and its file bridges that moment. This runs in the recipe's process.
"""

import json
import subprocess
import sys


def main(virsh, *arguments):
    def qmp(command, parameters):
        request = json.dumps({"execute": command, "arguments": parameters})
        reply = subprocess.check_output([virsh, "qemu-monitor-command", "web-1", request])
        assert "return" in json.loads(reply), reply
        return json.loads(reply)["return"]

    nodes = qmp("query-named-block-nodes", {"flat": True})
    [top] = (node["node-name"] for node in nodes if node["drv"] == "qcow2")
    [base] = (
        node["node-name"]
        for node in nodes
        if node["drv"] == "raw" and node["file"].endswith("base")
    )
    throttle = {"driver": "throttle", "node-name": "throttled", "throttle-group": "slow"}
    disk = {"driver": "qcow2", "node-name": top, "file": "throttled", "backing": base}
    qmp("object-add", {"qom-type": "throttle-group", "id": "slow", "limits": {"iops-read": 2}})
    qmp("blockdev-add", throttle | {"file": top.replace("format", "storage")})
    qmp("blockdev-reopen", {"options": [disk]})
    subprocess.run([virsh, *arguments], check=True)
    subprocess.run([virsh, "blockjob", "web-1", "vda", "--bytes", "--bandwidth", "1"], check=True)
    qmp("qom-set", {"path": "/objects/slow", "property": "limits", "value": {"iops-read": 0}})


if __name__ == "__main__":
    main(*sys.argv[1:])
