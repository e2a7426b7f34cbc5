"""``distjob.PlaceStatus`` of 0.3.0. It cannot warn, because ``import *`` reads it."""

from distjob.limits.kind import PermitStatus

PlaceStatus = PermitStatus
