"""The helper that raises at each point of a call."""

from support.interrupts import interrupt


def test_exception_in_a_finalizer_does_not_hide_the_later_points():
    class Temporary:
        def __del__(self):
            pass

    def last():
        pass

    def call():
        Temporary()
        last()

    places = []
    while error := interrupt(call, len(places)):
        trace = error.__traceback__
        while trace.tb_next.tb_next:  # the last frame is the helper's own
            trace = trace.tb_next
        places.append(trace.tb_frame.f_code.co_name)
    assert places == ["call", "__del__", "last"]
