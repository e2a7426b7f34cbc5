"""A new field of a status must be added to the public JSON format, or omitted on purpose."""

import pytest

from distjob.limits.announcements import PermitWaiter
from distjob.limits.kind import PermitStatus
from distjob.limits.status import ResourceStatus
from distjob.rules.status import JobStatus, VMStatus
from distjob.serve.status_json import JobData, PermitData, ResourceData, VMData


@pytest.mark.parametrize(
    ("status", "data", "omitted_or_renamed"),
    [
        (JobStatus, JobData, {"adopted"}),
        (PermitWaiter, JobData, {"adopted", "resource_ticket", "position"}),
        (PermitStatus, PermitData, {"adopted"}),
        (VMStatus, VMData, set()),
        (ResourceStatus, ResourceData, {"name"}),
    ],
)
def test_each_field_of_a_status_has_a_json_key(status, data, omitted_or_renamed):
    assert {*status.__struct_fields__} - {*data.__struct_fields__} == omitted_or_renamed
