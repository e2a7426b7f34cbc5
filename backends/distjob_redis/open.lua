-- Open a session. A full server allows it, so that operators and adopters can still connect.
--
--   KEYS  the session
--   ARGV  its value, its TTL in milliseconds

force_set(KEYS[1], ARGV[1], 'PX', ARGV[2])
