"""What can be measured, one file each: a function of the bench that gives its contests.

A contest is given when the one before is over, so that what it needs can be made in between.
"""
