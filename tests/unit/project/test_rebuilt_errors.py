"""An error that an engine sends to another process shows its true details, or None."""

from __future__ import annotations

import inspect
import json
import marshal
import pickle
import xmlrpc.client

import msgspec
import pytest
import yaml

from distjob import errors
from distjob.errors import BackendUnavailable, JobTimeout, StepRefused
from distjob.rules.ticket import Owner
from support.engines import require_package

# test_errors.py checks that no other module defines a subclass.
CLASSES = [
    cls
    for name, cls in inspect.getmembers(errors, inspect.isclass)
    if issubclass(cls, errors.DistjobError) and not name.startswith("_")
]
OBJECT = Owner(controller="api-1", host="host-1", pid=1)
each_class = pytest.mark.parametrize("cls", CLASSES, ids=lambda cls: cls.__name__)


def other_value(parameter):
    """Return a value that differs from the parameter's default."""
    match parameter.default:
        case bool(default):
            return not default
        case int(default):
            return default + 7
        case str():
            return f"some {parameter.name}"
        case tuple():
            return ("a", "b") if parameter.annotation == "tuple[str, ...]" else (OBJECT,)
        case None:
            return OBJECT
    raise AssertionError(f"add a case for {parameter}")


def samples(cls):
    """Return errors with no detail, with each detail alone, and with all details."""
    _self, _message, *parameters = inspect.signature(cls.__init__).parameters.values()
    details = {each.name: other_value(each) for each in parameters if each.kind != each.VAR_KEYWORD}
    choices = [{}, *({name: value} for name, value in details.items()), details]
    return [cls("the text", **choice) for choice in choices]


def assert_true_or_unknown(rebuilt, error):
    expected = {
        name: None if value in (OBJECT, (OBJECT,)) else value for name, value in vars(error).items()
    }
    assert type(rebuilt) is type(error)
    assert vars(rebuilt) == expected
    assert str(rebuilt) == rebuilt.args[0] == "the text"
    assert rebuilt.http_status == error.http_status
    assert rebuilt.public()["error"] == type(error).__name__


def through_json(error):
    return type(error)(*json.loads(json.dumps(error.args)))


@each_class
def test_error_rebuilt_from_json_has_true_or_unknown_details(cls):
    for error in samples(cls):
        assert_true_or_unknown(through_json(error), error)
        assert_true_or_unknown(through_json(through_json(error)), error)


ROUND_TRIPS = {
    "msgspec": lambda args: msgspec.msgpack.decode(msgspec.msgpack.encode(args)),
    "yaml": lambda args: yaml.safe_load(yaml.safe_dump(args)),
    "xmlrpc": lambda args: xmlrpc.client.loads(xmlrpc.client.dumps(args))[0],
    "marshal": lambda args: marshal.loads(marshal.dumps(args)),
}


@each_class
@pytest.mark.parametrize("serializer", ROUND_TRIPS)
def test_serializer_that_refuses_subclasses_of_str_accepts_the_args(cls, serializer):
    for error in samples(cls):
        assert_true_or_unknown(cls(*ROUND_TRIPS[serializer](error.args)), error)


@pytest.mark.second_tier
def test_error_rebuilt_by_celery_has_true_or_unknown_details():
    require_package("celery")
    from celery import Celery

    with Celery(backend="cache+memory://", set_as_current=False) as app:
        backend = app.backend
        assert backend.serializer == "json"
        for error in (error for cls in CLASSES for error in samples(cls)):
            sent = backend.encode(backend.prepare_exception(error))
            assert_true_or_unknown(backend.exception_to_python(backend.decode(sent)), error)


@each_class
def test_text_and_pickle_have_the_message_as_their_only_argument(cls):
    """Earlier releases write and read pickles of this form."""
    for error in samples(cls):
        assert repr(error) == f"{cls.__name__}('the text')"
        assert error.__reduce__()[:2] == (cls, ("the text",))
        assert vars(pickle.loads(pickle.dumps(error))) == vars(error)


def test_error_with_only_a_message_has_the_defaults_and_one_argument():
    error = BackendUnavailable("the text")
    assert vars(error) == {"unanswered": False, "full": False, "refused": False}
    assert error.args == ("the text",)


def test_program_can_still_join_the_args():
    assert " ".join(StepRefused("the text", reason="late").args).startswith("the text ")


def test_edited_message_keeps_the_details_out_of_the_text():
    error = StepRefused("the text", reason="late")
    error.args = ("more text", *error.args[1:])
    assert str(error) == "more text"
    assert through_json(error).reason == "late"


def test_details_stay_out_of_the_text_if_an_attribute_changes_during_the_edit():
    error = StepRefused("the text", reason="late")
    _, *rest = error.args
    error.vm = "vm-1"
    error.args = ("more text", *rest)
    assert (str(error), through_json(error).vm) == ("more text", "vm-1")


@pytest.mark.parametrize("extra", [7, "context", "7", '{"request": 7}'])
def test_argument_that_a_program_appends_is_kept(extra):
    error = StepRefused("the text", reason="late")
    message, details = error.args
    error.args += (extra,)
    assert error.args == (message, extra, details)


def test_details_of_another_release_are_unknown_if_missing_and_ignored_if_new():
    error = StepRefused("the text", '{"vm": "vm-1", "added_later": 1}')
    assert vars(error) == {"vm": "vm-1", "reason": None}


def test_subclass_with_its_own_constructor_gets_only_the_message():
    class Busy(JobTimeout):
        def __init__(self, message):
            super().__init__(message, vm="vm-1")

    assert through_json(Busy("the text")).vm == "vm-1"
