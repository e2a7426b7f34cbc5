"""Inspect the type annotations of settings fields, and describe them in error messages."""

from __future__ import annotations

import math
import types
from collections.abc import Collection, Mapping
from enum import Enum
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import msgspec
from msgspec import inspect

_VALUE_DESCRIPTIONS: tuple[tuple[type, str], ...] = (
    (bool, "true or false"),
    (int, "a whole number"),
    (float, "a decimal number"),
    (str, "text"),
    (list, "a list"),
    (tuple, "a list"),
    (Mapping, "a mapping"),
)
_TYPE_DESCRIPTIONS: tuple[tuple[type[inspect.Type], str], ...] = (
    (inspect.NoneType, "null"),
    (inspect.BoolType, "true or false"),
    (inspect.StructType, "a mapping"),
    (inspect.DictType, "a mapping"),
    (inspect.CollectionType, "a list"),
    (inspect.TupleType, "a list"),
    (inspect.AnyType, "anything"),
)


def union_members(annotation: Any) -> tuple[Any, ...]:
    """Return the members of a union, without ``Annotated``. Any other type is its only member."""
    if get_origin(annotation) is Annotated:
        return union_members(get_args(annotation)[0])
    if get_origin(annotation) in (Union, types.UnionType):
        return tuple(member for option in get_args(annotation) for member in union_members(option))
    return (annotation,)


def find_struct(allowed: Collection[Any]) -> type[msgspec.Struct] | None:
    """Return the first Struct class among the types ``allowed``, or None."""
    classes = (annotation for annotation in allowed if isinstance(annotation, type))
    return next(
        (annotation for annotation in classes if issubclass(annotation, msgspec.Struct)), None
    )


def item_type(allowed: Collection[Any], container: type, index: int) -> Any:
    """Return the element type of the list or dict type among ``allowed``; ``Any`` if unknown.

    ``container`` is ``list`` or ``dict``. ``index`` selects the element of a fixed-length tuple.
    """
    for annotation in allowed:
        args, origin = get_args(annotation), get_origin(annotation)
        if not args or not isinstance(origin, type):
            continue
        if container is dict and issubclass(origin, Mapping):
            return args[1]
        if container is list and issubclass(origin, tuple):
            return args[0] if args[-1] is ... else args[min(index, len(args) - 1)]
        if container is list and not issubclass(origin, Mapping):
            return args[0]
    return Any


def is_duration(annotation: Any) -> bool:
    """Return whether the type is a duration. Every float in the settings is a number of seconds."""
    return float in union_members(annotation) and not accepts_text(annotation)


def is_retention(annotation: Any) -> bool:
    """Return whether the field is the time after which data is deleted, usually days or months.

    A field declares this with ``Meta(extra={"retention": True})``.
    """
    return bool(_meta_extra(annotation, "retention"))


def is_text_list(annotation: Any) -> bool:
    """Return whether the type is a list of text, which may also be written with commas."""
    item = item_type(union_members(annotation), list, 0)
    return union_members(item) == (str,) and not accepts_text(annotation)


def list_separator(annotation: Any) -> str:
    """Return the separator that joins a list given for a text field; empty if lists are invalid.

    A field declares it with ``Meta(extra={"joined": ","})``.
    """
    return _meta_extra(annotation, "joined")


def alternative_names(annotation: Any) -> Collection[str]:
    """Return the names that other programs use for this field, for "did you mean" hints.

    A field declares them with ``Meta(extra={"also": "host port"})``.
    """
    return _meta_extra(annotation, "also").split()


def is_relative_to_settings(annotation: Any) -> bool:
    """Return whether the field is a path that is relative to the directory of the settings file.

    A field declares this with ``Meta(extra={"relative_to": "settings file"})``. It is meant for a
    file that all readers of the settings must share.
    """
    return bool(_meta_extra(annotation, "relative_to"))


def takes_line_break(text: str, annotation: Any) -> bool:
    """Return whether ``text``, which has a line break, is a possible value of the type.

    A field of free text declares that it has none with ``Meta(extra={"one_line": True})``.
    """
    if _meta_extra(annotation, "one_line"):
        return False
    try:
        msgspec.convert(text, annotation)
    except (msgspec.ValidationError, UnicodeError):
        return False
    return True


def _meta_extra(annotation: Any, name: str) -> str:
    metas = (meta for meta in get_args(annotation) if isinstance(meta, msgspec.Meta))
    return next((str(value) for m in metas if (value := (m.extra or {}).get(name))), "")


