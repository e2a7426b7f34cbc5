"""``distjob serve``: shows all jobs of a namespace as a web page, as JSON and as metrics.

One `poller.Poller` reads the store and updates a `snapshot.NamespaceSnapshot`. The present state
is served from that snapshot, so the load on the store does not depend on the number of browsers.
Only the requests about one VM or resource access the store directly, and they cause no poll.
``page/`` has the files that run in the browser.

This package needs the ``web`` extra.
"""
