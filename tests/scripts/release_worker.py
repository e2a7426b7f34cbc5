"""Run a campaign worker on the source tree of a release.

    python -P release_worker.py SOURCE_TREE MODULE CONFIG

The first line on stderr is the path of the distjob that was imported.
"""

import importlib.util
import runpy
import sys

if __name__ == "__main__":
    tree, module = sys.argv.pop(1), sys.argv.pop(1)
    sys.path[:0] = [tree, f"{tree}/backends", f"{tree}/tests"]
    for name in ("distjob", "distjob_sqlite", "distjob_redis", "distjob_etcd", "distjob_zookeeper"):
        assert importlib.util.find_spec(name).origin.startswith(tree), name
    print(importlib.import_module("distjob").__file__, file=sys.stderr, flush=True)
    runpy.run_module(module, run_name="__main__", alter_sys=True)
