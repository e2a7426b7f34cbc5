"""The assignment of VMs to shards. A shard is a store that fails independently of the others."""

from __future__ import annotations

import zlib
from hashlib import blake2b


def shard_of(vm: str, shards: int, sharding: str = "rendezvous") -> int:
    """Return the index of the shard that stores ``vm``. All releases must agree on the result.

    This is rendezvous hashing: each shard has a weight for each VM, and the highest weight wins.
    Adding a shard moves VMs only to the new shard. Source: Thaler and Ravishankar, "Using
    name-based mappings to increase hit rates", 1998.

    ``shards`` is the number of shards. ``sharding`` selects the hash: a namespace that was
    migrated from layout 1 keeps "crc32".
    """
    name = vm.encode()
    if sharding == "crc32":
        return zlib.crc32(name) % shards

    def weight(shard: int) -> bytes:
        return blake2b(name, digest_size=8, salt=shard.to_bytes(8, "big")).digest()

    return max(range(shards), key=weight) if shards > 1 else 0
