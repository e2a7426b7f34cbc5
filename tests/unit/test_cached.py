from concurrent.futures import ThreadPoolExecutor

from distjob._util.cached import cached_property


class Lazy:
    def __init__(self, compute):
        self.compute = compute

    @cached_property
    def value(self):
        return self.compute()


def test_value_is_computed_once():
    lazy = Lazy(object)
    assert lazy.value is lazy.value


def test_computation_takes_no_lock_that_other_instances_need():
    """A forked child would inherit such a lock from a thread that no longer exists."""
    with ThreadPoolExecutor(1) as pool:
        outer = Lazy(lambda: pool.submit(lambda: Lazy(int).value).result(timeout=30))
        assert outer.value == 0
