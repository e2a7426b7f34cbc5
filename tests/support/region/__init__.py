"""A region of many hosts on one store; `make region` measures it (see run.py)."""
