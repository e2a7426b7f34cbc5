"""Deprecated: use ``distjob bench``."""

from distjob._compat.bench import main

if __name__ == "__main__":
    main()
