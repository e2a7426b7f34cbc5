CREATE TABLE marks (
    kind text, name text, PRIMARY KEY (kind, name),
    sync_mark bigint NOT NULL, agent_mark bigint NOT NULL, async_mark bigint NOT NULL
);
CREATE TABLE vms (name text PRIMARY KEY, host text NOT NULL, memory bigint NOT NULL);
INSERT INTO vms SELECT 'vm-' || n, 'host-a', 1024 FROM generate_series(1, 8) n;
CREATE TABLE transfers (  -- the state of the simulated hypervisor
    id serial, vm text, source text, target text, cancelled boolean DEFAULT false,
    begins timestamptz DEFAULT clock_timestamp(), ends timestamptz DEFAULT now() + '10 s'
);
CREATE VIEW latest AS
    SELECT DISTINCT ON (vm) * FROM transfers WHERE NOT cancelled ORDER BY vm, id DESC;