def accepts_text(annotation: Any) -> bool:
    """Return whether the type accepts a string, so that a variable's value needs no conversion."""
    for member in union_members(annotation):
        if member in (str, Any):
            return True
        if get_origin(member) is Literal and any(isinstance(a, str) for a in get_args(member)):
            return True
        if isinstance(member, type) and issubclass(member, Enum):
            return any(isinstance(option.value, str) for option in member)
    return False


def describe_value(value: object) -> str:
    """Return the type of ``value`` in plain words, such as ``a whole number``."""
    if value is None:
        return "empty (null)"
    return next(
        (label for annotation, label in _VALUE_DESCRIPTIONS if isinstance(value, annotation)),
        type(value).__name__,
    )


def describe(annotation: Any) -> str:
    """Return the values that a type allows in plain words: ``a number from 0.1 to 86400``.

    A field can replace the generated text with ``Meta(extra={"right": ...})``, for example to avoid
    showing a regular expression.
    """
    return _describe_info(inspect.type_info(annotation))


def mismatch_message(value: object, annotation: Any, hint: str) -> str:
    """Return the error message for a ``value`` that does not match its type, without the value.

    ``hint`` is advice from the parser, to append if the value has the wrong type.
    """
    expected, actual = describe(annotation), describe_value(value)
    text = f"must be {expected}"
    if isinstance(value, float) and not math.isfinite(value):
        return f"{text}, and finite"
    out_of_range = expected.startswith("a number") and actual in (
        "a whole number",
        "a decimal number",
    )
    not_a_choice = isinstance(value, str) and expected.startswith("one of")
    if expected.startswith(actual) or out_of_range or not_a_choice:
        return text + _description_suffix(annotation)
    if isinstance(value, str) and accepts_text(annotation):
        return text
    if isinstance(value, bool | int | float) and accepts_text(annotation):
        hint += "; put it in quotes to make it text"
    elif isinstance(value, str) and is_duration(annotation):
        hint = " (write a number of seconds, or add a unit: ms, s, m, h or d)"
    elif isinstance(value, str) and "number" in expected:
        hint = " (numbers are written like 10 or 2.5, without units)"
    elif isinstance(value, str) and expected == "a list":
        hint = "; write it in brackets: [...]"
    elif isinstance(value, str) and not hint and (struct := find_struct(union_members(annotation))):
        hint = f"; write {{{struct.__struct_encode_fields__[0]}: ...}}"
    return f"{text}, got {actual}{hint}"


def _description_suffix(annotation: Any) -> str:
    """Return ": " and the first sentence of the field's description, to append to an error.

    The result is empty if the field has no description, or has its own text for the allowed values.
    """
    metas = (meta for meta in get_args(annotation) if isinstance(meta, msgspec.Meta))
    notes = (meta.description for meta in metas if "right" not in (meta.extra or {}))
    return next((f": {note.partition('. ')[0]}" for note in notes if note), "")


def _describe_info(info: inspect.Type) -> str:
    if isinstance(info, inspect.Metadata):
        expected: str = (info.extra or {}).get("right", "")
        return expected or _describe_info(info.type)
    if isinstance(info, inspect.UnionType):
        return " or ".join(_describe_info(option) for option in info.types)
    if isinstance(info, inspect.IntType | inspect.FloatType):
        return _describe_number(info)
    if isinstance(info, inspect.StrType):
        return _describe_text(info)
    if isinstance(info, inspect.LiteralType):
        return "one of " + ", ".join(repr(value) for value in info.values)
    if isinstance(info, inspect.EnumType):
        return "one of " + ", ".join(repr(option.value) for option in info.cls)
    return next(
        (label for annotation, label in _TYPE_DESCRIPTIONS if isinstance(info, annotation)),
        type(info).__name__,
    )


def _describe_number(info: inspect.IntType | inspect.FloatType) -> str:
    label = "a whole number" if isinstance(info, inspect.IntType) else "a number"
    if info.ge is not None and info.le is not None:
        return f"{label} from {info.ge:.15g} to {info.le:.15g}"
    bounds = (("at least", info.ge), ("above", info.gt), ("at most", info.le), ("below", info.lt))
    parts = [f"{name} {bound:.15g}" for name, bound in bounds if bound is not None]
    return " ".join([label, " and ".join(parts)]).strip()


def _describe_text(info: inspect.StrType) -> str:
    text = "text"
    if info.min_length or info.max_length is not None:
        low, high = info.min_length or 0, info.max_length
        text += f" of {low} to {high} characters" if high is not None else f" of at least {low}"
    if info.pattern:
        pattern = info.pattern.replace(r"\Z", "$")
        text += f" that matches {pattern}"
    return text
