-- End a session that has not been renewed since the server's clock was set back.
--
--   KEYS  the session
--   ARGV  a limit in milliseconds, larger than the session's TTL
--
-- Deletes the session if it has more time left than the limit, or no expiry (PTTL -1). A renewal
-- would have reset the expiry in both cases. Returns the PTTL: -2 if the session no longer exists.

local left = redis.call('PTTL', KEYS[1])
if left == -1 or left > tonumber(ARGV[1]) then
  redis.call('DEL', KEYS[1])
  return -2
end
return left
