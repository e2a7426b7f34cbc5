"""Source code that runs a program under eventlet, gevent or uvloop."""

MONKEY_PATCHES = {
    "eventlet": "import eventlet; eventlet.monkey_patch()",
    "gevent": "from gevent import monkey; monkey.patch_all()",
}
LOOPS = {
    "eventlet": (MONKEY_PATCHES["eventlet"], "asyncio.run(main())"),
    "eventlet's loop": (
        "import eventlet.hubs; eventlet.hubs.use_hub('asyncio'); " + MONKEY_PATCHES["eventlet"],
        "import eventlet.asyncio; eventlet.asyncio.spawn_for_awaitable(main()).wait()",
    ),
    "gevent": (MONKEY_PATCHES["gevent"], "asyncio.run(main())"),
    "uvloop": ("", "import uvloop; uvloop.run(main())"),
}
"""For each event loop: the program's first line, and the last line, which runs ``main``."""
