"""A randomized simulator: the real protocol in virtual time, with faults drawn from a seed.

`world` is the entry point. It starts a random workload, injects faults, and checks the invariants
listed in `checkers.invariants`. `limits` is a second scenario, with limits and shared locks.

Each module imports only modules in its own row or below:

    world, limits           scenarios
    limits_users            simulated user threads of the scenario `limits`
    workload                starts and closes controllers
    workers, async_jobs     simulated user threads
    faults                  crashes, suspensions, partitions and store restarts
    simulation              connects the machines to the network and the checkers
    network                 carries requests and events, and loses or delays some
    checkers, history       invariants, and the record of user calls that they are checked against
    cluster, machine        the store and the controller processes
    scheduler, profiles     virtual time; fault rates
"""
