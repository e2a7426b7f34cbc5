"""The type of a job as text and as values, and the kinds of ticket ids."""

import pytest

from distjob.protocol.state import Session
from distjob.reservations import Operation
from distjob.rules.jobs import PLAIN_JOBS, AgentJob, AsyncJob, Job
from distjob.rules.messages import job_name
from distjob.rules.optional_formats.ticket_ids import session_of, ticket_kind
from distjob.rules.status import JobType, parse_job
from distjob.rules.ticket import JobFields
from distjob.worker.rules import ticket_for


def test_parse_job_inverts_job_name():
    for agent in (None, *AgentJob):
        for job in (None, *PLAIN_JOBS):
            assert parse_job(job_name(JobFields("", job, agent))) == JobType(job, None, agent)
    for kind in AsyncJob:
        assert parse_job(job_name(JobFields("", Job.ASYNC, kind=kind))) == JobType(Job.ASYNC, kind)
        nested = job_name(JobFields("", Job.ASYNC_NESTED, kind=kind))
        assert parse_job(nested) == JobType(Job.ASYNC_NESTED)


@pytest.mark.parametrize("text", ["", "-", "shared", "exclusive", "backup", "async unknown"])
def test_other_text_has_no_parts(text):
    assert parse_job(text) == JobType()


def test_each_source_of_ticket_ids_has_its_own_kind():
    request = Session("a.b.1", 0.0, 0.0).next_ticket_id()
    ids = request, ticket_for("key", b""), Operation("vm", "move.1").ticket
    assert [ticket_kind(each) for each in ids] == ["request", "accepted", "reserved"]
    assert [session_of(each) for each in ids] == ["a.b.1", "", ""]
