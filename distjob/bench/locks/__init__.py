"""What takes turns: distjob's begin and end, and the locks of others, all used in one way.

A library is imported when its lock is opened: one that is missing is missed by nobody else.

    lock.py        what a lock is here
    known.py       which there are, by store, and why one can't be had
    ours.py        distjob's jobs
    on_redis.py on_etcd.py on_zookeeper.py on_files.py    locks of libraries in Python
    programs.py    locks in other languages: etcd_mutex.go, CuratorMutex.java
"""
