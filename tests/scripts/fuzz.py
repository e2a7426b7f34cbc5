"""Fuzz a decoder or the HTTP/2 client with atheris, which no extra installs.

    python tests/scripts/fuzz.py record|history|placement|http2 -max_total_time=600

Further arguments go to libFuzzer. The run fails on an undocumented error, an input that takes 20 s,
or 512 MB of memory. It then saves the input in build/fuzz; pass that file to run it again.
"""

import random
import sys
from pathlib import Path

import atheris

sys.path.insert(0, str(Path(__file__).parents[1]))  # for the package `support`
with atheris.instrument_imports(include=["distjob", "distjob_etcd", "hpack"]):
    from support.fuzzing import TARGETS, mutate_json


def mutate(data: bytes, max_size: int, seed: int) -> bytes:
    rng = random.Random(seed)
    changed = mutate_json(data, rng) if rng.random() < 0.7 else data
    return atheris.Mutate(data, max_size) if changed == data else changed[:max_size]


def main(name: str, *arguments: str) -> None:
    target, corpus = TARGETS[name], Path("build/fuzz", name)
    corpus.mkdir(parents=True, exist_ok=True)
    for number, seed in enumerate(target.seeds()):
        (corpus / f"seed-{number}").write_bytes(seed)
    options = ["-rss_limit_mb=512", "-timeout=20", "-max_len=20000", f"-artifact_prefix={corpus}-"]
    if all(argument.startswith("-") for argument in arguments):
        options.append(str(corpus))
    mutator = {} if name == "http2" else {"custom_mutator": mutate}
    atheris.Setup([sys.argv[0], *options, *arguments], target.run, **mutator)
    atheris.Fuzz()


if __name__ == "__main__":
    main(*sys.argv[1:])
