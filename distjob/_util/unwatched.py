"""Marks a query of sessions for whose end the caller does not wait."""

from __future__ import annotations


class Unwatched(frozenset[str]):
    """Sessions for `Store.remaining`, for which the store need not send `Ended`.

    The type carries this hint so that stores and wrappers need not know of it. A store that pays
    for each watch can then answer a listing without creating any.
    """

    __slots__ = ()
